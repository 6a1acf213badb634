//! Bounds the threads and the memory that a set of archivers uses together.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use runtime::blocking::blocking;
use runtime::memory::MemoryLimit;

/// The limits of one set. Long transfers have their own, so that no log waits for them.
pub(crate) struct Limits {
    /// Short requests, the writers' steps, and page files of up to [`SMALL_BYTES`].
    pub(crate) small: Limit,
    /// Larger uploads, each of which holds one part in memory.
    pub(crate) large: Limit,
    /// Restores and forks.
    pub(crate) downloads: Limit,
    /// Audits and purges, for which no client waits.
    pub(crate) audits: Limit,
    /// Listings of a recovery window for a client.
    pub(crate) listings: Limit,
}

/// A number of operations that can run at once. Others wait in the order of their arrival.
pub(crate) struct Limit(Arc<Semaphore>);

impl Limits {
    pub(crate) fn new(memory: MemoryLimit) -> Self {
        let limit = |permits| Limit(Arc::new(Semaphore::new(permits)));
        Self {
            small: limit(2 * memory.log_object_bytes() / SMALL_BYTES),
            large: limit(2),
            downloads: limit(4),
            audits: limit(2),
            listings: limit(2),
        }
    }
}

impl Limit {
    pub(crate) async fn acquire(&self) -> OwnedSemaphorePermit {
        let permit = Arc::clone(&self.0).acquire_owned().await;
        permit.expect("the semaphore is never closed")
    }

    /// Runs `work` on the blocking pool. Once started, it continues if the future is dropped.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let permit = self.acquire().await;
        blocking(move || {
            let _permit = permit;
            work()
        })
        .await
    }
}

/// The approximate limit of a small upload.
pub(crate) const SMALL_BYTES: usize = runtime::memory::SMALL_ENTRY_BYTES;
