//! Formats values as SQL literals and names as quoted identifiers.

use rusqlite::Connection;

use crate::failure::Failure;
use crate::raw::Prepared;
use crate::schema::prepare;
use crate::values::Value;

/// Formats a REAL with SQLite's `quote()`, whose output parses back to exactly the same value.
pub(super) struct Quoted(Prepared);

impl Quoted {
    pub(super) fn new(connection: &Connection) -> Result<Self, Failure> {
        Ok(Self(prepare(connection, b"SELECT quote(?1)")?))
    }

    fn text(&mut self, value: f64) -> Result<Vec<u8>, Failure> {
        self.0.bind(1, &Value::Real(value))?;
        self.0.step()?;
        let text = bytes(self.0.value(0));
        self.0.reset();
        Ok(text)
    }
}

pub(super) fn literal(out: &mut Vec<u8>, value: Value, real: &mut Quoted) -> Result<(), Failure> {
    match value {
        Value::Null => out.extend_from_slice(b"NULL"),
        Value::Integer(value) => out.extend_from_slice(value.to_string().as_bytes()),
        Value::Real(value) if value == 0.0 && value.is_sign_negative() => out.extend(b"-0.0"),
        Value::Real(value) => out.extend_from_slice(&real.text(value)?),
        Value::Blob(value) => hexadecimal(out, &value),
        // SQL text ends at a NUL and must be UTF-8. The sqlite3 shell reads CR LF as LF.
        Value::Text(text)
            if text.contains(&0)
                || text.contains(&b'\r')
                || std::str::from_utf8(&text).is_err() =>
        {
            out.extend_from_slice(b"CAST(");
            hexadecimal(out, &text);
            out.extend_from_slice(b" AS TEXT)");
        }
        Value::Text(text) => enclose(out, &text, b'\''),
    }
    Ok(())
}

fn hexadecimal(out: &mut Vec<u8>, bytes: &[u8]) {
    const DIGITS: &[u8; 16] = b"0123456789ABCDEF";
    out.extend_from_slice(b"X'");
    for byte in bytes {
        out.push(DIGITS[usize::from(byte >> 4)]);
        out.push(DIGITS[usize::from(byte & 15)]);
    }
    out.push(b'\'');
}

/// Formats a string literal.
pub(super) fn text(text: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len() + 2);
    enclose(&mut out, text, b'\'');
    out
}

/// Formats a quoted identifier.
pub(super) fn quoted(name: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(name.len() + 2);
    enclose(&mut out, name, b'"');
    out
}

fn enclose(out: &mut Vec<u8>, text: &[u8], quote: u8) {
    out.push(quote);
    for &byte in text {
        if byte == quote {
            out.push(quote);
        }
        out.push(byte);
    }
    out.push(quote);
}

pub(super) fn bytes(value: Value) -> Vec<u8> {
    match value {
        Value::Blob(bytes) | Value::Text(bytes) => bytes,
        _ => Vec::new(),
    }
}
