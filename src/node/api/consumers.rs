//! The registry of the change feeds that clients have open on a node.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::requests::RequestError;

/// The feeds that clients have open on this node.
#[derive(Default)]
pub(crate) struct Consumers(Mutex<Vec<Weak<AtomicU64>>>);

/// The index that one feed has reached. The feed counts as open until this is dropped.
pub(crate) struct Registration(Arc<AtomicU64>);

impl Registration {
    pub(crate) fn advance(&self, index: u64) {
        self.0.store(index, Ordering::Relaxed);
    }
}

impl Consumers {
    pub(crate) fn register(&self) -> Result<Registration, RequestError> {
        let mut open = self.0.lock();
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
    pub(crate) fn indexes(&self) -> Vec<u64> {
        let open = self.0.lock();
        open.iter()
            .filter_map(Weak::upgrade)
            .map(|it| it.load(Ordering::Relaxed))
            .collect()
    }
}

/// Each feed can hold a few MiB.
const CONSUMERS_MAX: usize = 256;
