//! The body of an answer to statements, byte for byte as rqlite writes it.
//!
//! | Field | When | Meaning |
//! |---|---|---|
//! | `results` | always | one object per statement that was run |
//! | `error` | the request failed as a whole | why |
//! | `time` | `timings` | seconds for the whole call |
//! | `raft_index` | asked for, and written to the log | index of its log entry |
//!
//! | Result | Fields in order; absent when zero or empty unless noted |
//! |---|---|
//! | counters | `last_insert_id`, `rows_affected`, `time` |
//! | rows | `columns`, `types`, `values`, `time` |
//! | failed | `error` |
//! | counters, associative | as counters, then `rows`: always null |
//! | rows, associative | `types` (object), `rows` (objects, always there), `time` |
//! | failed, associative, `/db/query` | `rows`: always empty, `error` |
//!
use std::time::Duration;

use node::{Answer, Outcome, Reply, Rows, Shape, Value};

use crate::encoding::cell::Cells;
use crate::encoding::json;

/// The form of an answer, as the query parameters ask for it.
#[derive(Clone, Copy, Debug, Default)]
pub struct Form {
    /// Rows as objects.
    pub associative: bool,
    /// BLOBs as arrays of integers, not base64.
    pub blob_array: bool,
    /// Laid out with four spaces per level.
    pub pretty: bool,
    /// With the times that statements and call took.
    pub timings: bool,
}

/// What is rendered beside the results.
#[derive(Clone, Copy, Debug)]
pub struct Envelope {
    /// The endpoint: failed statements look different on `/db/query`.
    pub shape: Shape,
    /// How long the call took so far; shown with `timings`.
    pub elapsed: Duration,
    /// The index of the log entry, if it is to be shown.
    pub raft_index: Option<u64>,
    /// The form of the answer.
    pub form: Form,
}

/// An answer is longer than this many bytes. What it answers has been done nevertheless.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error(
    "the answer is longer than {0} bytes, though the statements were run; select less, or raise \
     the node's limit with -http-max-response"
)]
pub struct TooLong(pub usize);

/// Renders an answer of any length.
#[must_use]
pub fn render(reply: &Reply, envelope: &Envelope) -> Vec<u8> {
    render_within(reply, envelope, usize::MAX).expect("no text is longer than the memory")
}

/// Renders an answer of about this many bytes at most: a row is never cut, so its last value may
/// exceed them.
///
/// # Errors
/// [`TooLong`].
pub fn render_within(
    reply: &Reply,
    envelope: &Envelope,
    bytes_max: usize,
) -> Result<Vec<u8>, TooLong> {
    let mut out = Vec::with_capacity(256);
    let mut place = AnswerPlace::Begin;
    while place != AnswerPlace::End {
        place = place.write(&mut out, reply, envelope, (usize::MAX, bytes_max))?;
    }
    Ok(if envelope.form.pretty {
        json::indent(&out)
    } else {
        out
    })
}

/// An answer in pieces, each rendered when it is asked for, and its rows forgotten then: however
/// long it is, it never stands in memory as a whole. Not for `pretty`.
#[derive(Debug)]
pub struct Pieces {
    reply: Reply,
    envelope: Envelope,
    place: AnswerPlace,
}

impl Pieces {
    /// Nothing is rendered yet.
    #[must_use]
    pub const fn new(reply: Reply, envelope: Envelope) -> Self {
        Self {
            reply,
            envelope,
            place: AnswerPlace::Begin,
        }
    }

    /// Rows that are written are not needed any more.
    fn forget(&mut self, before: AnswerPlace) {
        let (AnswerPlace::Row(number, from), to) = (before, self.place) else {
            return;
        };
        if let Answer::Rows(rows) = &mut self.reply.outcomes[number].answer {
            let to = match to {
                AnswerPlace::Row(_, to) => to,
                _ => rows.values.len(),
            };
            rows.values[from..to].fill(Vec::new());
        }
    }
}

impl Iterator for Pieces {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        let mut out = Vec::with_capacity(PIECE_BYTES + PIECE_BYTES / 4);
        while self.place != AnswerPlace::End && out.len() < PIECE_BYTES {
            let before = self.place;
            let limits = (PIECE_BYTES, usize::MAX);
            let written = before.write(&mut out, &self.reply, &self.envelope, limits);
            self.place = written.expect("no text is longer than the memory");
            self.forget(before);
        }
        (!out.is_empty()).then_some(out)
    }
}

