//! Encodes the values of result rows as JSON. rqlite's clients expect the declared type of a column
//! to select the encoding, which it does only where that loses nothing:
//!
//! | Column type | Stored | JSON |
//! |---|---|---|
//! | `boolean` | 0, 1 | `false`, `true` |
//! | `date`, `datetime`, `timestamp` | a time, see [`crate::encoding::date`] | RFC 3339 |
//! | `text`, `json`, `clob`, `varchar`, `nchar` and the like | BLOB of valid UTF-8 | string |
//! | any | any other BLOB | base64, or an array of integers with `blob_array` |
//! | any | any other integer, real, text, NULL | number, number, string, `null` |
//! | any | infinity | `"Infinity"`, `"-Infinity"` |
//!
//! `raw_values` turns the first three rules off, and writes infinity as `1e999`.

use wallaby_sql::{Rows, ValueRef};

use crate::encoding::rows::{ByteEncoding, LongValue, RowFormat};
use crate::encoding::{date, json};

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
    raw_values: bool,
    /// If rows are objects: the column and the encoded name of each field.
    names: Option<Vec<(usize, Vec<u8>)>>,
}

impl Cells {
    pub(crate) fn new(
        rows: &Rows,
        blob_array: bool,
        raw_values: bool,
        names: Option<Vec<(usize, Vec<u8>)>>,
    ) -> Self {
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
            raw_values,
            names,
        }
    }

    /// The index and the kind of a field's column.
    fn column(&self, field: usize) -> (usize, Kind) {
        let column = self.names.as_ref().map_or(field, |names| names[field].0);
        (
            column,
            self.kinds.get(column).copied().unwrap_or(Kind::Plain),
        )
    }
}

impl RowFormat for Cells {
    fn delimiters(&self) -> [&'static str; 3] {
        match self.names {
            Some(_) => [",", "{", "}"],
            None => [",", "[", "]"],
        }
    }

    fn fields(&self, values: usize) -> usize {
        self.names.as_ref().map_or(values, Vec::len)
    }

    fn write_name(&self, out: &mut Vec<u8>, field: usize) {
        if let Some(names) = &self.names {
            out.extend_from_slice(&names[field].1);
        }
    }

    fn is_textual(&self, field: usize) -> bool {
        self.column(field).1 == Kind::Textual
    }

    fn write_value<'a>(
        &self,
        out: &mut Vec<u8>,
        field: usize,
        row: &[ValueRef<'a>],
    ) -> Option<LongValue<'a>> {
        let (column, kind) = self.column(field);
        let long = |bytes, encoding, [before, after]: [&'static str; 2]| {
            Some(LongValue {
                before,
                bytes,
                encoding,
                after,
            })
        };
        match (*row.get(column).unwrap_or(&ValueRef::Null), kind) {
            (ValueRef::Null, _) => out.extend_from_slice(b"null"),
            (ValueRef::Integer(value @ 0..=1), Kind::Boolean) => json::boolean(out, value == 1),
            (ValueRef::Integer(value), Kind::Date) => match date::from_integer(value) {
                Some(time) => json::string(out, &time),
                None => json::integer(out, value),
            },
            (ValueRef::Integer(value), _) => json::integer(out, value),
            (ValueRef::Real(value), _) if self.raw_values => json::number_or_infinity(out, value),
            (ValueRef::Real(f64::INFINITY), _) => json::string(out, "Infinity"),
            (ValueRef::Real(f64::NEG_INFINITY), _) => json::string(out, "-Infinity"),
            (ValueRef::Real(value), _) => json::number(out, value),
            (ValueRef::Text(bytes), _) => {
                match (kind == Kind::Date)
                    .then(|| date::from_text(bytes))
                    .flatten()
                {
                    Some(time) => json::string(out, &time),
                    None => return long(bytes, ByteEncoding::Text, ["\""; 2]),
                }
            }
            (ValueRef::Blob(bytes), _) if self.blob_array => {
                return long(bytes, ByteEncoding::Integers, ["[", "]"]);
            }
            (ValueRef::Blob(bytes), _) => return long(bytes, ByteEncoding::Base64, ["\""; 2]),
        }
        None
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
