//! A JSON writer that matches Go's `encoding/json` byte for byte, as rqlite's clients expect.
//!
//! | Value | Text |
//! |---|---|
//! | integer | all digits, the full signed 64-bit range |
//! | double, `1e-6 <= abs < 1e21`, or zero | shortest round-trip digits, no exponent |
//! | any other finite double | the same digits with an exponent: `1e+21`, `1e-7` |
//! | infinity, NaN | `null` |
//! | `"` and `\` | `\"` and `\\` |
//! | backspace, form feed, newline, return, tab | `\b \f \n \r \t` |
//! | other controls below 0x20 | `\u00xx`, lower-case hex |
//! | `<`, `>`, `&`, U+2028, U+2029 | `\u003c`, `\u003e`, `\u0026`, `\u2028`, `\u2029` |
//! | a byte that is not part of valid UTF-8 | `\ufffd`, one for each byte |
//! | object made from a map | keys in byte order |

use std::io::Write;

use serde_json::Value;

/// Appends a signed integer.
pub fn integer(out: &mut Vec<u8>, value: i64) {
    serde_json::to_writer(out, &value).expect("writing to a Vec cannot fail");
}

/// Appends an unsigned integer.
pub fn unsigned(out: &mut Vec<u8>, value: u64) {
    serde_json::to_writer(out, &value).expect("writing to a Vec cannot fail");
}

/// Like [`number`], but writes infinity as `1e999`, as SQLite's JSON functions do.
pub(crate) fn number_or_infinity(out: &mut Vec<u8>, value: f64) {
    if value.is_infinite() {
        out.extend_from_slice(if value < 0.0 { b"-1e999" } else { b"1e999" });
    } else {
        number(out, value);
    }
}

/// Appends a double. JSON cannot represent infinity and NaN, so they are written as `null`.
pub fn number(out: &mut Vec<u8>, value: f64) {
    let size = value.abs();
    if !value.is_finite() {
        out.extend_from_slice(b"null");
    } else if size == 0.0 || (1e-6..1e21).contains(&size) {
        // Rust's plain notation matches Go's: shortest digits, zero padding, and a signed -0.
        write!(out, "{value}").expect("writing to a Vec cannot fail");
    } else {
        let text = format!("{value:e}");
        let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
        let sign = if exponent.starts_with('-') { "" } else { "+" };
        write!(out, "{digits}e{sign}{exponent}").expect("writing to a Vec cannot fail");
    }
}

/// Appends a JSON string.
pub fn string(out: &mut Vec<u8>, text: &str) {
    out.push(b'"');
    escaped(out, text.as_bytes());
    out.push(b'"');
}

/// Appends a JSON string made from bytes that need not be valid UTF-8.
pub fn text(out: &mut Vec<u8>, bytes: &[u8]) {
    out.push(b'"');
    text_content(out, bytes);
    out.push(b'"');
}

/// Like [`text`], without the quotes.
pub(crate) fn text_content(out: &mut Vec<u8>, mut bytes: &[u8]) {
    while let Err(error) = str::from_utf8(bytes) {
        let (valid, invalid) = bytes.split_at(error.valid_up_to());
        escaped(out, valid);
        out.extend_from_slice(b"\\ufffd");
        bytes = &invalid[1..];
    }
    escaped(out, bytes);
}

/// For each byte, whether it never starts an escape.
const IS_PLAIN: [bool; 256] = {
    let mut table = [false; 256];
    let mut byte = u8::MAX;
    while byte >= 0x20 {
        table[byte as usize] = !matches!(byte, b'"' | b'\\' | b'<' | b'>' | b'&' | 0xe2);
        byte -= 1;
    }
    table
};

