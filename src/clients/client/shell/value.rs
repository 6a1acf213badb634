//! Decodes result values from JSON and formats them.
//!
//! JSON has only one number type, so a whole number in a REAL column is treated as a real. BLOBs
//! arrive as arrays of bytes.

use std::borrow::Cow;

use serde_json::Value;

use super::syntax::literal;

/// One value of a result row.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Cell<'a> {
    Blob(Vec<u8>),
    /// Kept as text, because an `f64` cannot represent every integer.
    Integer(String),
    Null,
    Real(f64),
    Text(&'a str),
}

impl<'a> Cell<'a> {
    /// Decodes a value from a column whose declared type is `type_name`.
    pub(super) fn new(value: &'a Value, type_name: &str) -> Self {
        match value {
            Value::Null | Value::Object(_) => Self::Null,
            // SQLite has no boolean type; such a column holds integers.
            Value::Bool(is_true) => Self::Integer(u8::from(*is_true).to_string()),
            Value::Number(number) => {
                let is_real = ["real", "float", "double"]
                    .iter()
                    .any(|name| type_name.starts_with(name));
                let text = number.to_string();
                match text.parse::<f64>() {
                    // Adding zero turns -0.0 into 0.0.
                    Ok(real) if is_real || text.contains(['.', 'e']) => Self::Real(real + 0.0),
                    _ => Self::Integer(text),
                }
            }
            Value::String(text) => Self::Text(text),
            Value::Array(bytes) => {
                let byte = |byte: &Value| byte.as_u64().and_then(|byte| u8::try_from(byte).ok());
                Self::Blob(bytes.iter().filter_map(byte).collect())
            }
        }
    }

    /// Formats the value for display. Like `sqlite3`, this stops at a NUL and shows a BLOB as text.
    pub(super) fn plain(&self, null: &'a str) -> Cow<'a, str> {
        let until_zero = |text: &'a str| text.split('\0').next().unwrap_or_default();
        match self {
            Self::Blob(bytes) => {
                let bytes = bytes.split(|byte| *byte == 0).next().unwrap_or_default();
                String::from_utf8_lossy(bytes).into_owned().into()
            }
            Self::Integer(text) => text.clone().into(),
            Self::Null => null.into(),
            Self::Real(value) => rounded(*value).into(),
            Self::Text(text) => until_zero(text).into(),
        }
    }

    /// Formats the value as an SQL literal.
    pub(super) fn literal(&self) -> String {
        match self {
            Self::Blob(bytes) => {
                let digits: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
                format!("X'{digits}'")
            }
            Self::Integer(text) => text.clone(),
            Self::Null => "NULL".to_owned(),
            Self::Real(value) => exact(*value),
            Self::Text(text) => literal(text),
        }
    }

    /// Formats the value as JSON. A BLOB becomes a string with one character for each byte.
    pub(super) fn json(&self) -> String {
        match self {
            Self::Blob(bytes) => {
                let text: String = bytes.iter().copied().map(char::from).collect();
                Value::from(text).to_string()
            }
            Self::Integer(text) => text.clone(),
            Self::Null => "null".to_owned(),
            Self::Real(value) => exact(*value),
            Self::Text(text) => Value::from(*text).to_string(),
        }
    }
}

/// Formats a real with 15 significant digits, which hides binary rounding errors.
fn rounded(value: f64) -> String {
    const DIGITS: i32 = 15;
    let scientific = format!("{value:.*e}", 14);
    let Some((digits, exponent)) = scientific.split_once('e') else {
        return scientific.replace("inf", "Inf");
    };
    let exponent: i32 = exponent.parse().unwrap_or_default();
    let whole = |text: &str| {
        let text = text.trim_end_matches('0');
        format!("{text}{}", if text.ends_with('.') { "0" } else { "" })
    };
    if (-4..DIGITS).contains(&exponent) {
        let decimals = usize::try_from(DIGITS - 1 - exponent).unwrap_or_default();
        let text = format!("{value:.decimals$}");
        return if decimals == 0 {
            format!("{text}.0")
        } else {
            whole(&text)
        };
    }
    let sign = if exponent < 0 { '-' } else { '+' };
    format!("{}e{sign}{:02}", whole(digits), exponent.abs())
}

/// The shortest text that parses back to the same real.
fn exact(value: f64) -> String {
    format!("{value:?}").replace("inf", "9.0e+999")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn reals_match_sqlite3() {
        for (value, expected) in [
            (0.1 + 0.2, "0.3"),
            (3.0, "3.0"),
            (-2.5, "-2.5"),
            (0.0, "0.0"),
            (1e100, "1.0e+100"),
            (123_456_789_012_345_678.0, "1.23456789012346e+17"),
            (999_999_999_999_999.0, "999999999999999.0"),
            (1e15, "1.0e+15"),
            (1e-5, "1.0e-05"),
            (0.0001, "0.0001"),
        ] {
            assert_eq!(rounded(value), expected);
        }
    }

    #[test]
    fn formats_each_storage_class() {
        let large: Value = serde_json::from_str("9007199254740993").unwrap();
        let blob = json!([65, 0, 255]);
        for (value, type_name, plain, literal, json) in [
            (
                &large,
                "integer",
                "9007199254740993",
                "9007199254740993",
                "9007199254740993",
            ),
            (&json!(3), "real", "3.0", "3.0", "3.0"),
            (&json!(-0.0), "real", "0.0", "0.0", "0.0"),
            (&json!(true), "boolean", "1", "1", "1"),
            (&json!(null), "", "-", "NULL", "null"),
            (&json!("it's"), "text", "it's", "'it''s'", "\"it's\""),
            (&blob, "blob", "A", "X'4100ff'", "\"A\\u0000\u{ff}\""),
        ] {
            let cell = Cell::new(value, type_name);
            let found = (&*cell.plain("-"), cell.literal(), cell.json());
            assert_eq!(found, (plain, literal.to_owned(), json.to_owned()));
        }
    }
}
