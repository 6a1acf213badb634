//! `POST /snapshot` and `POST /reap`: maintenance of the files of the node that receives them.
//!
//! A node stores no snapshot files. The database file as of its last checkpoint serves as the
//! snapshot. `/snapshot` therefore runs a checkpoint and purges the log before it, except for
//! `trailing_logs` entries. `/reap` runs a checkpoint without purging the log.
//!
//! | Field of `/reap` | Meaning |
//! |---|---|
//! | `snapshots_reaped` | snapshot files removed; always 0 |
//! | `wals_checkpointed` | 1 if pages were moved from the WAL to the main file, otherwise 0 |

use http::{Response, StatusCode};

use crate::server::body::Body;
use crate::server::parameters::Parameters;
use crate::server::respond;
use crate::server::state::Server;

/// Handles `/snapshot`. Responds with 200, or with 204 if there was nothing to do.
pub(crate) async fn snapshot(server: &Server, parameters: &Parameters) -> Response<Body> {
    let trailing = parameters.text("trailing_logs");
    let trailing = trailing.and_then(|text| text.parse().ok()).unwrap_or(0);
    match server.database.admin().snapshot(trailing).await {
        Ok(true) => respond::empty(StatusCode::OK),
        Ok(false) => respond::empty(StatusCode::NO_CONTENT),
        Err(error) => respond::text(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
    }
}

/// Handles `/reap`.
pub(crate) async fn reap(server: &Server) -> Response<Body> {
    match server.database.admin().checkpoint().await {
        Ok(checkpointed) => {
            let wals = u8::from(checkpointed.has_moved_wal);
            let body = format!("{{\"snapshots_reaped\":0,\"wals_checkpointed\":{wals}}}\n");
            respond::json(StatusCode::OK, body.into_bytes())
        }
        Err(error) => respond::text(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
    }
}
