//! Parses request bodies into statements with parameters.
//!
//! A body is one JSON array, and trailing data is ignored. Each element is one statement:
//!
//! | Element | Meaning |
//! |---|---|
//! | `"SQL"` | a statement without parameters |
//! | `["SQL", value, ...]` | parameters by position |
//! | `["SQL", {"name": value, ...}]` | parameters by name; objects and values may be mixed |
//!
//! | JSON value | Bound as |
//! |---|---|
//! | integer that fits 64 bits, signed | INTEGER |
//! | any other number | REAL |
//! | `true`, `false` | INTEGER 1, 0 |
//! | `null` | NULL |
//! | string `x'..'` or `X'..'` of whole hexadecimal bytes, spaces around it ignored | BLOB |
//! | any other string | TEXT |
//! | array of integers 0 to 255 | BLOB |
//!
//! With `Content-Type: text/plain` the body is the SQL text of one statement.

use serde::Deserialize;
use serde_json::{Number, Value as Json};

use wallaby_sql::{Parameter, Statement, Value};

/// Why a request body is invalid. The status is 400, and the messages match rqlite's where rqlite
/// has the same error.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum ParseError {
    /// Not JSON, or nested too deeply.
    #[error("invalid JSON body")]
    Json,
    /// An empty array.
    #[error("no statements")]
    NoStatements,
    /// A number beyond the range of a double.
    #[error("invalid number {0}")]
    Number(String),
    /// Valid JSON, but not an array of statements.
    #[error("invalid request")]
    RequestKind,
    /// The total of statements, parameters and array elements exceeds this limit.
    #[error("more than {0} values in one request; split it, and send BLOBs as x'..' strings")]
    TooMany(usize),
    /// A value cannot be bound. Holds Go's name for its type, or the out-of-range number.
    #[error("unsupported type {0}")]
    Type(String),
}

/// Whether a `Content-Type` marks the body as plain SQL.
#[must_use]
pub fn is_plain_text(content_type: &str) -> bool {
    let kind = content_type.split(';').next().unwrap_or_default();
    kind.trim().eq_ignore_ascii_case("text/plain")
}

/// Converts a plain-text body into a single statement.
#[must_use]
pub fn plain_statement(body: &[u8]) -> Vec<Statement> {
    vec![Statement {
        sql: String::from_utf8_lossy(body).into_owned(),
        parameters: Vec::new(),
    }]
}

/// Parses the statements of a JSON body.
///
/// # Errors
/// See [`ParseError`]. Nesting beyond 128 levels counts as invalid JSON.
pub fn parse_statements(body: &[u8]) -> Result<Vec<Statement>, ParseError> {
    // Every value takes at least one byte, so short bodies need no count.
    if body.len() > VALUES_MAX && ValueCounter::default().count(body) > VALUES_MAX {
        return Err(ParseError::TooMany(VALUES_MAX));
    }
    let elements = match first_value(body)? {
        Json::Array(elements) if elements.is_empty() => return Err(ParseError::NoStatements),
        Json::Array(elements) => elements,
        _ => return Err(ParseError::RequestKind),
    };
    elements.into_iter().map(statement).collect()
}

/// Bounds memory use: a value that takes two bytes of JSON takes about a hundred once parsed.
const VALUES_MAX: usize = 1_000_000;

/// Finds an upper bound on the number of values in a body's first JSON value, including itself.
#[derive(Default)]
pub(crate) struct ValueCounter {
    nested: usize,
    depth: usize,
    in_string: bool,
    is_escaped: bool,
    has_ended: bool,
}

impl ValueCounter {
    /// Reads the next bytes of the body, and returns the count so far. A body that is not an array
    /// or an object, such as plain SQL, counts as one value.
    pub(crate) fn count(&mut self, bytes: &[u8]) -> usize {
        for &byte in bytes {
            match byte {
                _ if self.has_ended => break,
                _ if self.is_escaped => self.is_escaped = false,
                b'\\' if self.in_string => self.is_escaped = true,
                b'"' if self.depth > 0 => self.in_string = !self.in_string,
                _ if self.in_string => {}
                b'[' | b'{' => (self.depth, self.nested) = (self.depth + 1, self.nested + 1),
                _ if self.depth == 0 => self.has_ended = !byte.is_ascii_whitespace(),
                b',' => self.nested += 1,
                b']' | b'}' => (self.depth, self.has_ended) = (self.depth - 1, self.depth == 1),
                _ => {}
            }
        }
        1 + self.nested
    }
}

