//! `POST /recover`: plans or performs the recovery of databases without a quorum, on any node.
//!
//! | Case | Status | Body |
//! |---|---|---|
//! | a plan was made, or a database was recovered | 200 | a [`Plan`] |
//! | invalid body, a lost node responds, or the plan is out of date | 400 | the cause |
//! | the database does not exist | 404 | the cause |
//! | a recovery is in progress, or a node is restarting | 503 | the cause |
//!
//! [`Plan`]: wallaby_api::recover::Plan

use http::{Request, Response, StatusCode};

use wallaby_api::recover::RecoverRequest;

use crate::server::body::{self, Body};
use crate::server::routes::Route;
use crate::server::state::Server;
use crate::server::{failure, respond};

pub(crate) async fn handle(
    server: &Server,
    route: &Route,
    request: Request<Body>,
) -> Response<Body> {
    let (body, _lease) = match body::read(server, request, BODY_BYTES_MAX).await {
        Ok(read) => read,
        Err(error) => return respond::text(error.status(), &error.to_string()),
    };
    let request = match serde_json::from_slice::<RecoverRequest>(&body) {
        Ok(request) => request,
        Err(error) => {
            let message = format!("invalid request body: {error}; send {{}} for a plan");
            return respond::text(StatusCode::BAD_REQUEST, &message);
        }
    };
    match server.host.databases().recover(&request).await {
        Ok(plan) => respond::json(StatusCode::OK, serde_json::json!(plan).to_string()),
        Err(error) => failure::of_database(route, &error),
    }
}

const BODY_BYTES_MAX: usize = 32 << 10;
