//! The results of statements, as libSQL's protocol encodes them, and the formats of their values.
//! No format loses a digit or a byte.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use serde::{Deserialize, Deserializer, de};
use serde_json::Value;
use serde_json::value::RawValue;

use super::syntax::literal;

/// A number that SQLite and JSON parsers read as infinity.
const INFINITY: &str = "9.0e+999";

/// The result of one statement.
#[derive(Debug, Default, Deserialize)]
pub(super) struct Rows {
    #[serde(rename = "cols", deserialize_with = "names")]
    pub(super) headers: Vec<String>,
    #[serde(rename = "rows")]
    pub(super) cells: Vec<Vec<Cell>>,
    #[serde(rename = "affected_row_count")]
    pub(super) changes: u64,
    #[serde(default, rename = "query_duration_ms")]
    pub(super) milliseconds: f64,
}

fn names<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    struct Column {
        name: String,
    }
    let columns = Vec::<Column>::deserialize(deserializer)?;
    Ok(columns.into_iter().map(|column| column.name).collect())
}

/// One value of a result row.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Cell {
    Blob(Vec<u8>),
    Integer(i64),
    Null,
    Real(f64),
    Text(String),
}

/// A value in a response.
#[derive(Deserialize)]
struct Tagged<'a> {
    #[serde(rename = "type")]
    class: &'a str,
    /// Unparsed, because only the text of a number can hold infinity.
    #[serde(borrow)]
    value: Option<&'a RawValue>,
    base64: Option<String>,
}

impl Tagged<'_> {
    fn decode(self) -> Option<Cell> {
        let value = self.value.map_or("", RawValue::get);
        Some(match self.class {
            "blob" => Cell::Blob(STANDARD_NO_PAD.decode(self.base64?).ok()?),
            "float" => Cell::Real(value.parse().ok()?),
            "integer" => Cell::Integer(value.trim_matches('"').parse().ok()?),
            "null" => Cell::Null,
            "text" => Cell::Text(serde_json::from_str(value).ok()?),
            _ => return None,
        })
    }
}

impl<'de> Deserialize<'de> for Cell {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let cell = Tagged::deserialize(deserializer)?.decode();
        cell.ok_or_else(|| de::Error::custom("invalid value"))
    }
}

impl Cell {
    /// The value, if it is a text.
    pub(super) fn as_text(&self) -> Option<&str> {
        match self {
            Self::Text(text) => Some(text),
            _ => None,
        }
    }

    /// Formats the value for display. A BLOB is shown as text if it is one, and else as a literal.
    pub(super) fn plain<'a>(&'a self, null: &'a str) -> Cow<'a, str> {
        match self {
            Self::Blob(bytes) => match str::from_utf8(bytes) {
                Ok(text) if !text.contains('\0') => text.into(),
                _ => self.literal().into(),
            },
            Self::Integer(value) => value.to_string().into(),
            Self::Null => null.into(),
            Self::Real(value) => real(*value, "Inf").into(),
            Self::Text(text) => text.into(),
        }
    }

    /// Formats the value as an SQL expression.
    pub(super) fn literal(&self) -> String {
        match self {
            Self::Blob(bytes) => hexadecimal(bytes),
            // SQL text ends at a NUL, and the sqlite3 shell reads CR LF as LF.
            Self::Text(text) if text.contains(['\0', '\r']) => {
                format!("CAST({} AS TEXT)", hexadecimal(text.as_bytes()))
            }
            Self::Text(text) => literal(text),
            Self::Real(value) => real(*value, INFINITY),
            Self::Integer(_) | Self::Null => self.plain("NULL").into_owned(),
        }
    }

    /// Formats the value as JSON. A BLOB becomes a string with one character for each byte.
    pub(super) fn json(&self) -> String {
        match self {
            Self::Blob(bytes) => {
                let text: String = bytes.iter().copied().map(char::from).collect();
                Value::from(text).to_string()
            }
            Self::Text(text) => Value::from(text.as_str()).to_string(),
            Self::Real(value) => real(*value, INFINITY),
            Self::Integer(_) | Self::Null => self.plain("null").into_owned(),
        }
    }
}

fn hexadecimal(bytes: &[u8]) -> String {
    let digits: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("X'{digits}'")
}

/// Formats a real in SQLite's notation, with the fewest digits that parse back to the same value.
fn real(value: f64, infinity: &str) -> String {
    let scientific = format!("{value:e}");
    let Some((digits, exponent)) = scientific.split_once('e') else {
        return scientific.replace("inf", infinity);
    };
    let exponent: i32 = exponent.parse().unwrap_or_default();
    let point = |text: &str| if text.contains('.') { "" } else { ".0" };
    if (-4..15).contains(&exponent) {
        let text = value.to_string();
        return format!("{text}{}", point(&text));
    }
    format!("{digits}{}e{exponent:+03}", point(digits))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reals_keep_every_digit() {
        for (value, expected) in [
            (0.1 + 0.2, "0.30000000000000004"),
            (3.0, "3.0"),
            (-2.5, "-2.5"),
            (0.0, "0.0"),
            (1e100, "1.0e+100"),
            (123_456_789_012_345_678.0, "1.2345678901234568e+17"),
            (999_999_999_999_999.0, "999999999999999.0"),
            (1e15, "1.0e+15"),
            (1e-5, "1.0e-05"),
            (0.0001, "0.0001"),
            (f64::NEG_INFINITY, "-9.0e+999"),
        ] {
            assert_eq!(real(value, INFINITY), expected);
        }
    }

    #[test]
    fn formats_each_storage_class() {
        let large = "9007199254740993";
        for (encoded, plain, literal, json) in [
            (
                r#""integer","value":"9007199254740993""#,
                large,
                large,
                large,
            ),
            (r#""float","value":3"#, "3.0", "3.0", "3.0"),
            (r#""null""#, "-", "NULL", "null"),
            (r#""text","value":"it's""#, "it's", "'it''s'", "\"it's\""),
            (
                r#""text","value":"\r""#,
                "\r",
                "CAST(X'0d' AS TEXT)",
                r#""\r""#,
            ),
            (r#""blob","base64":"QQ""#, "A", "X'41'", "\"A\""),
            (
                r#""blob","base64":"QQD/""#,
                "X'4100ff'",
                "X'4100ff'",
                "\"A\\u0000\u{ff}\"",
            ),
        ] {
            let cell: Cell = serde_json::from_str(&format!(r#"{{"type":{encoded}}}"#)).unwrap();
            let found = (&*cell.plain("-"), cell.literal(), cell.json());
            assert_eq!(found, (plain, literal.to_owned(), json.to_owned()));
        }
    }
}