/// Appends `bytes`, which must be valid UTF-8, with escapes. Unescaped runs are copied in bulk.
fn escaped(out: &mut Vec<u8>, bytes: &[u8]) {
    const HEX: &[u8; 16] = b"0123456789abcdef";
    let mut copied = 0;
    let numbered = bytes.iter().enumerate();
    for (at, &byte) in numbered.filter(|&(_, &byte)| !IS_PLAIN[usize::from(byte)]) {
        let separator = if byte == 0xe2 {
            match bytes.get(at + 1..at + 3) {
                Some([0x80, 0xa8]) => Some(b'8'),
                Some([0x80, 0xa9]) => Some(b'9'),
                _ => continue,
            }
        } else {
            None
        };
        out.extend_from_slice(&bytes[copied..at]);
        copied = at + 1;
        match byte {
            b'"' | b'\\' => out.extend_from_slice(&[b'\\', byte]),
            0x08 => out.extend_from_slice(b"\\b"),
            0x0c => out.extend_from_slice(b"\\f"),
            b'\n' => out.extend_from_slice(b"\\n"),
            b'\r' => out.extend_from_slice(b"\\r"),
            b'\t' => out.extend_from_slice(b"\\t"),
            _ => {
                if let Some(last) = separator {
                    out.extend_from_slice(b"\\u202");
                    out.push(last);
                    copied = at + 3;
                } else {
                    out.extend_from_slice(b"\\u00");
                    out.push(HEX[usize::from(byte >> 4)]);
                    out.push(HEX[usize::from(byte & 15)]);
                }
            }
        }
    }
    out.extend_from_slice(&bytes[copied..]);
}

/// Appends a JSON tree with object keys in byte order, as Go writes a map. Used for the status
/// endpoints; query results are written without building a tree.
pub fn tree(out: &mut Vec<u8>, value: &Value) {
    match value {
        Value::Null => out.extend_from_slice(b"null"),
        Value::Bool(value) => boolean(out, *value),
        Value::Number(value) => out.extend_from_slice(value.to_string().as_bytes()),
        Value::String(value) => string(out, value),
        Value::Array(items) => {
            out.push(b'[');
            for (position, item) in items.iter().enumerate() {
                if position > 0 {
                    out.push(b',');
                }
                tree(out, item);
            }
            out.push(b']');
        }
        Value::Object(fields) => {
            let mut fields: Vec<_> = fields.iter().collect();
            fields.sort_unstable_by_key(|(name, _)| *name);
            out.push(b'{');
            for (position, (name, value)) in fields.into_iter().enumerate() {
                if position > 0 {
                    out.push(b',');
                }
                string(out, name);
                out.push(b':');
                tree(out, value);
            }
            out.push(b'}');
        }
    }
}

/// Appends `true` or `false`.
pub fn boolean(out: &mut Vec<u8>, value: bool) {
    out.extend_from_slice(if value { b"true" } else { b"false" });
}

/// Indents compact JSON by four spaces per level, for `?pretty`. Empty objects and arrays stay on
/// one line. Malformed input yields unspecified output but does not panic.
#[must_use]
pub fn indent(compact: &[u8]) -> Vec<u8> {
    Indenter::default().indent(compact)
}

/// Like [`indent`], for JSON that arrives in chunks.
#[derive(Debug, Default)]
pub(crate) struct Indenter {
    depth: usize,
    in_string: bool,
    escape: bool,
    just_opened: bool,
}

impl Indenter {
    /// Indents the next chunk.
    pub(crate) fn indent(&mut self, compact: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(compact.len() * 2);
        for &byte in compact {
            if self.in_string {
                out.push(byte);
                self.in_string = self.escape || byte != b'"';
                self.escape = !self.escape && byte == b'\\';
                continue;
            }
            let closes = matches!(byte, b'}' | b']');
            if self.just_opened && !closes {
                line(&mut out, self.depth);
            }
            if closes {
                self.depth = self.depth.saturating_sub(1);
                if !self.just_opened {
                    line(&mut out, self.depth);
                }
            }
            self.just_opened = matches!(byte, b'{' | b'[');
            out.push(byte);
            match byte {
                b'"' => self.in_string = true,
                b'{' | b'[' => self.depth += 1,
                b',' => line(&mut out, self.depth),
                b':' => out.push(b' '),
                _ => {}
            }
        }
        out
    }
}

fn line(out: &mut Vec<u8>, depth: usize) {
    out.push(b'\n');
    for _ in 0..depth {
        out.extend_from_slice(b"    ");
    }
}
