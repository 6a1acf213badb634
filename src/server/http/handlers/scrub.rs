//! `POST /scrub` verifies and repairs all replicas of one database, and tells how to continue with
//! the next.

use http::{Response, StatusCode};
use serde_json::json;

use wallaby_host::ScrubTarget;

use crate::server::body::Body;
use crate::server::parameters::Parameters;
use crate::server::routes::Route;
use crate::server::state::Server;
use crate::server::{failure, respond};

pub(crate) async fn handle(
    server: &Server,
    route: &Route,
    parameters: &Parameters,
) -> Response<Body> {
    let target = match (parameters.text("database"), parameters.text("after")) {
        (None, last) => ScrubTarget::After(last),
        (Some(name), None) => ScrubTarget::Named(name),
        (Some(_), Some(_)) => {
            let message = "use only one of `database` and `after`";
            return failure::response(route, StatusCode::BAD_REQUEST, message);
        }
    };
    match server.host.databases().scrub(target).await {
        Ok(report) => respond::json(StatusCode::OK, json!(report).to_string()),
        Err(error) => failure::of_database(route, &error),
    }
}
