//! `/db/execute?queue`: answered when the write is queued or, with `wait`, when it has been sent.
//!
//! | Case | Status | Body |
//! |---|---|---|
//! | queued, or sent | 200 | `{"results":[],"sequence_number":1795331158022035915}` |
//! | no leader, and not `noleader` | 503 | `leader not found` |
//! | no room within `timeout` | 503 | `queue is full...` |
//! | `wait`, and not sent within `timeout` | 408 | `queue wait timeout`; the write stays queued |
//! | `wait`, and given up | as without `queue` | as without `queue` |
//! | `wait`, and refused as a whole | 500 | why |
//! | `wait`, and a statement failed | 200 | as when sent, with a top-level `error` |
//!
//! `[]` with `wait` queues nothing and waits for everything before it. Its response has a
//! top-level `error` if requests were dropped unreported since the previous such flush.

use std::time::Instant;

use http::{Response, StatusCode};
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::time::timeout;

use node::{Credentials, Refusal, Request, WriteKey};

use crate::encoding::duration;
use crate::encoding::json;
use crate::encoding::response::Envelope;
use crate::handlers::queue::QueueStatus;
use crate::server::body::Body;
use crate::server::parameters::Parameters;
use crate::server::refusal;
use crate::server::state::Server;

/// The queue in `/status`: rqlite's keys, and ours for what is waiting and what went wrong.
pub(crate) fn report(status: &QueueStatus) -> Value {
    json!({
        "_default": {
            "batch_size": status.options.batch_size,
            "max_size": status.options.capacity,
            "requests_lost": status.requests_lost,
            "sequence_number": status.sequence_number,
            "statements_failed": status.statements_failed,
            "timeout": duration::format(status.options.batch_time_max),
            "transaction": status.options.transaction,
            "waiting": status.waiting,
        }
    })
}

pub(crate) async fn answer(
    server: &Server,
    parameters: &Parameters,
    (mut request, key): (Request, Option<WriteKey>),
    caller: Option<Credentials>,
    mut envelope: Envelope,
) -> Response<Body> {
    let started = Instant::now();
    if !parameters.flag("noleader") && server.node.leader().is_none() {
        return refusal::refused(&Refusal::LeaderNotFound, &envelope);
    }
    if let Err(refusal) = server.node.check_restored() {
        return refusal::refused(&refusal, &envelope);
    }
    if let Some(key) = key
        && let Err(refusal) = server.node.check_key(&request, key)
        && !matches!(refusal, Refusal::AnswerLost(_))
    {
        return refusal::refused(&refusal, &envelope);
    }
    let (done, fate) = if parameters.flag("wait") {
        let (done, fate) = oneshot::channel();
        (Some(done), Some(fate))
    } else {
        (None, None)
    };
    let patience = parameters.timeout;
    // Nobody waits for it, so nobody's going away would end it.
    request.statement_time_max.get_or_insert(patience);
    let pushed = server
        .queue
        .push((request, key), caller, done, patience)
        .await;
    let sequence_number = match pushed {
        Ok(sequence_number) => sequence_number,
        Err(full) => return refusal::text(StatusCode::SERVICE_UNAVAILABLE, &full.to_string()),
    };
    let mut error = None;
    if let Some(fate) = fate {
        match timeout(patience.saturating_sub(started.elapsed()), fate).await {
            Ok(Ok(Ok(failure))) => error = failure,
            Ok(Ok(Err(refusal))) => return refusal::refused(&refusal, &envelope),
            Ok(Err(_)) => {
                let why = "the node is shutting down".to_owned();
                return refusal::refused(&Refusal::Unknown(why), &envelope);
            }
            Err(_) => return refusal::text(StatusCode::REQUEST_TIMEOUT, "queue wait timeout"),
        }
    }
    envelope.elapsed += started.elapsed();
    let mut body = b"{\"results\":[]".to_vec();
    if let Some(error) = error {
        body.extend_from_slice(format!(",\"error\":{}", json!(error)).as_bytes());
    }
    if envelope.form.timings {
        body.extend_from_slice(b",\"time\":");
        json::number(&mut body, envelope.elapsed.as_secs_f64());
    }
    body.extend_from_slice(b",\"sequence_number\":");
    json::unsigned(&mut body, sequence_number);
    body.push(b'}');
    if envelope.form.pretty {
        body = json::indent(&body);
    }
    refusal::json(StatusCode::OK, body)
}
