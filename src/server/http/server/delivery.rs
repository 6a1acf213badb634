//! Sends results to the client under the response budget.
//!
//! A response is charged for the memory that it holds until the connection has written its last
//! byte. If the budget is exhausted, the response waits, and the connections of clients that hold
//! more or do not read are closed. A body that fails or is cut off ends without its last chunk, so
//! it never looks complete.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream;
use http::{Response, StatusCode};
use tokio::sync::Mutex;

use wallaby_runtime::tasks::blocking::blocking;

use crate::encoding::output::Output;
use crate::server::body::{Body, streamed};
use crate::server::budget::{Exhausted, Lease, leased};
use crate::server::respond;
use crate::server::state::Server;

/// A body up to this size is not charged; the connection itself uses more memory.
const FREE_BYTES: usize = 8 << 10;
/// The chunks of a streamed body that are being encoded or wait in the connection's buffer.
pub(crate) const CHUNKS_BYTES: usize = 256 << 10;
/// The granularity of leases, which makes the leases of ordinary large results equal.
pub(crate) const UNIT_BYTES: usize = 128 << 10;
/// More results than this would stall the other requests on a runtime worker for milliseconds.
const INLINE_RESULTS_MAX: usize = 512;

/// A source of further output, which is read only when the earlier output has been sent.
pub(crate) trait Pages: Send + 'static {
    /// The memory that the source holds.
    fn memory_bytes(&self) -> usize;

    /// Returns the next page, or `None` at the end.
    fn next(&mut self) -> impl Future<Output = Option<Output>> + Send;
}

/// The source of a response that has only one page.
pub(crate) struct NoPages;

impl Pages for NoPages {
    fn memory_bytes(&self) -> usize {
        0
    }

    async fn next(&mut self) -> Option<Output> {
        None
    }
}

/// Runs `render` for this many results, on a blocking thread if there are many.
pub(crate) async fn render<T: Send + 'static>(
    results: usize,
    render: impl FnOnce() -> T + Send + 'static,
) -> T {
    if results <= INLINE_RESULTS_MAX {
        render()
    } else {
        blocking(render).await
    }
}

/// Builds a response with status 200. `body_lease` identifies the client to charge.
pub(crate) fn response(
    server: &Server,
    body_lease: &Lease,
    mut output: Output,
    pages: Option<impl Pages>,
) -> Response<Body> {
    let new_lease = || server.responses.lease_for_same_holder(body_lease);
    let mut encoded = None;
    if output.is_encoded()
        && pages.is_none()
        && let Some(Ok(bytes)) = output.next()
    {
        if bytes.len() <= FREE_BYTES {
            return respond::json(StatusCode::OK, bytes);
        }
        let mut lease = new_lease();
        if lease.acquire(bytes.capacity()).is_ok() {
            return respond::json(StatusCode::OK, leased(bytes, lease));
        }
        encoded = Some(bytes);
    }
    let sender = Sender {
        encoded,
        output,
        pages,
        is_charged: false,
        lease: Arc::new(Mutex::new(new_lease())),
    };
    let chunks = stream::try_unfold(sender, Sender::next_chunk);
    respond::json_stream(streamed(chunks))
}

/// The unsent part of a streamed response.
struct Sender<P> {
    /// An encoded body that found the budget exhausted.
    encoded: Option<Vec<u8>>,
    output: Output,
    pages: Option<P>,
    /// Whether the lease covers `output`.
    is_charged: bool,
    lease: Arc<Mutex<Lease>>,
}

impl<P: Pages> Sender<P> {
    async fn next_chunk(mut self) -> io::Result<Option<(Bytes, Self)>> {
        // A client that reads as fast as rows are encoded must not monopolize this worker.
        tokio::task::consume_budget().await;
        loop {
            if !self.is_charged {
                let evicted = |_: Exhausted| io::Error::other(respond::EVICTED);
                self.charge().await.map_err(evicted)?;
            }
            let chunk;
            (chunk, self.output) = match (self.encoded.take(), self.output) {
                (Some(bytes), output) => (Some(Ok(bytes)), output),
                (None, mut output) if !output.needs_disk() => (output.next(), output),
                (None, mut output) => blocking(move || (output.next(), output)).await,
            };
            if let Some(chunk) = chunk {
                let chunk = chunk.inspect_err(|error| {
                    tracing::error!(%error, "cannot read spilled rows; closing the connection");
                });
                return Ok(Some((leased(chunk?, Arc::clone(&self.lease)), self)));
            }
            let Some(pages) = &mut self.pages else {
                return Ok(None);
            };
            let Some(page) = pages.next().await else {
                return Ok(None);
            };
            self.output = page;
            self.is_charged = false;
        }
    }

    async fn charge(&mut self) -> Result<(), Exhausted> {
        let streamed_bytes =
            self.output.memory_bytes() + self.pages.as_ref().map_or(0, P::memory_bytes);
        let bytes = match &self.encoded {
            Some(bytes) => bytes.capacity(),
            None => (streamed_bytes + CHUNKS_BYTES).next_multiple_of(UNIT_BYTES),
        };
        self.lease.lock().await.wait_to_cover(bytes).await?;
        self.is_charged = true;
        Ok(())
    }
}
