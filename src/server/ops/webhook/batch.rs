//! Encodes changes in rqlite's JSON. A *message* holds the changes of one Raft index, and a *batch*
//! is the messages of one request:
//!
//! ```text
//! {"service_id":"s","node_id":"1","payload":[{"index":4,"commit_timestamp":1795000000000,
//!   "events":[{"op":"INSERT","table":"t","new_row_id":1,"after":{"id":1}}]}]}
//! ```
//!
//! A message that stands for changes without row events also has the field `reset`, and
//! `tables` unless it applies to the whole database.

use std::collections::BTreeSet;
use std::io::{self, BufWriter, Write};
use std::ops::Range;
use std::path::Path;
use std::{fmt, mem};

use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use tokio::time::Instant;

use wallaby_pages::SpooledBytes;
use wallaby_runtime::requests::changes::ChangeEvent;
use wallaby_sql::{Change, Value};

use super::body::{self, Body};
use super::config::WebhookOptions;

/// A batch under construction.
#[derive(Default)]
pub(super) struct Batch {
    /// The JSON before the first message.
    envelope: Vec<u8>,
    spool: SpooledBytes,
    /// The messages' JSON after the spooled part.
    json: Vec<u8>,
    /// The message that has been started and not finished.
    open: Option<OpenMessage>,
    /// The messages, including an open one.
    pub(super) messages: Vec<Message>,
    /// The number of row events.
    pub(super) events: u64,
    /// Whether the batch has a change from the log, rather than only a notice of lost changes.
    pub(super) has_changes: bool,
    /// The commit time of the first change, in Unix microseconds.
    pub(super) first_time_us: Option<u64>,
    /// When the first message was added.
    pub(super) started: Option<Instant>,
}

/// A message's index, and its location in the batch's JSON.
pub(super) struct Message {
    pub(super) index: u64,
    range: Range<u64>,
}

/// The messages of a complete batch that the receiver has not accepted yet.
pub(super) struct Unsent {
    /// The body with all messages of the batch.
    whole: Body,
    messages: Vec<Message>,
}

#[derive(Default)]
struct OpenMessage {
    has_events: bool,
    reset: Option<Reset>,
}

/// The resets of one message.
struct Reset {
    /// The reason of the first one.
    reason: &'static str,
    /// Empty for the whole database.
    tables: BTreeSet<String>,
}

impl OpenMessage {
    /// Adds a reset of `tables`, or of the whole database if there are none.
    fn add_reset(&mut self, reason: &'static str, tables: Vec<String>) {
        let was_total = self
            .reset
            .as_ref()
            .is_some_and(|reset| reset.tables.is_empty());
        let is_total = was_total || tables.is_empty();
        let reset = self.reset.get_or_insert(Reset {
            reason,
            tables: BTreeSet::new(),
        });
        reset.tables.extend(tables);
        if is_total || reset.tables.len() > RESET_TABLES_MAX {
            reset.tables.clear();
        }
    }
}

/// Adds messages to batches.
pub(super) struct Encoder<'a> {
    pub(super) options: &'a WebhookOptions,
    pub(super) node_id: &'a str,
}

