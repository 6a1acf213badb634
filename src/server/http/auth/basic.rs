//! Parses HTTP Basic authentication (RFC 7617) the way Go's `net/http` does.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::HeaderMap;
use http::header::AUTHORIZATION;

use wallaby_runtime::auth::Credentials;

/// Returns the credentials of a request, or `None` if the header is missing or malformed.
pub(crate) fn credentials(headers: &HeaderMap) -> Option<Credentials> {
    let text = headers.get(AUTHORIZATION)?.to_str().ok()?;
    let (scheme, encoded) = text.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    split(str::from_utf8(&STANDARD.decode(encoded).ok()?).ok()?)
}

/// Splits `USERNAME:PASSWORD` at its first colon.
pub(crate) fn split(text: &str) -> Option<Credentials> {
    let (username, password) = text.split_once(':')?;
    Some(Credentials {
        username: username.to_owned(),
        password: password.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_only_basic_scheme() {
        let read = |text: &str| {
            let headers = HeaderMap::from_iter([(AUTHORIZATION, text.parse().unwrap())]);
            credentials(&headers).map(|found| (found.username, found.password))
        };
        let found =
            |username: &str, password: &str| Some((username.to_owned(), password.to_owned()));
        let encoded = |plain: &str| STANDARD.encode(plain);
        assert_eq!(read(&format!("Basic {}", encoded("a:b"))), found("a", "b"));
        assert_eq!(read(&format!("bAsIc {}", encoded("a:"))), found("a", ""));
        assert_eq!(
            read(&format!("Basic {}", encoded("a:b:c"))),
            found("a", "b:c")
        );
        assert_eq!(read(&format!("Basic {}", encoded("nobody"))), None);
        assert_eq!(read(&format!("Bearer {}", encoded("a:b"))), None);
        assert_eq!(read(&encoded("a:b")), None);
        assert_eq!(read("Basic ???"), None);
        assert_eq!(credentials(&HeaderMap::new()), None);
    }
}
