//! Transfers the spilled rows of a forwarded request's result.
//!
//! A reply carries only the rows that are small enough to need no budget. The serving node keeps
//! the others under a ticket. The receiving node fetches them in pieces into a spill file of its
//! own, so neither node holds a large result in memory.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{TryStreamExt as _, stream};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, Semaphore};
use tokio::time::timeout;

use wallaby_pages::{SpillFile, Tenant};
use wallaby_runtime::peers::call::{Blob, CallError, call};
use wallaby_runtime::request;
use wallaby_runtime::tasks::Tasks;
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_sql::{DetachedRows, RowsLayout};
use wallaby_transport::Peer;

request!(ResultRows, Bulk, RowsRequest => Option<Blob>);

/// Names the rows that a node keeps for a peer. It is unique across restarts.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub(crate) struct Ticket(pub(crate) u128);

/// What a node asks of the node that keeps its rows.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) enum RowsRequest {
    /// Return the piece at this offset, unless the rows are no longer kept.
    Piece(Ticket, u64),
    /// Discard the rows.
    Release(Ticket),
}

/// Why the rows of a result did not arrive.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    #[error("cannot fetch the result from the node that ran the request: {0}")]
    Call(#[from] CallError),
    #[error("the node that ran the request no longer has its result")]
    Gone,
    #[error("the transfer of the result to this node has stalled; send the request to the leader")]
    Stalled,
    #[error("result too large: {0}")]
    Storage(#[from] std::io::Error),
    #[error("result too large: its column names do not fit into memory; raise --memory-limit")]
    Memory,
}

/// The large results that this node keeps for its peers, and those that it fetches from them.
pub(crate) struct LargeResults {
    /// The rows, with the time of the peer's last request.
    kept: Mutex<HashMap<Ticket, (Arc<DetachedRows>, Instant)>>,
    /// One permit for each piece in transit to this node. Waiting is fair, so a small result does
    /// not wait for the end of a large one.
    pieces: Arc<Semaphore>,
    tasks: Tasks,
    inserted: Notify,
    tenant: Tenant,
}

impl LargeResults {
    pub(crate) fn new(tasks: &Tasks, pieces: Arc<Semaphore>, tenant: Tenant) -> Self {
        Self {
            tenant,
            kept: Mutex::default(),
            inserted: Notify::new(),
            pieces,
            tasks: tasks.clone(),
        }
    }

    /// Keeps rows until the peer releases them or stops asking for them.
    pub(crate) fn keep(&self, ticket: Ticket, rows: DetachedRows) {
        let entry = (Arc::new(rows), Instant::now());
        self.kept.lock().insert(ticket, entry);
        self.inserted.notify_one();
    }

    /// Waits until rows are kept. Only one task may wait.
    pub(crate) async fn wait_any(&self) {
        if self.kept.lock().is_empty() {
            self.inserted.notified().await;
        }
    }

    /// Discards the rows that no peer has asked for recently.
    pub(crate) fn expire(&self) {
        let mut kept = self.kept.lock();
        kept.retain(|_, (_, asked_at)| asked_at.elapsed() < PIECE_TIMEOUT);
    }

    /// Serves a peer's request.
    pub(crate) async fn serve(&self, request: RowsRequest) -> Option<Blob> {
        let (ticket, offset) = match request {
            RowsRequest::Piece(ticket, offset) => (ticket, offset),
            RowsRequest::Release(ticket) => {
                self.kept.lock().remove(&ticket);
                return None;
            }
        };
        let rows = self.kept.lock().get_mut(&ticket).map(|(rows, asked_at)| {
            *asked_at = Instant::now();
            Arc::clone(rows)
        })?;
        let piece = blocking(move || rows.read(offset, PIECE_BYTES)).await;
        let piece = piece.inspect_err(|error| {
            tracing::error!(%error, "cannot read the spilled rows of a forwarded request");
        });
        piece.ok().map(Blob)
    }

    /// Copies the rows that `peer` keeps under `ticket` to a new spill file.
    pub(crate) async fn fetch(
        &self,
        peer: &Peer,
        ticket: Ticket,
        layout: &RowsLayout,
    ) -> Result<Arc<SpillFile>, FetchError> {
        let _release = ReleaseOnDrop(peer, ticket, &self.tasks);
        let file = Arc::new(SpillFile::of(self.tenant.clone()));
        let bytes = layout.bytes();
        if !file.reserve_memory(layout.overhead_bytes()) {
            return Err(FetchError::Memory);
        }
        let fetch_piece = |offset: u64| {
            let file = Arc::clone(&file);
            let pieces = Arc::clone(&self.pieces);
            let copy = async move {
                let permit = pieces.acquire_owned().await;
                let piece = call(peer, &RowsRequest::Piece(ticket, offset), PIECE_TIMEOUT).await?;
                let Blob(piece) = piece.ok_or(FetchError::Gone)?;
                if piece.len() as u64 != (bytes - offset).min(PIECE_BYTES as u64) {
                    return Err(FetchError::Gone);
                }
                // The write continues if this future is dropped, so it owns the permit.
                let write = move || file.write_at(&piece, offset).map(|()| drop(permit));
                Ok(blocking(write).await?)
            };
            async {
                timeout(PIECE_TIMEOUT, copy)
                    .await
                    .map_err(|_| FetchError::Stalled)?
            }
        };
        let offsets = stream::iter((0..bytes).step_by(PIECE_BYTES).map(Ok));
        offsets.try_for_each_concurrent(WINDOW, fetch_piece).await?;
        Ok(file)
    }
}

/// Tells the peer that it can discard the rows, also if the client has disconnected.
struct ReleaseOnDrop<'a>(&'a Peer, Ticket, &'a Tasks);

impl Drop for ReleaseOnDrop<'_> {
    fn drop(&mut self) {
        let peer = self.0.clone();
        let release = RowsRequest::Release(self.1);
        // Whenever this fails, the rows expire.
        let release = async move { drop(call(&peer, &release, PIECE_TIMEOUT).await) };
        self.2.spawn("release rows", release);
    }
}

const PIECE_BYTES: usize = wallaby_runtime::memory::RESULT_PIECE_BYTES;
/// The pieces of one result that are in transit at a time.
const WINDOW: usize = 16;
const PIECE_TIMEOUT: Duration = Duration::from_secs(30);
