//! Parses `--host` addresses and percent-encodes query parameters.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use ureq::http::Uri;

use crate::error::UsageError;

/// The path of the platform API.
pub(crate) const DATABASES: &str = "/v1/organizations/default/databases";

/// Returns the base URL of a node, without a trailing slash, and any `user:password` in `host`.
///
/// # Errors
/// `host` is neither `HOST[:PORT]` nor an HTTP or HTTPS URL.
pub(crate) fn parse_host(host: &str) -> Result<(String, Option<String>), UsageError> {
    let host = host.trim();
    let (scheme, rest) = host.split_once("://").unwrap_or(("http", host));
    let rest = rest.trim_end_matches('/');
    let (user, address) = match rest.rsplit_once('@') {
        Some((user, address)) => (Some(user.to_owned()), address),
        None => (None, rest),
    };
    let is_address = format!("{scheme}://{address}").parse::<Uri>().is_ok();
    if !is_address || !["http", "https"].contains(&scheme) {
        return Err(UsageError::InvalidHost(address.to_owned()));
    }
    let (address, database) = address.split_at(split_database(address).0.len());
    let is_without_port = address.ends_with(']') || !address.contains(':');
    let needs_default_port = is_without_port && scheme == "http" && !address.contains('/');
    let port = if needs_default_port { ":4001" } else { "" };
    Ok((format!("{scheme}://{address}{port}{database}"), user))
}

/// Splits a final `/d/NAME` off a URL.
pub(crate) fn split_database(url: &str) -> (&str, Option<&str>) {
    match url.rsplit_once("/d/") {
        Some((node, name)) if !node.ends_with('/') && !name.contains('/') => (node, Some(name)),
        _ => (url, None),
    }
}

/// Checks that a name cannot change the meaning of a URL path. The node checks the rest.
pub(crate) fn database_segment(name: &str) -> Result<&str, UsageError> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    if name.is_empty() || !name.bytes().all(is_plain) {
        return Err(UsageError::InvalidDatabase(name.to_owned()));
    }
    Ok(name)
}

/// Encodes `text` as the value of a query parameter.
pub(crate) fn percent_encode(text: &str) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'_')
        .remove(b'.')
        .remove(b',');
    utf8_percent_encode(text, RESERVED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_every_host_form() {
        for (host, url, user) in [
            ("localhost", "http://localhost:4001", None),
            ("db1:4011", "http://db1:4011", None),
            ("db1/d/acme/", "http://db1:4001/d/acme", None),
            ("[::1]", "http://[::1]:4001", None),
            ("[::1]:80", "http://[::1]:80", None),
            ("https://db.example/", "https://db.example", None),
            (
                "http://ann:se@cret@db1:1",
                "http://db1:1",
                Some("ann:se@cret"),
            ),
            ("https://proxy/sub/path", "https://proxy/sub/path", None),
        ] {
            let found = parse_host(host).unwrap();
            assert_eq!(found, (url.to_owned(), user.map(str::to_owned)), "{host}");
        }
        for host in ["", "ftp://x", "http://", "db 1"] {
            assert!(parse_host(host).is_err(), "{host}");
        }
    }

    #[test]
    fn encodes_reserved_characters() {
        assert_eq!(percent_encode("a,b&c d\u{e4}"), "a,b%26c%20d%C3%A4");
    }
}