/// Parses the first JSON value of a body. As in Go, invalid UTF-8 bytes and escapes of lone
/// surrogates become U+FFFD instead of making the body invalid.
fn first_value(body: &[u8]) -> Result<Json, ParseError> {
    let parse = |text: &str| {
        let mut source = serde_json::Deserializer::from_str(text);
        Json::deserialize(&mut source).map_err(|_| ParseError::Json)
    };
    let read = |text: &str| {
        parse(text).or_else(|error| parse(&without_lone_surrogates(text).ok_or(error)?))
    };
    if let Ok(text) = std::str::from_utf8(body) {
        return read(text);
    }
    let mut text = String::with_capacity(body.len());
    for chunk in body.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER));
    }
    read(&text)
}

/// Replaces escapes of lone surrogates with `\ufffd`. Returns `None` if there are none.
pub(crate) fn without_lone_surrogates(text: &str) -> Option<String> {
    let unit = |at: usize| {
        let digits = text.get(at..at + 6)?.strip_prefix("\\u")?;
        u16::from_str_radix(digits, 16).ok()
    };
    let mut out = String::new();
    let mut copied = 0;
    let mut at = 0;
    while let Some(found) = text[at..].find('\\') {
        at += found;
        let length = match (unit(at), unit(at + 6)) {
            (Some(0xd800..=0xdbff), Some(0xdc00..=0xdfff)) => 12,
            (Some(0xd800..=0xdfff), _) => {
                out.push_str(&text[copied..at]);
                out.push_str("\\ufffd");
                copied = at + 6;
                6
            }
            // The character after the backslash may have more than one byte.
            _ => 1 + text[at + 1..].chars().next().map_or(0, char::len_utf8),
        };
        at += length;
    }
    out.push_str(&text[copied..]);
    (copied > 0).then_some(out)
}

fn statement(element: Json) -> Result<Statement, ParseError> {
    let items = match element {
        Json::String(sql) => {
            return Ok(Statement {
                sql,
                parameters: Vec::new(),
            });
        }
        Json::Array(items) => items,
        _ => return Err(ParseError::RequestKind),
    };
    let mut items = items.into_iter();
    let Some(Json::String(sql)) = items.next() else {
        return Err(ParseError::RequestKind);
    };
    let mut parameters = Vec::with_capacity(items.len());
    for item in items {
        if let Json::Object(fields) = item {
            for (name, field) in fields {
                parameters.push(Parameter {
                    name: Some(name),
                    value: value(field)?,
                });
            }
        } else {
            parameters.push(Parameter {
                name: None,
                value: value(item)?,
            });
        }
    }
    Ok(Statement { sql, parameters })
}

fn value(json: Json) -> Result<Value, ParseError> {
    Ok(match json {
        Json::Null => Value::Null,
        Json::Bool(truth) => Value::Integer(i64::from(truth)),
        Json::Number(number) => numeric(&number)?,
        Json::String(text) => match hexadecimal(&text) {
            Some(bytes) => Value::Blob(bytes),
            None => Value::Text(text.into_bytes()),
        },
        Json::Array(items) => Value::Blob(items.iter().map(byte).collect::<Result<Vec<_>, _>>()?),
        Json::Object(_) => return Err(ParseError::Type(type_name(&json))),
    })
}

fn numeric(number: &Number) -> Result<Value, ParseError> {
    let text = number.as_str();
    if let Ok(integer) = text.parse::<i64>() {
        return Ok(Value::Integer(integer));
    }
    match text.parse::<f64>() {
        Ok(real) if real.is_finite() => Ok(Value::Real(real)),
        _ => Err(ParseError::Number(original_notation(text))),
    }
}

/// Removes the `+` that `serde_json` inserts into unsigned exponents, which most clients send.
fn original_notation(number: &str) -> String {
    number.replacen("e+", "e", 1)
}

fn byte(item: &Json) -> Result<u8, ParseError> {
    match item {
        Json::Number(number) => {
            let text = number.as_str();
            text.parse()
                .map_err(|_| ParseError::Type(original_notation(text)))
        }
        _ => Err(ParseError::Type(type_name(item))),
    }
}

/// Go's name for the type of a decoded JSON value.
fn type_name(json: &Json) -> String {
    match json {
        Json::Null => "<nil>",
        Json::Bool(_) => "bool",
        Json::Number(_) => "json.Number",
        Json::String(_) => "string",
        Json::Array(_) => "[]interface {}",
        Json::Object(_) => "map[string]interface {}",
    }
    .to_owned()
}

/// Decodes a BLOB literal. Returns `None` for any other text.
fn hexadecimal(text: &str) -> Option<Vec<u8>> {
    let digits = text
        .trim()
        .strip_prefix(['x', 'X'])?
        .strip_prefix('\'')?
        .strip_suffix('\'')?;
    if !digits.len().is_multiple_of(2) {
        return None;
    }
    digits
        .as_bytes()
        .chunks_exact(2)
        .map(|pair| {
            let high = char::from(pair[0]).to_digit(16)?;
            let low = char::from(pair[1]).to_digit(16)?;
            u8::try_from(high * 16 + low).ok()
        })
        .collect()
}
