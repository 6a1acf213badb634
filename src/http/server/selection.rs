//! Determines which database a request names: by the path prefix `/d/NAME/`, the header
//! `x-namespace`, or a host name under `-database-domain`.

use http::{HeaderName, Request, Uri};

use crate::auth::origin::OriginPolicy;

/// The name by which a request selects the default database.
pub(crate) const DEFAULT: &str = "default";
const NAMESPACE: HeaderName = HeaderName::from_static("x-namespace");

/// A request names two databases. Preferring one could send a write to the wrong tenant.
#[derive(Debug, thiserror::Error)]
#[error(
    "the request names both the database {0:?} and {1:?}; use only one of /d/NAME/, x-namespace \
     and the host name"
)]
pub(crate) struct Contradiction(String, String);

/// Removes `/d/NAME` from the path of a request, and returns the name.
pub(crate) fn take_prefix<B>(request: &mut Request<B>) -> Option<String> {
    let (name, path) = request.uri().path().strip_prefix("/d/")?.split_once('/')?;
    // Some clients need a slash at the end of the URL, and others add a second one.
    let name = name.to_owned();
    let path = path.trim_start_matches('/');
    let query = request.uri().query().map(|query| format!("?{query}"));
    let target = format!("/{path}{}", query.unwrap_or_default());
    let mut parts = request.uri().clone().into_parts();
    parts.path_and_query = Some(target.parse().ok()?);
    *request.uri_mut() = Uri::from_parts(parts).ok()?;
    Some(name)
}

/// Returns the name that a request gives, which need not be valid. `prefix` is that of its path.
pub(crate) fn name<B>(
    request: &Request<B>,
    prefix: Option<String>,
    origins: &OriginPolicy,
) -> Result<Option<String>, Contradiction> {
    let headers = request.headers().get_all(NAMESPACE).iter();
    let headers = headers.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
    let host = origins.database(request);
    let mut names = prefix.into_iter().chain(headers).chain(host);
    let Some(first) = names.next() else {
        return Ok(None);
    };
    match names.find(|name| *name != first) {
        Some(other) => Err(Contradiction(first, other)),
        None => Ok(Some(first)),
    }
}
