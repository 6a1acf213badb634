//! The `Idempotency-Key` header. A write with a key can be retried on any node and is applied at
//! most once. See [`IdempotencyKey`](wallaby_runtime::requests::idempotency_key::IdempotencyKey).

use http::{HeaderMap, HeaderName, HeaderValue};

/// Defined by the IETF draft "The Idempotency-Key HTTP Header Field".
const HEADER: HeaderName = HeaderName::from_static("idempotency-key");

/// Why an `Idempotency-Key` header is invalid.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum KeyError {
    #[error("Idempotency-Key has {0} bytes; use a unique key of 1 to {KEY_BYTES_MAX} bytes")]
    Length(usize),
    #[error("more than one Idempotency-Key header; send one unique key per write")]
    Duplicate,
}

/// Returns the idempotency key that the client supplied, if any.
pub(crate) fn from_headers(headers: &HeaderMap) -> Result<Option<HeaderValue>, KeyError> {
    let mut values = headers.get_all(HEADER).iter();
    let Some(key) = values.next() else {
        return Ok(None);
    };
    if values.next().is_some() {
        Err(KeyError::Duplicate)
    } else if (1..=KEY_BYTES_MAX).contains(&key.len()) {
        Ok(Some(key.clone()))
    } else {
        Err(KeyError::Length(key.len()))
    }
}

const KEY_BYTES_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_long_and_duplicate_keys_are_rejected() {
        let mut headers = HeaderMap::new();
        assert_eq!(from_headers(&headers), Ok(None));
        for (length, is_valid) in [(0, false), (1, true), (64, true), (65, false)] {
            let value = HeaderValue::from_str(&"k".repeat(length)).unwrap();
            headers.insert(HEADER, value);
            assert_eq!(from_headers(&headers).is_ok(), is_valid, "{length}");
        }
        headers.insert(HEADER, HeaderValue::from_static("a"));
        headers.append(HEADER, HeaderValue::from_static("b"));
        assert_eq!(from_headers(&headers), Err(KeyError::Duplicate));
    }
}