/// What is to be written next of an answer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum AnswerPlace {
    Begin,
    /// The result of this number, or what follows the last one.
    Result(usize),
    /// Rows of this result from this one on.
    Row(usize, usize),
    End,
}

impl AnswerPlace {
    /// Writes it, and rows until there are about as many bytes as the first limit says; returns
    /// what follows. The second limit is that of the whole answer.
    fn write(
        self,
        out: &mut Vec<u8>,
        reply: &Reply,
        envelope: &Envelope,
        (piece_bytes, bytes_max): (usize, usize),
    ) -> Result<Self, TooLong> {
        let form = &envelope.form;
        let outcome = |number: usize| reply.outcomes.get(number);
        Ok(match self {
            Self::Begin => {
                out.extend_from_slice(b"{\"results\":[");
                Self::Result(0)
            }
            Self::Result(number) => {
                let Some(outcome) = outcome(number) else {
                    end(out, reply, envelope);
                    return Ok(Self::End);
                };
                if number > 0 {
                    out.push(b',');
                }
                let mut fields = Fields::open(out);
                if let Answer::Rows(rows) = &outcome.answer {
                    head(&mut fields, rows, form);
                    if form.associative || !rows.values.is_empty() {
                        let name = if form.associative { "rows" } else { "values" };
                        fields.name(name).push(b'[');
                        return Ok(Self::Row(number, 0));
                    }
                    fields.time(outcome, form);
                } else {
                    without_rows(&mut fields, outcome, envelope);
                }
                fields.close();
                Self::Result(number + 1)
            }
            Self::Row(number, from) => {
                let Some((outcome, Answer::Rows(rows))) =
                    outcome(number).map(|outcome| (outcome, &outcome.answer))
                else {
                    unreachable!("a result with rows was begun");
                };
                let next = write_rows(out, rows, form, from, (piece_bytes, bytes_max))?;
                if next < rows.values.len() {
                    return Ok(Self::Row(number, next));
                }
                out.push(b']');
                let mut fields = Fields { out, empty: false };
                fields.time(outcome, form);
                fields.close();
                Self::Result(number + 1)
            }
            Self::End => Self::End,
        })
    }
}

/// What follows the results.
fn end(out: &mut Vec<u8>, reply: &Reply, envelope: &Envelope) {
    out.push(b']');
    if let Some(error) = reply.error.as_deref().filter(|error| !error.is_empty()) {
        out.extend_from_slice(b",\"error\":");
        json::string(out, error);
    }
    if envelope.form.timings && !envelope.elapsed.is_zero() {
        out.extend_from_slice(b",\"time\":");
        json::number(out, envelope.elapsed.as_secs_f64());
    }
    if let Some(index) = envelope.raft_index.filter(|&index| index > 0) {
        out.extend_from_slice(b",\"raft_index\":");
        json::unsigned(out, index);
    }
    out.push(b'}');
}

fn without_rows(fields: &mut Fields<'_>, outcome: &Outcome, envelope: &Envelope) {
    let form = &envelope.form;
    match &outcome.answer {
        Answer::Failed(error) => {
            if form.associative && envelope.shape == Shape::Query {
                fields.name("rows").extend_from_slice(b"[]");
            }
            json::string(fields.name("error"), error);
        }
        Answer::Written {
            last_insert_id,
            rows_affected,
        } => {
            if *last_insert_id != 0 {
                json::integer(fields.name("last_insert_id"), *last_insert_id);
            }
            if *rows_affected != 0 {
                json::integer(fields.name("rows_affected"), *rows_affected);
            }
            fields.time(outcome, form);
            if form.associative {
                fields.name("rows").extend_from_slice(b"null");
            }
        }
        Answer::Rows(_) => unreachable!("they are written piece by piece"),
    }
}

