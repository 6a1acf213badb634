//! Encodes the change feed in Debezium's envelope, as newline-delimited JSON or as Server-Sent
//! Events. Unlike in query results, the JSON of a value identifies its storage class:
//!
//! | Stored | JSON |
//! |---|---|
//! | NULL | `null` |
//! | integer | all digits; with `int64=string`, `{"integer":"..."}` from a magnitude of 2^53 |
//! | real | always with `.` or an exponent; infinity is `9e999` |
//! | text | a string, or `{"text_base64":"..."}` if it is not UTF-8 |
//! | BLOB | `{"base64":"..."}` |

use std::fmt;
use std::io::Write as _;

use wallaby_runtime::requests::changes::{ChangeEvent, FeedPosition};
use wallaby_sql::{Change, RowImage, TableLayout, Value};

use crate::encoding::json;
use crate::encoding::output::Output;
use crate::encoding::rows::ByteEncoding;

/// JavaScript's `Number.MAX_SAFE_INTEGER`.
const SAFE_INTEGER_MAX: u64 = (1 << 53) - 1;

/// The encoding that a consumer requested.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FeedFormat {
    /// Whether each message is a Server-Sent Event instead of a line.
    pub(crate) is_event_stream: bool,
    /// Whether integers beyond [`SAFE_INTEGER_MAX`] are written as text.
    pub(crate) quotes_large_integers: bool,
}

/// A message about the feed itself.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Notice<'a> {
    Heartbeat,
    End,
    Error { status: u16, message: &'a str },
}

