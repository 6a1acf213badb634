//! The read locks that read transactions and suspended queries hold between requests.

use std::sync::{Arc, Weak};
use std::time::Instant;

use parking_lot::Mutex;

/// The readers that can keep the WAL from restarting for longer than a time slice.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct WalBlockers {
    /// Whether a query is running without a time slice.
    pub has_long_query: bool,
    /// Since when the oldest read lock of a session has been held.
    pub held_since: Option<Instant>,
    /// Since when the idlest of these sessions has been waiting for its client.
    pub idle_since: Option<Instant>,
}

#[derive(Default)]
pub(super) struct HeldReadLocks(Mutex<Vec<Weak<HeldReadLock>>>);

pub(super) struct HeldReadLock {
    since: Instant,
    idle_since: Mutex<Option<Instant>>,
}

impl HeldReadLocks {
    /// Registers a read lock for as long as the result exists.
    pub(super) fn insert(&self) -> Arc<HeldReadLock> {
        let read_lock = Arc::new(HeldReadLock {
            since: Instant::now(),
            idle_since: Mutex::default(),
        });
        let mut all = self.0.lock();
        all.retain(|read_lock| read_lock.strong_count() > 0);
        all.push(Arc::downgrade(&read_lock));
        read_lock
    }

    pub(super) fn blockers(&self, has_long_query: bool) -> WalBlockers {
        let all = self.0.lock();
        let held = || all.iter().filter_map(Weak::upgrade);
        WalBlockers {
            has_long_query,
            held_since: held().map(|held| held.since).min(),
            idle_since: held().filter_map(|held| *held.idle_since.lock()).min(),
        }
    }
}

impl HeldReadLock {
    pub(super) fn set_idle(&self, is_idle: bool) {
        *self.idle_since.lock() = is_idle.then(Instant::now);
    }
}
