//! Renders statement results as a response body that matches rqlite's byte for byte.
//!
//! | Field | When | Meaning |
//! |---|---|---|
//! | `results` | always | one object per statement that was run |
//! | `error` | the request failed as a whole | the error message |
//! | `time` | `timings` | seconds for the whole request |
//! | `raft_index` | requested, and the write was logged | index of its log entry |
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

use node::{Outcome, Reply, RequestKind, RowPosition, Rows, StatementResult, ValueRef};

use crate::encoding::cell::Cells;
use crate::encoding::json::{self, Indenter};

/// The response format that the query parameters select.
#[derive(Clone, Copy, Debug, Default)]
pub struct Format {
    /// Render rows as objects.
    pub associative: bool,
    /// Render BLOBs as arrays of integers instead of base64.
    pub blob_array: bool,
    /// Indent by four spaces per level.
    pub pretty: bool,
    /// Render values as they are stored, whatever the declared type of their column.
    pub raw_values: bool,
    /// Include the elapsed time of each statement and of the request.
    pub timings: bool,
}

/// The data other than results that is needed to render a response.
#[derive(Clone, Copy, Debug)]
pub struct Envelope {
    /// The endpoint. Failed statements are rendered differently for `/db/query`.
    pub kind: RequestKind,
    /// The elapsed time of the request, rendered with `timings`.
    pub elapsed: Duration,
    /// The index of the log entry, if the client asked for it.
    pub raft_index: Option<u64>,
    /// The response format.
    pub format: Format,
}

/// A response exceeds this limit in bytes, and must be rendered with [`Chunks`].
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("the response is larger than {0} bytes")]
pub struct ResponseTooLarge(pub usize);

/// Renders a response without a size limit.
#[must_use]
pub fn render(reply: &Reply, envelope: &Envelope) -> Vec<u8> {
    render_within(reply, envelope, usize::MAX).expect("a response cannot exceed usize::MAX bytes")
}

/// Renders a response of about `bytes_max` bytes at most. The limit is checked before each value,
/// so the last value may exceed it.
///
/// # Errors
/// [`ResponseTooLarge`] if the limit is exceeded before the last value.
pub fn render_within(
    reply: &Reply,
    envelope: &Envelope,
    bytes_max: usize,
) -> Result<Vec<u8>, ResponseTooLarge> {
    let mut out = Vec::with_capacity(256);
    let mut position = Position::Begin;
    while position != Position::End {
        position = position.write(&mut out, reply, envelope, (usize::MAX, bytes_max))?;
    }
    Ok(if envelope.format.pretty {
        json::indent(&out)
    } else {
        out
    })
}

/// An iterator that renders a response chunk by chunk and frees rows once they are written. The
/// full response is never held in memory.
#[derive(Debug)]
pub struct Chunks {
    reply: Reply,
    envelope: Envelope,
    position: Position,
    indenter: Indenter,
}

impl Chunks {
    /// Creates the iterator without rendering anything.
    #[must_use]
    pub fn new(reply: Reply, envelope: Envelope) -> Self {
        Self {
            reply,
            envelope,
            position: Position::Begin,
            indenter: Indenter::default(),
        }
    }

    /// Frees the rows that were written between `before` and the current position.
    fn free_written_rows(&mut self, before: Position) {
        let Position::Row(number, _) = before else {
            return;
        };
        if let StatementResult::Rows(rows) = &mut self.reply.outcomes[number].result {
            match self.position {
                Position::Row(_, next) => rows.values.free_before(next),
                _ => *rows = Rows::default(),
            }
        }
    }
}

impl Iterator for Chunks {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        let mut out = Vec::with_capacity(CHUNK_BYTES + CHUNK_BYTES / 4);
        while self.position != Position::End && out.len() < CHUNK_BYTES {
            let before = self.position;
            let limits = (CHUNK_BYTES, usize::MAX);
            let written = before.write(&mut out, &self.reply, &self.envelope, limits);
            self.position = written.expect("a response cannot exceed usize::MAX bytes");
            self.free_written_rows(before);
        }
        if self.envelope.format.pretty {
            out = self.indenter.indent(&out);
        }
        (!out.is_empty()).then_some(out)
    }
}

/// The next part of a response to be written.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Position {
    Begin,
    /// The result with this index, or the trailer after the last result.
    Result(usize),
    /// The index of a result and the position of its next row.
    Row(usize, RowPosition),
    End,
}

impl Position {
    /// Writes the part at this position and returns the next position. Rows are written until `out`
    /// holds about `chunk_bytes`. `bytes_max` limits the whole response.
    fn write(
        self,
        out: &mut Vec<u8>,
        reply: &Reply,
        envelope: &Envelope,
        (chunk_bytes, bytes_max): (usize, usize),
    ) -> Result<Self, ResponseTooLarge> {
        let format = &envelope.format;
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
                if let StatementResult::Rows(rows) = &outcome.result {
                    write_columns(&mut fields, rows, format);
                    if format.associative || !rows.values.is_empty() {
                        let name = if format.associative { "rows" } else { "values" };
                        fields.name(name).push(b'[');
                        return Ok(Self::Row(number, RowPosition::default()));
                    }
                    fields.time(outcome, format);
                } else {
                    write_rowless_result(&mut fields, outcome, envelope);
                }
                fields.close();
                Self::Result(number + 1)
            }
            Self::Row(number, from) => {
                let Some((outcome, StatementResult::Rows(rows))) =
                    outcome(number).map(|outcome| (outcome, &outcome.result))
                else {
                    unreachable!("a row position always refers to a result with rows");
                };
                let next = write_rows(out, rows, format, from, (chunk_bytes, bytes_max))?;
                if next.index() < rows.values.len() {
                    return Ok(Self::Row(number, next));
                }
                out.push(b']');
                let mut fields = Fields { out, empty: false };
                fields.time(outcome, format);
                fields.close();
                Self::Result(number + 1)
            }
            Self::End => Self::End,
        })
    }
}

