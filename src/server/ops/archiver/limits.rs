//! Bounds the threads and the memory that a set of archivers uses together.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use wallaby_runtime::memory::MemoryLimit;
use wallaby_runtime::tasks::blocking::blocking;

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
    /// Whether a wait for the store was in vain, and no upload has been fast since.
    is_store_slow: AtomicBool,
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
            is_store_slow: AtomicBool::new(false),
        }
    }

    /// Waits briefly for `work`, which returns whether it has succeeded. Clients wait meanwhile, so
    /// after one failure no archiver of the set waits until the store has proved fast again.
    pub(super) async fn wait_if_fast(&self, work: impl Future<Output = bool>) {
        if !self.is_store_slow.load(Ordering::Relaxed) && timeout(WAIT_MAX, work).await != Ok(true)
        {
            self.is_store_slow.store(true, Ordering::Relaxed);
        }
    }

    /// Records the duration of a successful upload.
    pub(super) fn record_upload(&self, duration: Duration) {
        if duration < FAST_UPLOAD_MAX {
            self.is_store_slow.store(false, Ordering::Relaxed);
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
pub(crate) const SMALL_BYTES: usize = wallaby_runtime::memory::SMALL_ENTRY_BYTES;
const WAIT_MAX: Duration = Duration::from_millis(1500);
/// An upload takes two requests, and archiving a database that has woken takes about twenty.
const FAST_UPLOAD_MAX: Duration = Duration::from_millis(150);
