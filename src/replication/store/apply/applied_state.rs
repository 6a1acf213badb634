//! The applied state: how far this node has applied the log, and the membership at that point.
//!
//! Entries are applied in order, so there is one writer at a time. The writer thread advances the
//! state when pages change (after an injection or its own commit), and the apply task advances it
//! for all other entries. Another thread can publish a commit only while the writer thread runs
//! SQL. Otherwise the writer thread always sees a database and an applied state that agree.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::settings::commit_clock::CommitClock;
use wallaby_raft_log::StoredMembership;
use wallaby_wal::{Fence, Position};

/// The applied positions that other tasks can wait for.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct AppliedPositions {
    /// The last applied entry.
    pub applied: Option<Position>,
    /// The last accepted data entry; `None` until the database has been created.
    pub data: Option<Position>,
}

impl AppliedPositions {
    /// The last applied index, or 0 if nothing has been applied.
    pub fn index(&self) -> u64 {
        self.applied.map_or(0, |position| position.index)
    }

    fn data_index(&self) -> u64 {
        self.data.map_or(0, |position| position.index)
    }
}

/// Shares the applied state between the apply task, the writer thread and tasks that wait for an
/// index.
pub struct AppliedStateTracker {
    /// The timestamp of the last commit.
    pub clock: Arc<CommitClock>,
    /// The index of the last commit whose pages are visible, for `PRAGMA data_version`.
    pub(crate) last_commit: Arc<AtomicU64>,
    state: Mutex<AppliedLogState>,
    positions: watch::Sender<AppliedPositions>,
    /// Unix time of the last advance in nanoseconds; 0 before the first.
    advanced_ns: AtomicU64,
    is_stopped: watch::Sender<bool>,
}

/// The fence and the membership at the last applied entry.
#[derive(Clone)]
pub struct AppliedLogState {
    /// Decides whether the next delta is accepted, staged or rejected.
    pub fence: Fence,
    /// The last applied membership.
    pub membership: StoredMembership,
    /// While chunks are staged: the position before the first chunk, and the membership there.
    floor: Option<(Option<Position>, StoredMembership)>,
}

impl AppliedLogState {
    pub(crate) fn new(fence: Fence, membership: StoredMembership) -> Self {
        Self {
            fence,
            membership,
            floor: None,
        }
    }

    /// The membership at [`Fence::materialized`]. Checkpoint records and snapshots must store the
    /// membership of the same entry as their pages.
    pub(crate) fn materialized_membership(&self) -> &StoredMembership {
        self.floor
            .as_ref()
            .map_or(&self.membership, |(_, membership)| membership)
    }

    /// Runs `change`, which must apply a single entry.
    pub fn change<T>(&mut self, change: impl FnOnce(&mut Self) -> T) -> T {
        let result = change(self);
        // The floor is the position just before the first staged chunk. The entry that starts
        // staging is a delta and does not change the membership, so the current membership is also
        // the one at the floor. If a new chunked transaction directly replaces the staged one and
        // the floor moves, the membership is recorded again.
        self.floor = self.fence.stage.map(|stage| match self.floor.take() {
            Some((floor, membership)) if floor == stage.floor => (floor, membership),
            _ => (stage.floor, self.membership.clone()),
        });
        result
    }
}

impl AppliedStateTracker {
    pub(crate) fn new(fence: Fence, membership: StoredMembership, clock: Arc<CommitClock>) -> Self {
        let positions = AppliedPositions {
            applied: fence.last_applied,
            data: fence.last_data,
        };
        Self {
            clock,
            last_commit: Arc::new(positions.data_index().into()),
            state: Mutex::new(AppliedLogState::new(fence, membership)),
            positions: watch::Sender::new(positions),
            advanced_ns: AtomicU64::new(0),
            is_stopped: watch::Sender::new(false),
        }
    }

    /// A copy of the current state.
    pub fn state(&self) -> AppliedLogState {
        self.state.lock().clone()
    }

    /// Updates the state and wakes the tasks that wait for it.
    pub fn advance<T>(&self, change: impl FnOnce(&mut AppliedLogState) -> T) -> T {
        let mut state = self.state.lock();
        let result = state.change(change);
        let positions = AppliedPositions {
            applied: state.fence.last_applied,
            data: state.fence.last_data,
        };
        self.last_commit
            .store(positions.data_index(), Ordering::Release);
        drop(state);
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
        let now = u64::try_from(now).unwrap_or(u64::MAX);
        self.advanced_ns.store(now, Ordering::Relaxed);
        self.positions.send_replace(positions);
        result
    }

    /// When the last entry was applied, or `None` if none has been since startup.
    pub fn advanced_at(&self) -> Option<SystemTime> {
        let ns = self.advanced_ns.load(Ordering::Relaxed);
        (ns > 0).then(|| UNIX_EPOCH + Duration::from_nanos(ns))
    }

    /// Subscribes to changes of the applied positions.
    pub fn watch(&self) -> watch::Receiver<AppliedPositions> {
        self.positions.subscribe()
    }

    /// The current applied positions.
    pub fn positions(&self) -> AppliedPositions {
        *self.positions.borrow()
    }

    /// Waits until `index` has been applied.
    pub async fn wait_applied(&self, index: u64) {
        let mut watch = self.watch();
        // `self` owns the sender, so the wait cannot fail.
        let _ = watch.wait_for(|positions| positions.index() >= index).await;
    }

    /// Signals that this process will apply no more entries.
    pub(crate) fn mark_stopped(&self) {
        self.is_stopped.send_replace(true);
    }

    /// Waits until `mark_stopped` has been called.
    pub async fn wait_stopped(&self) {
        let mut watch = self.is_stopped.subscribe();
        // `self` owns the sender, so the wait cannot fail.
        let _ = watch.wait_for(|is_stopped| *is_stopped).await;
    }
}
