//! Sends statement results to the client.
//!
//! Large results are rendered as the client reads them, and are charged to the response budget
//! until fully sent. A client that requests a large result and does not read it is evicted when
//! other clients need the memory.

use std::convert::Infallible;
use std::iter;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream;
use http::{Response, StatusCode};

use node::blocking;
use node::{Reply, RequestKind, StatementResult, Value};

use crate::encoding::response::{self, CHUNK_BYTES, Chunks, Envelope};
use crate::server::body::{Body, streamed};
use crate::server::budget::Lease;
use crate::server::respond;
use crate::server::state::Server;

/// Larger results are rendered in chunks or on a blocking thread, because they would stall the
/// other requests on this runtime worker for milliseconds.
pub(crate) const INLINE_BYTES_MAX: usize = 512 << 10;

/// Builds the response to a completed request. `body_lease` identifies the client to charge.
pub(crate) async fn response(
    server: &Server,
    body_lease: &Lease,
    reply: Reply,
    envelope: Envelope,
) -> Response<Body> {
    let bytes_max = server.options.response_bytes_max;
    let estimated_bytes = estimated_bytes(&reply);
    if estimated_bytes <= INLINE_BYTES_MAX {
        return match response::render_within(&reply, &envelope, bytes_max) {
            Ok(body) => respond::json(StatusCode::OK, body),
            Err(error) => respond::text(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
        };
    }
    let mut lease = server.responses.lease_for_same_holder(body_lease);
    let acquired = lease
        .acquire_with_retry(estimated_bytes.min(bytes_max))
        .await;
    // A write has already been applied, so its response is sent even without budget.
    if acquired.is_err() && envelope.kind == RequestKind::Query {
        return respond::text(StatusCode::SERVICE_UNAVAILABLE, BUDGET_EXHAUSTED);
    }
    if !envelope.format.pretty {
        let chunks = Chunks::new(reply, envelope).map(Bytes::from);
        return respond::json_stream(with_lease(chunks, lease));
    }
    match blocking(move || response::render_within(&reply, &envelope, bytes_max)).await {
        Ok(body) => {
            let mut rest = Bytes::from(body);
            let chunks = iter::from_fn(move || {
                let chunk = rest.split_to(rest.len().min(CHUNK_BYTES));
                (!chunk.is_empty()).then_some(chunk)
            });
            respond::json_stream(with_lease(chunks, lease))
        }
        Err(error) => respond::text(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
    }
}

/// Creates a body that keeps `lease` until the last chunk is sent.
fn with_lease(chunks: impl Iterator<Item = Bytes> + Send + 'static, lease: Lease) -> Body {
    let chunks = chunks.zip(iter::repeat(Arc::new(lease)));
    streamed(stream::iter(
        chunks.map(|(chunk, _)| Ok::<_, Infallible>(chunk)),
    ))
}

/// Estimates the memory that the results occupy.
fn estimated_bytes(reply: &Reply) -> usize {
    let outcomes = reply.outcomes.iter();
    let bytes = outcomes.map(|outcome| match &outcome.result {
        StatementResult::Rows(rows) => row_bytes(&rows.values),
        _ => 0,
    });
    bytes.sum()
}

/// Estimates the memory that rows occupy.
pub(crate) fn row_bytes(rows: &[Vec<Value>]) -> usize {
    let bytes = rows.iter().flatten().map(|value| match value {
        Value::Blob(bytes) | Value::Text(bytes) => size_of::<Value>() + bytes.len(),
        Value::Integer(_) | Value::Null | Value::Real(_) => size_of::<Value>(),
    });
    bytes.sum()
}

pub(crate) const BUDGET_EXHAUSTED: &str = "too many large responses are waiting for clients to \
    read them; retry later, or select less data";