/// Writes the fields that follow the results, and closes the response.
fn end(out: &mut Vec<u8>, reply: &Reply, envelope: &Envelope) {
    out.push(b']');
    if let Some(error) = reply.error.as_deref().filter(|error| !error.is_empty()) {
        out.extend_from_slice(b",\"error\":");
        json::string(out, error);
    }
    if envelope.format.timings && !envelope.elapsed.is_zero() {
        out.extend_from_slice(b",\"time\":");
        json::number(out, envelope.elapsed.as_secs_f64());
    }
    if let Some(index) = envelope.raft_index.filter(|&index| index > 0) {
        out.extend_from_slice(b",\"raft_index\":");
        json::unsigned(out, index);
    }
    out.push(b'}');
}

fn write_rowless_result(fields: &mut Fields<'_>, outcome: &Outcome, envelope: &Envelope) {
    let format = &envelope.format;
    match &outcome.result {
        StatementResult::Failed(error) => {
            if format.associative && envelope.kind == RequestKind::Query {
                fields.name("rows").extend_from_slice(b"[]");
            }
            json::string(fields.name("error"), error);
        }
        StatementResult::Written {
            last_insert_id,
            rows_affected,
        } => {
            if *last_insert_id != 0 {
                json::integer(fields.name("last_insert_id"), *last_insert_id);
            }
            if *rows_affected != 0 {
                json::integer(fields.name("rows_affected"), *rows_affected);
            }
            fields.time(outcome, format);
            if format.associative {
                fields.name("rows").extend_from_slice(b"null");
            }
        }
        StatementResult::Rows(_) => unreachable!("rows are written by `write_rows`"),
        // Only requests of a session have such results.
        StatementResult::Steps(..) => {}
    }
}

/// Writes columns and types as arrays or, in associative format, the types as an object.
fn write_columns(fields: &mut Fields<'_>, rows: &Rows, format: &Format) {
    if format.associative {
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

/// Returns the index and JSON-encoded name of each column, in byte order as Go writes a map. Among
/// columns with the same name, the last one wins.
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

/// Writes rows starting at `from` until `out` holds `chunk_bytes`. Returns the position of the
/// next row.
fn write_rows(
    out: &mut Vec<u8>,
    rows: &Rows,
    format: &Format,
    from: RowPosition,
    (chunk_bytes, bytes_max): (usize, usize),
) -> Result<RowPosition, ResponseTooLarge> {
    let cells = Cells::new(rows, format.blob_array, format.raw_values);
    // Every row repeats the names, so escape them only once.
    let names = if format.associative {
        names(rows)
    } else {
        Vec::new()
    };
    let (mut next, mut row) = (from, Vec::new());
    while (next == from || out.len() < chunk_bytes) && rows.values.read(&mut next, &mut row) {
        if next.index() > 1 {
            out.push(b',');
        }
        out.push(if format.associative { b'{' } else { b'[' });
        let columns = if format.associative {
            names.len()
        } else {
            row.len()
        };
        for position in 0..columns {
            check_size(out, bytes_max)?;
            if position > 0 {
                out.push(b',');
            }
            let column = match names.get(position) {
                Some((column, name)) => {
                    out.extend_from_slice(name);
                    *column
                }
                None => position,
            };
            cells.write(out, column, *row.get(column).unwrap_or(&ValueRef::Null));
        }
        out.push(if format.associative { b'}' } else { b']' });
    }
    Ok(next)
}

/// Fails if the response has exceeded its size limit.
fn check_size(out: &[u8], bytes_max: usize) -> Result<(), ResponseTooLarge> {
    if out.len() > bytes_max {
        return Err(ResponseTooLarge(bytes_max));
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

/// A JSON object being written. Fields appear in the order in which they are added.
struct Fields<'a> {
    out: &'a mut Vec<u8>,
    empty: bool,
}

impl<'a> Fields<'a> {
    fn open(out: &'a mut Vec<u8>) -> Self {
        out.push(b'{');
        Self { out, empty: true }
    }

    /// Writes a field name. The caller writes the value next.
    fn name(&mut self, name: &str) -> &mut Vec<u8> {
        if !self.empty {
            self.out.push(b',');
        }
        self.empty = false;
        json::string(self.out, name);
        self.out.push(b':');
        self.out
    }

    fn time(&mut self, outcome: &Outcome, format: &Format) {
        if format.timings && !outcome.elapsed.is_zero() {
            json::number(self.name("time"), outcome.elapsed.as_secs_f64());
        }
    }

    fn close(self) {
        self.out.push(b'}');
    }
}

/// Small enough to render without delaying other tasks, and about the size of one socket write.
pub(crate) const CHUNK_BYTES: usize = 64 << 10;
