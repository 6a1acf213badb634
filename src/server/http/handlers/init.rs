//! `POST /init`: starts a cluster of nodes that wait for it. Works on any of them.
//!
//! | Case | Status | Body |
//! |---|---|---|
//! | the cluster exists now, or a dry run has passed | 200 | an [`InitResponse`] |
//! | invalid body, unusable source, or an archive that must be empty and is not | 400 | the cause |
//! | a founding node does not respond | 503 | the cause |
//!
//! [`InitResponse`]: wallaby_api::init::InitResponse

use http::{Request, Response, StatusCode};

use wallaby_api::init::InitRequest;
use wallaby_runtime::auth::Credentials;

use crate::server::body::{self, Body};
use crate::server::respond;
use crate::server::state::Server;

pub(crate) async fn handle(
    server: &Server,
    request: Request<Body>,
    caller: Option<Credentials>,
) -> Response<Body> {
    let (body, _lease) = match body::read(server, request, BODY_BYTES_MAX).await {
        Ok(read) => read,
        Err(error) => return respond::text(error.status(), &error.to_string()),
    };
    let request = match serde_json::from_slice::<InitRequest>(&body) {
        Ok(request) if request.nodes.len() <= NODES_MAX => request,
        Ok(_) => return respond::text(StatusCode::BAD_REQUEST, "too many founding nodes"),
        Err(error) => {
            let message = format!("invalid request body: {error}; send {{}} for an empty cluster");
            return respond::text(StatusCode::BAD_REQUEST, &message);
        }
    };
    match server.database.admin().init(request, caller).await {
        Ok(response) => respond::json(StatusCode::OK, serde_json::json!(response).to_string()),
        Err(error) => respond::plain_error(&error),
    }
}

/// The body can have a key file with many earlier keys.
const BODY_BYTES_MAX: usize = 32 << 10;
/// As for `--bootstrap-expect`.
const NODES_MAX: usize = 99;
