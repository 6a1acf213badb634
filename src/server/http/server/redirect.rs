//! The `redirect` parameter: redirects the client to the leader instead of forwarding the request.

use http::header::LOCATION;
use http::{HeaderValue, Response, StatusCode, Uri};

use crate::server::body::Body;
use crate::server::respond;
use crate::server::state::Server;

/// Returns a redirect to the same path and query on the leader, or 503 if there is no leader.
/// Returns `None` if this node is the leader and should serve the request itself.
pub(crate) fn to_leader(server: &Server, uri: &Uri) -> Option<Response<Body>> {
    let leader = match server.database.monitor().leader_elsewhere() {
        Ok(leader) => leader?,
        Err(error) => {
            let text = error.to_string();
            return Some(respond::text(StatusCode::SERVICE_UNAVAILABLE, &text));
        }
    };
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let base = server.database_url(&leader.http_addr);
    let url = format!("{}{path}", base.trim_end_matches('/'));
    // Unlikely to fail: addresses are validated when configured, and a URI is ASCII.
    let Ok(location) = HeaderValue::from_str(&url) else {
        return Some(respond::text(
            StatusCode::INTERNAL_SERVER_ERROR,
            "cannot redirect: the leader's HTTP address is not a valid Location header",
        ));
    };
    // rqlite declares JSON here but sends no body.
    let mut response = respond::json(StatusCode::MOVED_PERMANENTLY, Vec::new());
    response.headers_mut().insert(LOCATION, location);
    Some(response)
}