impl Encoder<'_> {
    /// Adds an event, unless it is filtered out, or is a schema change that leaves the rows of each
    /// table in place. Large rows and commits are spooled in `dir`. After an error the batch is
    /// unusable.
    pub(super) async fn push(
        &self,
        batch: &mut Batch,
        event: ChangeEvent,
        dir: &Path,
    ) -> io::Result<()> {
        let includes = |table: &String| self.options.includes(table);
        match &event.change {
            Change::Row { table, .. } if includes(&table.name) => {
                if mem::replace(&mut self.message_of(batch, &event).has_events, true) {
                    batch.json.push(b',');
                }
                batch.events += 1;
                batch
                    .add_row(event.change, self.options.row_ids_only, dir)
                    .await?;
            }
            change => {
                if let Some((reason, mut tables)) = change.reset_without_schema()
                    && (tables.is_empty() || tables.iter().any(includes))
                {
                    tables.retain(includes);
                    self.message_of(batch, &event)
                        .add_reset(reason.name(), tables);
                }
            }
        }
        if event.ends_commit {
            batch.finish_message();
        }
        Ok(())
    }

    /// Adds a message which says that changes up to `index` were not delivered.
    pub(super) fn push_loss(&self, batch: &mut Batch, index: u64, now_us: u64, why: &'static str) {
        self.message(batch, index, now_us)
            .add_reset(why, Vec::new());
        batch.finish_message();
    }

    fn message_of<'b>(&self, batch: &'b mut Batch, event: &ChangeEvent) -> &'b mut OpenMessage {
        batch.has_changes = true;
        batch.first_time_us.get_or_insert(event.time_us);
        self.message(batch, event.index, event.time_us)
    }

    /// Returns the open message, and starts one if there is none.
    fn message<'b>(&self, batch: &'b mut Batch, index: u64, time_us: u64) -> &'b mut OpenMessage {
        if batch.open.is_none() {
            if batch.messages.is_empty() {
                self.envelope(&mut batch.envelope);
                batch.started = Some(Instant::now());
            } else {
                batch.json.push(b',');
            }
            let range = batch.bytes()..batch.bytes();
            batch.messages.push(Message { index, range });
            let time_ms = time_us / 1000;
            write!(
                batch.json,
                r#"{{"index":{index},"commit_timestamp":{time_ms},"events":["#
            )
            .expect(INFALLIBLE);
        }
        batch.open.get_or_insert_default()
    }

    fn envelope(&self, out: &mut Vec<u8>) {
        out.push(b'{');
        if !self.options.service_id.is_empty() {
            out.extend_from_slice(br#""service_id":"#);
            string(out, &self.options.service_id).expect(INFALLIBLE);
            out.push(b',');
        }
        out.extend_from_slice(br#""node_id":"#);
        string(out, self.node_id).expect(INFALLIBLE);
        out.extend_from_slice(br#","payload":["#);
    }
}

impl Batch {
    /// Whether a message lacks some of its events, so that the batch cannot be sent yet.
    pub(super) const fn is_incomplete(&self) -> bool {
        self.open.is_some()
    }

    /// Whether the batch must be sent as soon as it is complete.
    pub(super) fn is_full(&self, options: &WebhookOptions) -> bool {
        self.bytes() >= BUFFER_BYTES as u64 || self.messages.len() >= options.batch_messages_max
    }

    async fn add_row(&mut self, change: Change, ids_only: bool, dir: &Path) -> io::Result<()> {
        if self.json.len() < 2 * BUFFER_BYTES && (ids_only || !is_large(&change)) {
            return row(&mut self.json, &change, ids_only);
        }
        if self.spool.is_empty() {
            self.spool = body::spool(dir);
        }
        let spool = mem::take(&mut self.spool);
        let json = mem::take(&mut self.json);
        let mut out = BufWriter::with_capacity(BUFFER_BYTES / 4, spool);
        let spill = move || {
            out.write_all(&json)?;
            row(&mut out, &change, ids_only)?;
            io::Result::Ok(out.into_inner()?)
        };
        self.spool = wallaby_runtime::tasks::blocking::blocking(spill).await?;
        Ok(())
    }

    /// Ends a batch that has no open message.
    pub(super) fn finish(self) -> Unsent {
        let whole = Body {
            range: 0..self.bytes(),
            envelope: self.envelope.into(),
            spool: self.spool.into(),
            tail: Bytes::from(self.json),
        };
        let messages = self.messages;
        Unsent { whole, messages }
    }

    /// The size of the messages.
    fn bytes(&self) -> u64 {
        self.spool.len() + self.json.len() as u64
    }

    fn finish_message(&mut self) {
        let Some(message) = self.open.take() else {
            return;
        };
        self.json.push(b']');
        if let Some(Reset { reason, tables }) = message.reset {
            write!(self.json, r#","reset":"{reason}""#).expect(INFALLIBLE);
            if !tables.is_empty() {
                self.json.extend_from_slice(br#","tables":"#);
                serde_json::to_writer(&mut self.json, &tables).expect(INFALLIBLE);
            }
        }
        self.json.push(b'}');
        let end = self.bytes();
        if let Some(last) = self.messages.last_mut() {
            last.range.end = end;
        }
    }
}

impl Unsent {
    /// The index of the last message, or `None` if all were accepted.
    pub(super) fn last_index(&self) -> Option<u64> {
        self.messages.last().map(|message| message.index)
    }

    /// The next body, and its messages. It exceeds `bytes_max` only if it has a single message.
    pub(super) fn next_body(&self, bytes_max: u64) -> Option<(Body, &[Message])> {
        let start = self.messages.first()?.range.start;
        let up_to = |last: &Message| Body {
            range: start..last.range.end,
            ..self.whole.clone()
        };
        let fitting = self
            .messages
            .partition_point(|message| up_to(message).bytes() <= bytes_max);
        let messages = &self.messages[..fitting.max(1)];
        Some((up_to(messages.last()?), messages))
    }

    /// Removes the first `count` messages.
    pub(super) fn accept(&mut self, count: usize) {
        self.messages.drain(..count);
    }
}

/// Whether a change is encoded directly into the spool.
pub(super) fn is_large(change: &Change) -> bool {
    change.values_bytes() >= BUFFER_BYTES
}

fn row(out: &mut impl Write, change: &Change, ids_only: bool) -> io::Result<()> {
    let Change::Row {
        table,
        before,
        after,
    } = change
    else {
        return Ok(());
    };
    let before = before.as_ref();
    let after = after.as_ref();
    let operation = match (before, after) {
        (None, _) => "INSERT",
        (_, None) => "DELETE",
        _ => "UPDATE",
    };
    write!(out, r#"{{"op":"{operation}","table":"#)?;
    string(out, &table.name)?;
    for (name, image) in [("new_row_id", after), ("old_row_id", before)] {
        // rqlite omits a rowid of zero too.
        if let Some(rowid) = image
            .and_then(|image| image.rowid)
            .filter(|&rowid| rowid != 0)
        {
            write!(out, r#","{name}":{rowid}"#)?;
        }
    }
    for (name, image) in [("before", before), ("after", after)] {
        let Some(image) = image.filter(|_| !ids_only) else {
            continue;
        };
        write!(out, r#","{name}":{{"#)?;
        for (position, (column, cell)) in table.columns.iter().zip(&image.values).enumerate() {
            if position > 0 {
                out.write_all(b",")?;
            }
            string(out, column)?;
            out.write_all(b":")?;
            value(out, cell)?;
        }
        out.write_all(b"}")?;
    }
    out.write_all(b"}")
}

/// Appends a value as Go encodes it. As in query results, infinity is a string.
fn value(out: &mut impl Write, value: &Value) -> io::Result<()> {
    let is_plain = |real: f64| real == 0.0 || (1e-6..1e21).contains(&real.abs());
    match value {
        Value::Integer(integer) => write!(out, "{integer}"),
        Value::Real(real) if is_plain(*real) => write!(out, "{real}"),
        Value::Real(real) if real.is_finite() => write!(out, "{real:e}"),
        Value::Real(f64::INFINITY) => write!(out, "\"Infinity\""),
        Value::Real(f64::NEG_INFINITY) => write!(out, "\"-Infinity\""),
        Value::Null | Value::Real(_) => write!(out, "null"),
        Value::Blob(bytes) => write!(out, "\"{}\"", Base64Display::new(bytes, &STANDARD)),
        Value::Text(bytes) => Ok(serde_json::to_writer(
            out,
            &format_args!("{}", Lossy(bytes)),
        )?),
    }
}

fn string(out: &mut impl Write, text: &str) -> io::Result<()> {
    Ok(serde_json::to_writer(out, text)?)
}

/// Like [`String::from_utf8_lossy`], but without a copy.
struct Lossy<'a>(&'a [u8]);

impl fmt::Display for Lossy<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.utf8_chunks().try_for_each(|chunk| {
            f.write_str(chunk.valid())?;
            f.write_str(if chunk.invalid().is_empty() {
                ""
            } else {
                "\u{fffd}"
            })
        })
    }
}

/// A batch of this size accepts no further message. Spilling starts at twice the size, so that only
/// a large commit or row is spooled.
const BUFFER_BYTES: usize = 1 << 20;
/// A reset of more tables is sent as one of the whole database.
const RESET_TABLES_MAX: usize = 100;
const INFALLIBLE: &str = "writing to a Vec cannot fail";
