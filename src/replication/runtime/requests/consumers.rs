//! The registry of the change feeds that clients have open on a node.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::requests::RequestError;

/// The feeds that clients have open on this node.
pub struct Consumers {
    open: Mutex<Vec<Weak<AtomicU64>>>,
    reading: Arc<Semaphore>,
}

/// The index that one feed has reached. The feed counts as open until this is dropped.
pub struct Registration(Arc<AtomicU64>);

impl Registration {
    /// Records that the feed has reached this log index.
    pub fn advance(&self, index: u64) {
        self.0.store(index, Ordering::Relaxed);
    }
}

impl Consumers {
    /// An empty list, whose feeds take a permit of `reading` to read the log.
    pub fn new(reading: Arc<Semaphore>) -> Self {
        Self {
            open: Mutex::default(),
            reading,
        }
    }

    /// Waits for a feed's turn to read the log. What it reads is in no budget until the feed has
    /// returned it, so only a few feeds read at a time.
    pub async fn turn_to_read(&self) -> Option<SemaphorePermit<'_>> {
        self.reading.acquire().await.ok()
    }

    /// Lists a feed until the result is dropped. Fails with `Overloaded` if too many are open.
    pub fn register(&self) -> Result<Registration, RequestError> {
        let mut open = self.open.lock();
        open.retain(|feed| feed.strong_count() > 0);
        if open.len() >= CONSUMERS_MAX {
            return Err(RequestError::Busy(format!(
                "{CONSUMERS_MAX} change feeds are already open on this node; use another node"
            )));
        }
        let index = Arc::new(AtomicU64::new(u64::MAX));
        open.push(Arc::downgrade(&index));
        Ok(Registration(index))
    }

    /// The index that each open feed has reached.
    pub fn indexes(&self) -> Vec<u64> {
        let open = self.open.lock();
        open.iter()
            .filter_map(Weak::upgrade)
            .map(|index| index.load(Ordering::Relaxed))
            .collect()
    }
}

/// Each feed can hold a few MiB.
const CONSUMERS_MAX: usize = 256;
