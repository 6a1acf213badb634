//! The header `Idempotency-Key`: a write that carries one may be sent again, to any node, and is
//! done once. See [`WriteKey`](node::WriteKey).

use http::{HeaderMap, HeaderName, HeaderValue};

/// As in the IETF's draft of that name, and with other services.
const HEADER: HeaderName = HeaderName::from_static("idempotency-key");

/// A key that cannot be taken.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum KeyError {
    #[error(
        "Idempotency-Key has {0} bytes; give each write one of its own, of 1 to {NAME_BYTES_MAX}"
    )]
    Length(usize),
    #[error("there is more than one Idempotency-Key; give each write one of its own")]
    Several,
}

/// The name that a client has given to its write, if it has.
pub(crate) fn name(headers: &HeaderMap) -> Result<Option<HeaderValue>, KeyError> {
    let mut names = headers.get_all(HEADER).iter();
    let Some(name) = names.next() else {
        return Ok(None);
    };
    if names.next().is_some() {
        Err(KeyError::Several)
    } else if (1..=NAME_BYTES_MAX).contains(&name.len()) {
        Ok(Some(name.clone()))
    } else {
        Err(KeyError::Length(name.len()))
    }
}

const NAME_BYTES_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_is_too_long_or_missing_is_refused() {
        let mut headers = HeaderMap::new();
        assert_eq!(name(&headers), Ok(None));
        for (length, is_taken) in [(0, false), (1, true), (64, true), (65, false)] {
            let value = HeaderValue::from_str(&"k".repeat(length)).unwrap();
            headers.insert(HEADER, value);
            assert_eq!(name(&headers).is_ok(), is_taken, "{length}");
        }
        headers.insert(HEADER, HeaderValue::from_static("a"));
        headers.append(HEADER, HeaderValue::from_static("b"));
        assert_eq!(name(&headers), Err(KeyError::Several));
    }
}
