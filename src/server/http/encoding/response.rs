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
//! | failed | `error`, `error_v2` |
//! | counters, associative | as counters, then `rows`: always null |
//! | rows, associative | `types` (object), `rows` (objects, always there), `time` |
//! | failed, associative, `/db/query` | `rows`: always empty, then as failed |

use std::time::Duration;

use wallaby_sql::{Outcome, Reply, RequestKind, Rows, StatementResult, StepError};

use crate::encoding::cell::Cells;
use crate::encoding::json;
use crate::encoding::output::Output;

/// The response format that the query parameters select.
#[derive(Clone, Copy, Debug, Default)]
pub struct Format {
    /// Render rows as objects.
    pub associative: bool,
    /// Render BLOBs as arrays of integers instead of base64.
    pub blob_array: bool,
    /// The fields of a failed statement.
    pub errors: ErrorFormat,
    /// Indent by four spaces per level.
    pub pretty: bool,
    /// Render values as they are stored, whatever the declared type of their column.
    pub raw_values: bool,
    /// Include the elapsed time of each statement and of the request.
    pub timings: bool,
}

/// The values of the parameter `errors`.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum ErrorFormat {
    /// Any other value, or none.
    #[default]
    Both,
    /// Only the message in `error`.
    V1,
    /// Only the object in `error_v2`.
    V2,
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

/// Renders a response. Large results are encoded only as the output is read.
#[must_use]
pub fn output(mut reply: Reply, envelope: &Envelope) -> Output {
    let mut out = Output::default();
    out.text.reserve(256);
    out.put(r#"{"results":"#);
    out.array(std::mem::take(&mut reply.outcomes), |out, outcome| {
        write_result(out, outcome, envelope);
    });
    end(&mut out.text, &reply, envelope);
    if envelope.format.pretty {
        out.indent();
    }
    out
}

/// Renders a response whose results are known to be small.
///
/// # Panics
/// If rows were spilled to a disk that fails.
#[must_use]
pub fn render(reply: &Reply, envelope: &Envelope) -> Vec<u8> {
    let bytes = output(reply.clone(), envelope).into_bytes();
    bytes.expect("a small result is in memory")
}

fn write_result(out: &mut Output, mut outcome: Outcome, envelope: &Envelope) {
    let format = &envelope.format;
    let mut fields = Fields::open(&mut out.text);
    let StatementResult::Rows(rows) = &mut outcome.result else {
        write_rowless_result(&mut fields, &outcome, envelope);
        return fields.close();
    };
    // Every row repeats the names, so they are escaped only once.
    let names = format.associative.then(|| names(rows)).flatten();
    write_columns(&mut fields, rows, names.as_deref());
    let has_array = names.is_some() || !rows.values.is_empty();
    if has_array {
        let name = if names.is_some() { "rows" } else { "values" };
        fields.name(name).push(b'[');
    }
    let empty = fields.empty;
    let cells = Cells::new(rows, format.blob_array, format.raw_values, names);
    out.rows(std::mem::take(&mut rows.values), cells);
    let out = out.put(if has_array { "]" } else { "" });
    let mut fields = Fields { out, empty };
    fields.time(&outcome, format);
    fields.close();
}

/// Writes the fields that follow the results, and closes the response.
fn end(out: &mut Vec<u8>, reply: &Reply, envelope: &Envelope) {
    if let Some(error) = reply
        .error
        .as_ref()
        .filter(|error| !error.message.is_empty())
    {
        out.extend_from_slice(b",\"error\":");
        json::string(out, &error.message);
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
            if format.errors != ErrorFormat::V2 {
                json::string(fields.name("error"), &error.message);
            }
            if format.errors != ErrorFormat::V1 {
                write_error_v2(Fields::open(fields.name("error_v2")), error);
            }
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
        StatementResult::Rows(_) => unreachable!("rows are written by `write_result`"),
        // Only requests of a session have such results.
        StatementResult::Steps(..) => {}
    }
}

fn write_error_v2(mut fields: Fields<'_>, error: &StepError) {
    json::string(fields.name("message"), &error.message);
    if let Some(extended) = error.code.sqlite().map(i64::from) {
        let mut codes = Fields::open(fields.name("sqlite"));
        json::integer(codes.name("code"), extended & 0xff);
        json::integer(codes.name("extended_code"), extended);
        codes.close();
    }
    fields.close();
}

/// Writes columns and types as arrays or, in associative format, the types as an object.
fn write_columns(fields: &mut Fields<'_>, rows: &Rows, names: Option<&[(usize, Vec<u8>)]>) {
    if let Some(names) = names {
        if !rows.types.is_empty() {
            let types = fields.name("types");
            sequence(types, *b"{}", names, |out, (column, name)| {
                out.extend_from_slice(name);
                json::string(out, rows.types.get(*column).map_or("", String::as_str));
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

/// Returns the index and JSON-encoded name of each column, in byte order as Go writes a map.
///
/// Returns `None` if two names are equal, and the rows are then written as arrays. Such a statement
/// normally fails before it runs, but a cached reply or an older leader can still bring its rows,
/// and a write that has committed must not be reported as failed.
fn names(rows: &Rows) -> Option<Vec<(usize, Vec<u8>)>> {
    let mut order: Vec<usize> = (0..rows.columns.len()).collect();
    order.sort_unstable_by_key(|&column| &rows.columns[column]);
    let is_equal = |pair: &[usize]| rows.columns[pair[0]] == rows.columns[pair[1]];
    if order.windows(2).any(is_equal) {
        return None;
    }
    let escaped = order.into_iter().map(|column| {
        let mut name = Vec::new();
        json::string(&mut name, &rows.columns[column]);
        name.push(b':');
        (column, name)
    });
    Some(escaped.collect())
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
