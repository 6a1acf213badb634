//! This node's view of the cluster's `PRAGMA foreign_keys` setting.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::commit_clock::CommitClock;
use wal::CommitTime;

/// The replicated setting, and how it relates to this process.
pub(crate) struct ForeignKeys {
    /// Whether foreign keys are enforced. Shared with the SQL connections.
    pub(crate) enforced: Arc<AtomicBool>,
    /// The value of `-fk`.
    flag: bool,
    started: CommitTime,
    is_set_since_start: AtomicBool,
}

impl ForeignKeys {
    /// `stored` is the last value that a client set.
    pub(super) fn new(flag: bool, stored: Option<bool>) -> Self {
        Self {
            enforced: Arc::new(stored.unwrap_or(flag).into()),
            flag,
            started: CommitClock::default().now(),
            is_set_since_start: false.into(),
        }
    }

    /// Whether foreign keys are enforced.
    pub(crate) fn is_on(&self) -> bool {
        self.enforced.load(Ordering::Acquire)
    }

    /// Whether a client has turned enforcement off although this node has `-fk`.
    pub(crate) fn contradicts_flag(&self) -> bool {
        self.flag && !self.is_on()
    }

    /// Whether a client set the pragma while this process was running.
    pub(crate) fn is_set_since_start(&self) -> bool {
        self.is_set_since_start.load(Ordering::Acquire)
    }

    /// Whether this node was started with `-fk` after enforcement was turned off.
    pub(crate) fn is_stale(&self) -> bool {
        self.contradicts_flag() && !self.is_set_since_start()
    }

    /// Records a pragma that this node executed. Returns whether it must be replicated.
    pub(super) fn request(&self, is_on: bool) -> bool {
        let is_first = !self.is_set_since_start();
        // Independent of the clock. Not for ON: if that fails to commit, it must be retried.
        self.is_set_since_start.fetch_or(!is_on, Ordering::AcqRel);
        is_first || is_on != self.is_on()
    }

    /// Applies a committed setting. One that arrives with a snapshot has no commit time.
    pub(super) fn apply(&self, is_on: bool, index: u64, time: Option<CommitTime>) {
        if time.is_some_and(|time| time >= self.started) {
            self.is_set_since_start.store(true, Ordering::Release);
        }
        if self.enforced.swap(is_on, Ordering::AcqRel) != is_on {
            let value = if is_on { "ON" } else { "OFF" };
            tracing::info!(index, "PRAGMA foreign_keys is now {value} for all clients");
        }
    }
}
