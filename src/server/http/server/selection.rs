//! Determines which database a request names: by the path prefix `/d/NAME/`, the header
//! `x-namespace`, or a host name under `--database-domain`.

use http::{HeaderName, Method, Request, Uri};

use crate::auth::origin::OriginPolicy;
use crate::server::routes::ROOT_ALIAS;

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

/// Removes `/d/NAME` from the path of a request, and returns the name. Also moves `POST /` to
/// [`ROOT_ALIAS`].
pub(crate) fn take_prefix<B>(request: &mut Request<B>) -> Option<String> {
    let is_post = request.method() == Method::POST;
    let (name, path) = match request.uri().path().strip_prefix("/d/") {
        Some(rest) => {
            let (name, path) = rest.split_once('/').or(is_post.then_some((rest, "")))?;
            (Some(name.to_owned()), path)
        }
        None if is_post && request.uri().path() == "/" => (None, ""),
        None => return None,
    };
    // Some clients need a slash at the end of the URL, and others add a second one.
    let path = match path.trim_start_matches('/') {
        "" if is_post => &ROOT_ALIAS[1..],
        path => path,
    };
    let query = request.uri().query().map(|query| format!("?{query}"));
    let target = format!("/{path}{}", query.unwrap_or_default());
    let mut parts = request.uri().clone().into_parts();
    parts.path_and_query = Some(target.parse().ok()?);
    *request.uri_mut() = Uri::from_parts(parts).ok()?;
    name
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
