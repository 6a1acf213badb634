//! Sends statement results to the client.
//!
//! Large results are rendered as the client reads them, and are charged to the response budget
//! until fully sent. A client that requests a large result and does not read it is evicted when
//! other clients need the memory.

use std::convert::Infallible;

use bytes::Bytes;
use futures_util::stream;
use http::{Response, StatusCode};

use node::{PackedRows, Reply, RequestKind};

use crate::encoding::response::{self, Chunks, Envelope};
use crate::server::body::{Body, streamed};
use crate::server::budget::Lease;
use crate::server::respond;
use crate::server::state::Server;

/// Results with a higher weight are rendered in chunks, because they would stall the other requests
/// on this runtime worker for milliseconds.
pub(crate) const INLINE_BYTES_MAX: usize = 512 << 10;

/// The JSON of a small result can be large too: `associative` repeats the column names in each row.
const INLINE_JSON_BYTES_MAX: usize = 4 * INLINE_BYTES_MAX;

/// Builds the response to a completed request. `body_lease` identifies the client to charge.
pub(crate) async fn response(
    server: &Server,
    body_lease: &Lease,
    reply: Reply,
    envelope: Envelope,
) -> Response<Body> {
    if reply.rows().map(PackedRows::weight).sum::<usize>() <= INLINE_BYTES_MAX
        && let Ok(body) = response::render_within(&reply, &envelope, INLINE_JSON_BYTES_MAX)
    {
        return respond::json(StatusCode::OK, body);
    }
    let bytes: usize = reply.rows().map(PackedRows::bytes).sum();
    let mut lease = server.responses.lease_for_same_holder(body_lease);
    let acquired = lease
        .acquire_with_retry(bytes.min(server.options.response_bytes_max))
        .await;
    // A write has already been applied, so its response is sent even without budget.
    if acquired.is_err() && envelope.kind == RequestKind::Query {
        return respond::text(StatusCode::SERVICE_UNAVAILABLE, BUDGET_EXHAUSTED);
    }
    let unsent = (Chunks::new(reply, envelope), lease);
    let chunks = stream::unfold(unsent, |(mut chunks, lease)| async move {
        // A client that reads as fast as rows are rendered must not monopolize this worker.
        tokio::task::consume_budget().await;
        let chunk = Bytes::from(chunks.next()?);
        Some((Ok::<_, Infallible>(chunk), (chunks, lease)))
    });
    respond::json_stream(streamed(chunks))
}

pub(crate) const BUDGET_EXHAUSTED: &str = "too many large responses are waiting for clients to \
    read them; retry later, or select less data";
