//! Rejects the keys of a JSON object that a parser would not take at face value.
//!
//! Of two equal keys, `serde_json` drops the first. It also reads an object with one of its own
//! private keys as a number, or as the JSON inside a string. Neither is visible after parsing.

use std::borrow::Cow;

use serde::de::{DeserializeOwned, Error as _};

const RESERVED_PREFIX: &[u8] = b"$serde_json::private::";

/// Why the keys of an object are ambiguous.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum KeyError {
    /// An object has this key twice.
    #[error("the key {0:?} appears twice in one JSON object; send it once")]
    Repeated(String),
    /// The parser gives this key a meaning of its own.
    #[error("the JSON key {0:?} is reserved; use another name")]
    Reserved(String),
}

/// Parses a request body, and checks its keys.
pub(crate) fn from_slice<T: DeserializeOwned>(body: &[u8]) -> serde_json::Result<T> {
    let parsed = serde_json::from_slice(body)?;
    check(body).map_err(serde_json::Error::custom)?;
    Ok(parsed)
}

/// Checks the keys of every object in `json`, which must be valid.
pub(crate) fn check(json: &[u8]) -> Result<(), KeyError> {
    let name = |key: &[u8]| String::from_utf8_lossy(&key[..key.len().min(200)]).into_owned();
    if !json.contains(&b'{') {
        return Ok(());
    }
    // The keys of the open objects, and where each object's keys start.
    let mut keys: Vec<Cow<'_, [u8]>> = Vec::new();
    let mut starts = Vec::new();
    let mut last_string: &[u8] = &[];
    let mut rest = json;
    while let Some(byte) = rest.first() {
        let mut length = 1;
        match byte {
            b'"' => {
                length = string_bytes(rest);
                last_string = &rest[..length];
            }
            b':' => {
                let key = unquote(last_string);
                if key.starts_with(RESERVED_PREFIX) {
                    return Err(KeyError::Reserved(name(&key)));
                }
                keys.push(key);
            }
            b'{' => starts.push(keys.len()),
            b'}' => {
                let start = starts.pop().unwrap_or(0);
                let own = &mut keys[start..];
                own.sort_unstable();
                if let Some(pair) = own.windows(2).find(|pair| pair[0] == pair[1]) {
                    return Err(KeyError::Repeated(name(&pair[0])));
                }
                keys.truncate(start);
            }
            _ => {}
        }
        rest = &rest[length..];
    }
    Ok(())
}

/// The length of the string with which `json` starts, including its quotes.
fn string_bytes(json: &[u8]) -> usize {
    let mut at = 1;
    while let Some(byte) = json.get(at) {
        match byte {
            b'"' => return at + 1,
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
    json.len()
}

/// The content of a JSON string.
fn unquote(string: &[u8]) -> Cow<'_, [u8]> {
    match string {
        [b'"', content @ .., b'"'] if !content.contains(&b'\\') => content.into(),
        _ => serde_json::from_slice(string)
            .map_or(string.into(), |text: String| text.into_bytes().into()),
    }
}