/// Columns and types as arrays; or types alone, as an object.
fn head(fields: &mut Fields<'_>, rows: &Rows, form: &Form) {
    if form.associative {
        if !rows.types.is_empty() {
            let types = fields.name("types");
            sequence(types, *b"{}", names(rows), |out, (column, name)| {
                out.extend_from_slice(&name);
                json::string(out, rows.types.get(column).map_or("", String::as_str));
            });
        }
        return;
    }
    for (name, texts) in [("columns", &rows.columns), ("types", &rows.types)] {
        if !texts.is_empty() {
            sequence(fields.name(name), *b"[]", texts, |out, text| {
                json::string(out, text);
            });
        }
    }
}

/// The columns in the order of an object's fields, with their names as JSON: in byte order, as Go
/// writes a map; of columns with the same name the last one wins.
fn names(rows: &Rows) -> Vec<(usize, Vec<u8>)> {
    let mut order: Vec<usize> = (0..rows.columns.len()).collect();
    order.sort_by(|&a, &b| rows.columns[a].cmp(&rows.columns[b]).then(b.cmp(&a)));
    order.dedup_by(|later, kept| rows.columns[*later] == rows.columns[*kept]);
    let escaped = order.into_iter().map(|column| {
        let mut name = Vec::new();
        json::string(&mut name, &rows.columns[column]);
        name.push(b':');
        (column, name)
    });
    escaped.collect()
}

/// Writes rows from one on, as arrays or as objects, until there are as many bytes; returns the
/// number of the next.
fn write_rows(
    out: &mut Vec<u8>,
    rows: &Rows,
    form: &Form,
    from: usize,
    (piece_bytes, bytes_max): (usize, usize),
) -> Result<usize, TooLong> {
    let cells = Cells::new(rows, form.blob_array);
    // Each row repeats the names: they are escaped once.
    let names = if form.associative {
        names(rows)
    } else {
        Vec::new()
    };
    for (number, row) in rows.values.iter().enumerate().skip(from) {
        if number > from && out.len() >= piece_bytes {
            return Ok(number);
        }
        if number > 0 {
            out.push(b',');
        }
        out.push(if form.associative { b'{' } else { b'[' });
        let columns = if form.associative {
            names.len()
        } else {
            row.len()
        };
        for place in 0..columns {
            within(out, bytes_max)?;
            if place > 0 {
                out.push(b',');
            }
            let column = match names.get(place) {
                Some((column, name)) => {
                    out.extend_from_slice(name);
                    *column
                }
                None => place,
            };
            cells.write(out, column, row.get(column).unwrap_or(&Value::Null));
        }
        out.push(if form.associative { b'}' } else { b']' });
    }
    Ok(rows.values.len())
}

/// Fails once an answer is too long.
fn within(out: &[u8], bytes_max: usize) -> Result<(), TooLong> {
    if out.len() > bytes_max {
        return Err(TooLong(bytes_max));
    }
    Ok(())
}

/// Writes items with commas between them, enclosed in `brackets`.
fn sequence<T>(
    out: &mut Vec<u8>,
    brackets: [u8; 2],
    items: impl IntoIterator<Item = T>,
    write: impl Fn(&mut Vec<u8>, T),
) {
    out.push(brackets[0]);
    for (position, item) in items.into_iter().enumerate() {
        if position > 0 {
            out.push(b',');
        }
        write(out, item);
    }
    out.push(brackets[1]);
}

/// An object under construction, whose fields appear in the order in which they are named.
struct Fields<'a> {
    out: &'a mut Vec<u8>,
    empty: bool,
}

impl<'a> Fields<'a> {
    fn open(out: &'a mut Vec<u8>) -> Self {
        out.push(b'{');
        Self { out, empty: true }
    }

    /// Starts a field; its value is to be written next.
    fn name(&mut self, name: &str) -> &mut Vec<u8> {
        if !self.empty {
            self.out.push(b',');
        }
        self.empty = false;
        json::string(self.out, name);
        self.out.push(b':');
        self.out
    }

    fn time(&mut self, outcome: &Outcome, form: &Form) {
        if form.timings && !outcome.elapsed.is_zero() {
            json::number(self.name("time"), outcome.elapsed.as_secs_f64());
        }
    }

    fn close(self) {
        self.out.push(b'}');
    }
}

/// Rendered in a moment, and as much as a connection takes at once.
pub(crate) const PIECE_BYTES: usize = 64 << 10;
