//! Formats values as SQL literals and names as quoted identifiers.

use std::io::{self, Write};
use std::iter;

use rusqlite::Connection;

use super::DumpError;
use crate::failure::Failure;
use crate::raw::Prepared;
use crate::results::packed_rows::ValueRef;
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

/// Writes `value` in pieces, so that a large one is not copied.
pub(super) fn literal(
    out: &mut impl Write,
    value: ValueRef<'_>,
    real: &mut Quoted,
) -> Result<(), DumpError> {
    match value {
        ValueRef::Null => out.write_all(b"NULL")?,
        ValueRef::Integer(value) => write!(out, "{value}")?,
        ValueRef::Real(value) if value == 0.0 && value.is_sign_negative() => {
            out.write_all(b"-0.0")?;
        }
        ValueRef::Real(value) => out.write_all(&real.text(value)?)?,
        ValueRef::Blob(value) => hexadecimal(out, value)?,
        // SQL text ends at a NUL and must be UTF-8. The sqlite3 shell reads CR LF as LF.
        ValueRef::Text(text)
            if text.contains(&0) || text.contains(&b'\r') || std::str::from_utf8(text).is_err() =>
        {
            out.write_all(b"CAST(")?;
            hexadecimal(out, text)?;
            out.write_all(b" AS TEXT)")?;
        }
        ValueRef::Text(text) => {
            out.write_all(b"'")?;
            escaped(text, b'\'').try_for_each(|piece| out.write_all(piece))?;
            out.write_all(b"'")?;
        }
    }
    Ok(())
}

fn hexadecimal(out: &mut impl Write, bytes: &[u8]) -> io::Result<()> {
    let digit = |nibble: u8| b"0123456789ABCDEF"[usize::from(nibble)];
    out.write_all(b"X'")?;
    for byte in bytes {
        out.write_all(&[digit(byte >> 4), digit(byte & 15)])?;
    }
    out.write_all(b"'")
}

/// Formats a string literal.
pub(super) fn text(text: &[u8]) -> Vec<u8> {
    enclosed(text, b'\'')
}

/// Formats a quoted identifier.
pub(super) fn quoted(name: &[u8]) -> Vec<u8> {
    enclosed(name, b'"')
}

fn enclosed(text: &[u8], quote: u8) -> Vec<u8> {
    let escaped = escaped(text, quote).flatten().copied();
    iter::once(quote).chain(escaped).chain([quote]).collect()
}

/// The pieces of `text` with each `quote` doubled.
fn escaped(text: &[u8], quote: u8) -> impl Iterator<Item = &[u8]> {
    let pieces = text.split_inclusive(move |byte| *byte == quote);
    pieces.flat_map(move |piece| {
        let unquoted = piece.strip_suffix(&[quote]).unwrap_or(piece);
        [piece, &piece[unquoted.len()..]]
    })
}

pub(super) fn bytes(value: Value) -> Vec<u8> {
    match value {
        Value::Blob(bytes) | Value::Text(bytes) => bytes,
        _ => Vec::new(),
    }
}
