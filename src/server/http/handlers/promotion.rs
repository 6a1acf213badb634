//! `POST /promote` with `{"id":"node4"}`: promotes a non-voter to a voter. Works on any node.
//!
//! | Case | Status | Body |
//! |---|---|---|
//! | the member is now a voter | 200 | none |
//! | invalid body | 400 | the expected format |
//! | the member is unknown | 400 | the cause |
//! | the member is too far behind | 500 | the cause and the remedy |
//! | there is no leader | 503 | `leader not found` |

use http::{Request, Response, StatusCode};

use wallaby_runtime::auth::Credentials;

use crate::handlers::leader::BODY_BYTES_MAX;
use crate::handlers::removal;
use crate::server::body::{self, Body};
use crate::server::parameters::Parameters;
use crate::server::state::Server;
use crate::server::{audit, respond};

pub(crate) async fn handle(
    server: &Server,
    parameters: &Parameters,
    request: Request<Body>,
    caller: Option<Credentials>,
) -> Response<Body> {
    let (body, _lease) = match body::read(server, request, BODY_BYTES_MAX).await {
        Ok(read) => read,
        Err(error) => return respond::text(error.status(), &error.to_string()),
    };
    let Some((name, _)) = removal::target(&body) else {
        let message = "the request body must name the member to promote: {\"id\":\"node4\"}";
        return respond::text(StatusCode::BAD_REQUEST, message);
    };
    let promoted = server
        .database
        .admin()
        .promote_member(name.clone(), parameters.timeout, caller);
    let response = match promoted.await {
        Ok(()) => respond::empty(StatusCode::OK),
        Err(error) => respond::plain_error(&error),
    };
    audit::with_member(response, Some(name))
}
