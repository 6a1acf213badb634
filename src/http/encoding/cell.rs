//! Encodes one value of a result row as JSON. As in rqlite, the encoding depends on the value's
//! storage class and on the column type:
//!
//! | Column type | Stored | JSON |
//! |---|---|---|
//! | `boolean` | integer | `true` if above zero, else `false` |
//! | `date`, `datetime`, `timestamp` | text, integer | RFC 3339, see [`crate::encoding::date`] |
//! | `text`, `json`, `clob`, `varchar`, `nchar`, `nvarchar` and the like | BLOB | string |
//! | any other | BLOB | base64, or an array of integers with `blob_array` |
//! | any | integer, real, text, NULL | number, number, string, `null` |
//! | any | infinity | `null` |
//!
//! JSON cannot represent infinity. Encoding it as `null` loses less than an error would: the other
//! values still reach the client, and a write whose RETURNING clause yields infinity is not
//! reported as failed.
//!
//! The third rule applies only to declared column types. An expression that yields text in one row
//! and a BLOB in a later row therefore keeps all bytes of the BLOB. `raw_values` turns the first
//! three rules off.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use node::{Rows, ValueRef};

use crate::encoding::date;
use crate::encoding::json;

/// The encoding that a column's declared type selects.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Kind {
    Boolean,
    Date,
    Plain,
    Textual,
}

/// Encodes the values of one result set.
pub(crate) struct Cells {
    kinds: Vec<Kind>,
    blob_array: bool,
}

impl Cells {
    pub(crate) fn new(rows: &Rows, blob_array: bool, raw_values: bool) -> Self {
        let declared = rows
            .declared
            .iter()
            .copied()
            .chain(std::iter::repeat(false));
        let kind = |(name, is_declared): (&String, bool)| {
            if is_declared && !raw_values {
                kind(name)
            } else {
                Kind::Plain
            }
        };
        Self {
            kinds: rows.types.iter().zip(declared).map(kind).collect(),
            blob_array,
        }
    }

    /// Appends the value of a column.
    pub(crate) fn write(&self, out: &mut Vec<u8>, column: usize, value: ValueRef<'_>) {
        let kind = self.kinds.get(column).copied().unwrap_or(Kind::Plain);
        match (value, kind) {
            (ValueRef::Null, _) => out.extend_from_slice(b"null"),
            (ValueRef::Integer(value), Kind::Boolean) => json::boolean(out, value > 0),
            (ValueRef::Integer(value), Kind::Date) => {
                json::string(out, &date::from_integer(value));
            }
            (ValueRef::Integer(value), _) => json::integer(out, value),
            (ValueRef::Real(value), _) => json::number(out, value),
            (ValueRef::Text(text), Kind::Date) => json::string(out, &date::from_text(text)),
            (ValueRef::Text(bytes), _) | (ValueRef::Blob(bytes), Kind::Textual) => {
                json::text(out, bytes);
            }
            (ValueRef::Blob(bytes), _) if self.blob_array => array(out, bytes),
            (ValueRef::Blob(bytes), _) => base64(out, bytes),
        }
    }
}

fn kind(type_name: &str) -> Kind {
    const TEXTUAL: [&str; 6] = [
        "clob",
        "native character",
        "nchar",
        "nvarchar",
        "varchar",
        "varying character",
    ];
    match type_name {
        "boolean" => Kind::Boolean,
        "date" | "datetime" | "timestamp" => Kind::Date,
        "json" | "text" => Kind::Textual,
        _ if TEXTUAL.iter().any(|prefix| type_name.starts_with(prefix)) => Kind::Textual,
        _ => Kind::Plain,
    }
}

fn array(out: &mut Vec<u8>, bytes: &[u8]) {
    out.push(b'[');
    for (position, &byte) in bytes.iter().enumerate() {
        if position > 0 {
            out.push(b',');
        }
        json::integer(out, i64::from(byte));
    }
    out.push(b']');
}

/// Appends a JSON string with the bytes in base64.
pub(crate) fn base64(out: &mut Vec<u8>, bytes: &[u8]) {
    out.push(b'"');
    let start = out.len();
    out.resize(start + bytes.len().div_ceil(3) * 4, 0);
    let written = STANDARD.encode_slice(bytes, &mut out[start..]);
    out.truncate(start + written.expect("four bytes were reserved for every three"));
    out.push(b'"');
}
