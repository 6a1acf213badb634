//! The response to a client that may not use the Hrana endpoints.

use http::{Response, StatusCode};

use wallaby_runtime::auth::Permission;
use wallaby_runtime::auth::client::Client;

use crate::auth::error::AuthError;
use crate::hrana::error;
use crate::server::body::Body;

const UNAUTHENTICATED: &str = "authentication required: the username and password are missing or \
    incorrect; set the client's auth token to USERNAME:PASSWORD";
const UNPERMITTED: &str = "permission denied: the user lacks both the `query` and the `execute` \
    permission";

/// Rejects a client that has neither `query` nor `execute`.
pub(crate) fn unauthorized(client: &Client) -> Response<Body> {
    let message = match client.user() {
        _ if client.is_limited() => &AuthError::explain(client, &[Permission::Query]).to_string(),
        Some(_) => UNPERMITTED,
        None => UNAUTHENTICATED,
    };
    error::rejection(StatusCode::UNAUTHORIZED, message)
}
