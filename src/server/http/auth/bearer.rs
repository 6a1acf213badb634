//! Parses the Bearer tokens (RFC 6750).
//!
//! Every route accepts the token of a database. libSQL's clients cannot send a username, so their
//! routes also accept `USERNAME:PASSWORD`, either as it is or in base64. Base64 has no colon, so
//! the two forms cannot be confused.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use http::HeaderMap;
use http::header::AUTHORIZATION;

use wallaby_runtime::auth::Credentials;

use crate::auth::basic;

/// Returns the credentials of a Bearer token or of Basic authentication, or `None` if the header is
/// missing or malformed. `accepts_password` allows a Bearer token to be a username and password.
pub(crate) fn credentials(headers: &HeaderMap, accepts_password: bool) -> Option<Credentials> {
    let text = str::from_utf8(headers.get(AUTHORIZATION)?.as_bytes()).ok()?;
    let (scheme, token) = text.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("bearer") {
        return basic::credentials(headers);
    }
    if wallaby_host::is_token(token) {
        return Some(Credentials {
            username: String::new(),
            password: token.to_owned(),
        });
    }
    if !accepts_password {
        return None;
    }
    if token.contains(':') {
        return basic::split(token);
    }
    let token = token.trim_end_matches('=');
    let decoded = STANDARD_NO_PAD.decode(token);
    let decoded = decoded.or_else(|_| URL_SAFE_NO_PAD.decode(token)).ok()?;
    basic::split(str::from_utf8(&decoded).ok()?)
}
