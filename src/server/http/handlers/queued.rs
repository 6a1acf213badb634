//! `/db/execute?queue`: responds once the write is queued or, with `wait`, once it has been sent.
//!
//! | Case | Status | Body |
//! |---|---|---|
//! | queued, or sent | 200 | `{"results":[],"sequence_number":1795331158022035915}` |
//! | no leader, and not `noleader` | 503 | `leader not found` |
//! | no capacity within `timeout` | 503 | `queue is full...` |
//! | `wait`, and not sent within `timeout` | 408 | `queue wait timeout`; the write stays queued |
//! | `wait`, and the write was dropped | as without `queue` | as without `queue` |
//! | `wait`, and the whole request was rejected | 500 | the reason |
//! | `wait`, and a statement failed | 200 | as when sent, with a top-level `error` |
//!
//! `[]` with `wait` queues nothing and waits for everything before it. Its response has a
//! top-level `error` if requests were dropped unreported since the previous such flush.

use std::time::Instant;

use http::{Response, StatusCode};
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::time::timeout;

use wallaby_runtime::auth::client::Client;
use wallaby_runtime::requests::RequestError;
use wallaby_runtime::requests::idempotency_key::IdempotencyKey;
use wallaby_sql::RqliteProgram;

use crate::encoding::response::Envelope;
use crate::encoding::{duration, json};
use crate::handlers::queue::QueueStatus;
use crate::server::body::Body;
use crate::server::parameters::Parameters;
use crate::server::respond;
use crate::server::state::Server;

/// The queue's section of `/status`: rqlite's keys, plus counts of pending and failed requests.
pub(crate) fn report(status: &QueueStatus) -> Value {
    json!({
        "_default": {
            "batch_size": status.options.batch_size,
            "max_size": status.options.capacity,
            "requests_lost": status.requests_lost,
            "sequence_number": status.sequence_number,
            "statements_failed": status.statements_failed,
            "timeout": duration::format(status.options.batch_timeout),
            "transaction": status.options.transaction,
            "waiting": status.waiting,
        }
    })
}

pub(crate) async fn handle(
    server: &Server,
    parameters: &Parameters,
    (mut request, key): (RqliteProgram, Option<IdempotencyKey>),
    client: Client,
    mut envelope: Envelope,
) -> Response<Body> {
    let started = Instant::now();
    if !parameters.flag("noleader") && !server.database.monitor().has_leader_soon().await {
        return respond::error(&RequestError::LeaderNotFound, &envelope);
    }
    if let Err(error) = check(&server.database, &request, key) {
        return respond::error(&error, &envelope);
    }
    let (done, outcome) = if parameters.flag("wait") {
        let (done, outcome) = oneshot::channel();
        (Some(done), Some(outcome))
    } else {
        (None, None)
    };
    let queue_timeout = parameters.timeout;
    // A client disconnect cannot cancel a queued write, so its statements need a timeout.
    request.statement_timeout.get_or_insert(queue_timeout);
    let guard = match server.guard_queued_write() {
        Ok(guard) => guard,
        Err(moving) => return respond::text(StatusCode::SERVICE_UNAVAILABLE, &moving.to_string()),
    };
    let pushed = server
        .queue()
        .push((request, key), (client, guard), done, queue_timeout)
        .await;
    let sequence_number = match pushed {
        Ok(sequence_number) => sequence_number,
        Err(full) => return respond::text(StatusCode::SERVICE_UNAVAILABLE, &full.to_string()),
    };
    let mut error = None;
    if let Some(outcome) = outcome {
        match timeout(queue_timeout.saturating_sub(started.elapsed()), outcome).await {
            Ok(Ok(Ok(failure))) => error = failure,
            Ok(Ok(Err(error))) => return respond::error(&error, &envelope),
            Ok(Err(_)) => {
                let reason = "the node is shutting down".to_owned();
                return respond::error(&RequestError::Unknown(reason), &envelope);
            }
            Err(_) => {
                server.history.record_error();
                return respond::text(StatusCode::REQUEST_TIMEOUT, "queue wait timeout");
            }
        }
    }
    envelope.elapsed += started.elapsed();
    let mut body = b"{\"results\":[]".to_vec();
    if let Some(error) = error {
        server.history.record_error();
        body.extend_from_slice(format!(",\"error\":{}", json!(error)).as_bytes());
    }
    if envelope.format.timings {
        body.extend_from_slice(b",\"time\":");
        json::number(&mut body, envelope.elapsed.as_secs_f64());
    }
    body.extend_from_slice(b",\"sequence_number\":");
    json::unsigned(&mut body, sequence_number);
    body.push(b'}');
    if envelope.format.pretty {
        body = json::indent(&body);
    }
    respond::json(StatusCode::OK, body)
}

/// Rejects a write that is already known to fail, because its client may never learn the outcome.
fn check(
    database: &wallaby_replica::Database,
    request: &RqliteProgram,
    key: Option<IdempotencyKey>,
) -> Result<(), RequestError> {
    database.restoring().check_restored()?;
    if database.tenant().blocks_writes() && !request.statements.is_empty() {
        return Err(RequestError::InvalidInput(
            wallaby_sql::WRITES_BLOCKED.to_owned(),
        ));
    }
    match key.map(|key| database.check_key(request, key)) {
        None | Some(Ok(()) | Err(RequestError::ReplyNotCached(_))) => Ok(()),
        Some(Err(error)) => Err(error),
    }
}