impl FeedFormat {
    /// Appends a notice. `position` resumes after all earlier messages.
    pub(crate) fn notice(self, out: &mut Vec<u8>, notice: Notice<'_>, position: FeedPosition) {
        self.begin(out, position);
        match notice {
            Notice::Heartbeat => out.extend_from_slice(br#"{"op":"heartbeat""#),
            Notice::End => out.extend_from_slice(br#"{"op":"end""#),
            Notice::Error { status, message } => {
                put(
                    out,
                    format_args!(r#"{{"op":"error","status":{status},"error":"#),
                );
                json::string(out, message);
            }
        }
        put(
            out,
            format_args!(r#","source":{{"position":"{position}"}}}}"#),
        );
        self.end(out);
    }

    /// Appends an event. `now_ms` is the Unix time at which it is sent.
    pub(crate) fn event(self, out: &mut Output, mut event: ChangeEvent, now_ms: u64) {
        self.begin(&mut out.text, event.position);
        self.change(out, &mut event.change);
        self.source(out, &event);
        let out = &mut out.text;
        out.extend_from_slice(br#","transaction":{"id":""#);
        json::unsigned(out, event.index);
        out.push(b'.');
        json::unsigned(out, event.transaction.into());
        out.extend_from_slice(br#"","total_order":"#);
        json::unsigned(out, event.order);
        out.extend_from_slice(br#","last":"#);
        json::boolean(out, event.ends_transaction);
        out.extend_from_slice(br#"},"ts_ms":"#);
        json::unsigned(out, now_ms);
        out.push(b'}');
        self.end(out);
    }

    fn begin(self, out: &mut Vec<u8>, position: FeedPosition) {
        if self.is_event_stream {
            put(out, format_args!("id: {position}\ndata: "));
        }
    }

    fn end(self, out: &mut Vec<u8>) {
        out.push(b'\n');
        if self.is_event_stream {
            out.push(b'\n');
        }
    }

    /// Opens the envelope, and appends the fields that precede `source`.
    fn change(self, output: &mut Output, change: &mut Change) {
        let out = &mut output.text;
        match change {
            Change::Row {
                table,
                before,
                after,
            } => {
                out.extend_from_slice(match (&before, &after) {
                    (None, _) => br#"{"op":"c","before":"#,
                    (_, None) => br#"{"op":"d","before":"#,
                    _ => br#"{"op":"u","before":"#,
                });
                self.row(output, table, before.as_mut());
                output.put(r#","after":"#);
                self.row(output, table, after.as_mut());
            }
            Change::Schema {
                object,
                tables,
                ddl,
            } => {
                out.extend_from_slice(br#"{"op":"ddl","ddl":"#);
                json::string(out, ddl);
                put(
                    out,
                    format_args!(r#","object":"{}","tables":"#, object.name()),
                );
                names(out, tables.iter());
            }
            Change::Reset { reason, tables } => {
                let reason = reason.name();
                put(
                    out,
                    format_args!(r#"{{"op":"reset","reason":"{reason}","tables":"#),
                );
                names(out, tables.iter());
            }
        }
    }

    fn source(self, output: &mut Output, event: &ChangeEvent) {
        let out = &mut output.text;
        out.extend_from_slice(br#","source":{"connector":"wallaby""#);
        if let Change::Row { table, .. } = &event.change {
            out.extend_from_slice(br#","table":"#);
            json::string(out, &table.name);
        }
        let index = event.index;
        let time_ms = event.time_us / 1000;
        let position = event.position;
        put(
            out,
            format_args!(r#","index":{index},"ts_ms":{time_ms},"position":"{position}""#),
        );
        if let Change::Row {
            table,
            before,
            after,
        } = &event.change
        {
            out.extend_from_slice(br#","key":"#);
            names(
                out,
                table.key.iter().filter_map(|&at| table.columns.get(at)),
            );
            for (name, row) in [(br#","old_rowid":"#, before), (br#","new_rowid":"#, after)] {
                output.text.extend_from_slice(name);
                let rowid = row.as_ref().and_then(|row| row.rowid);
                self.value(output, rowid.map_or(Value::Null, Value::Integer));
            }
        }
        output.put("}");
    }

    /// Appends a row, and takes its values.
    fn row(self, out: &mut Output, table: &TableLayout, row: Option<&mut RowImage>) {
        let Some(row) = row else {
            out.put("null");
            return;
        };
        out.put("{");
        for (at, (column, value)) in table.columns.iter().zip(row.values.drain(..)).enumerate() {
            json::string(out.put(if at > 0 { "," } else { "" }), column);
            out.put(":");
            self.value(out, value);
        }
        out.put("}");
    }

    fn value(self, output: &mut Output, value: Value) {
        let out = &mut output.text;
        match value {
            Value::Integer(value)
                if self.quotes_large_integers && value.unsigned_abs() > SAFE_INTEGER_MAX =>
            {
                put(out, format_args!(r#"{{"integer":"{value}"}}"#));
            }
            Value::Integer(value) => json::integer(out, value),
            // `Debug` writes the shortest digits that round-trip, with a fraction or an exponent.
            Value::Real(value) if value.is_finite() => put(out, format_args!("{value:?}")),
            Value::Real(f64::INFINITY) => out.extend_from_slice(b"9e999"),
            Value::Real(f64::NEG_INFINITY) => out.extend_from_slice(b"-9e999"),
            // SQLite stores NaN as NULL.
            Value::Null | Value::Real(_) => out.extend_from_slice(b"null"),
            Value::Text(bytes) if str::from_utf8(&bytes).is_ok() => {
                output.string(bytes, ByteEncoding::Text);
            }
            Value::Text(bytes) => tagged_bytes(output, r#"{"text_base64":"#, bytes),
            Value::Blob(bytes) => tagged_bytes(output, r#"{"base64":"#, bytes),
        }
    }
}

fn tagged_bytes(out: &mut Output, opening: &str, bytes: Vec<u8>) {
    out.put(opening);
    out.string(bytes, ByteEncoding::Base64);
    out.put("}");
}

fn names<'a>(out: &mut Vec<u8>, names: impl IntoIterator<Item = &'a String>) {
    out.push(b'[');
    for (at, name) in names.into_iter().enumerate() {
        if at > 0 {
            out.push(b',');
        }
        json::string(out, name);
    }
    out.push(b']');
}

fn put(out: &mut Vec<u8>, text: fmt::Arguments<'_>) {
    out.write_fmt(text).expect("writing to a Vec cannot fail");
}
