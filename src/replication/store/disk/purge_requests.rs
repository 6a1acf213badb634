//! Requests to purge the Raft log because disk space is needed. The purge task serves them.

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

/// The requests that the purge task has not taken yet, merged into one.
#[derive(Debug, Default)]
pub struct PurgeRequests {
    pending: Mutex<PurgeRequest>,
    arrived: Notify,
}

/// Dropping a request tells its senders that the purge has ended.
#[derive(Debug, Default)]
pub struct PurgeRequest {
    /// The space that a transaction needs, or 0.
    pub needed_bytes: u64,
    done: watch::Sender<()>,
}

impl PurgeRequests {
    /// Requests a purge. The returned channel closes when the purge has ended, whether or not it
    /// has freed `needed_bytes`.
    pub fn request(&self, needed_bytes: u64) -> watch::Receiver<()> {
        let mut pending = self.pending.lock();
        pending.needed_bytes = pending.needed_bytes.max(needed_bytes);
        self.arrived.notify_one();
        pending.done.subscribe()
    }

    /// Waits for a request.
    pub async fn arrived(&self) {
        self.arrived.notified().await;
    }

    /// Takes the requests that have arrived, if any.
    pub fn take(&self) -> PurgeRequest {
        std::mem::take(&mut self.pending.lock())
    }
}
