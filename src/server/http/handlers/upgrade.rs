//! `POST /finalize`: raises the cluster version after an upgrade. Works on any node.

use http::{Response, StatusCode};

use wallaby_runtime::auth::Credentials;

use crate::server::body::Body;
use crate::server::parameters::Parameters;
use crate::server::respond;
use crate::server::state::Server;

pub(crate) async fn finalize(
    server: &Server,
    parameters: &Parameters,
    caller: Option<Credentials>,
) -> Response<Body> {
    let admin = server.database.admin();
    match admin.finalize_upgrade(parameters.timeout, caller).await {
        Ok(()) => respond::json(StatusCode::OK, r#"{"finalized":true}"#),
        Err(error) => respond::plain_error(&error),
    }
}
