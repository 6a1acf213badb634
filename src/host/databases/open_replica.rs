//! An open replica of a named database, and the guards that keep it awake.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::{Instant, timeout};

use super::messages::Purpose;
use crate::operations::Jobs;
use crate::record::GroupKey;
use replica::Database;

/// A replica from its opening until it sleeps, fails for good or is removed.
pub(crate) struct OpenReplica {
    pub(crate) key: GroupKey,
    pub(crate) database: Database,
    /// Held by the leader from reading the plan of a move until it has recorded the result.
    pub(crate) moving: tokio::sync::Mutex<()>,
    /// Has a receiver for each write that this node has accepted, and must still send.
    pub(crate) queued_writes: watch::Sender<()>,
    pub(crate) state: Mutex<ReplicaState>,
}

/// What changes while a replica is open.
pub(crate) struct ReplicaState {
    /// The number of guards, and of those among them that belong to clients.
    pub(crate) guards: usize,
    pub(crate) clients: usize,
    /// When a client last used the database on any node, as far as this one knows.
    pub(crate) used_at: Option<Instant>,
    /// When the replica opened, or last had a leader.
    pub(crate) led_at: Instant,
    /// No attempt to sleep starts before this time. `None` while one is running.
    pub(crate) next_attempt: Option<Instant>,
    /// Started once the catalog has published the group.
    pub(crate) jobs: Option<Arc<dyn Jobs>>,
    /// Its place among the open replicas. The catalog needs none.
    pub(crate) permit: Option<OwnedSemaphorePermit>,
    pub(crate) is_closed: bool,
}

impl OpenReplica {
    pub(crate) fn new(
        key: GroupKey,
        database: Database,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Self {
        let now = Instant::now();
        let state = ReplicaState {
            guards: 0,
            clients: 0,
            used_at: None,
            led_at: now,
            next_attempt: Some(now),
            jobs: None,
            permit,
            is_closed: false,
        };
        Self {
            key,
            database,
            moving: tokio::sync::Mutex::default(),
            queued_writes: watch::Sender::default(),
            state: Mutex::new(state),
        }
    }

    /// The time since a client last used the database, or `None` while the replica is in use.
    pub(crate) fn idle_for(&self) -> Option<Duration> {
        let has_transactions = self.database.group().has_transactions();
        let state = self.state.lock();
        let idle = state.used_at.map_or(Duration::MAX, |at| at.elapsed());
        (state.guards == 0 && !has_transactions).then_some(idle)
    }

    pub(crate) fn jobs(&self) -> Option<Arc<dyn Jobs>> {
        self.state.lock().jobs.clone()
    }

    /// On the leader, returns whether all commits are archived within `limit`, if they must be.
    pub(crate) async fn archive(&self, limit: Duration) -> bool {
        match self.jobs() {
            Some(jobs) => {
                self.database.is_leader() && timeout(limit, jobs.drain()).await == Ok(true)
            }
            None => !self.database.config().is_archived,
        }
    }
}

/// Keeps a database awake. It does not prevent its deletion, or a move to another node.
pub struct DatabaseGuard {
    pub(crate) replica: Arc<OpenReplica>,
    purpose: Purpose,
    pub(crate) queued_write: Option<watch::Receiver<()>>,
}

impl DatabaseGuard {
    /// The caller must hold the lock of the group, or another guard.
    pub(crate) fn new(replica: &Arc<OpenReplica>, purpose: Purpose) -> Self {
        let mut state = replica.state.lock();
        state.guards += 1;
        state.clients += usize::from(purpose == Purpose::Client);
        Self {
            replica: Arc::clone(replica),
            purpose,
            queued_write: None,
        }
    }
}

impl Clone for DatabaseGuard {
    fn clone(&self) -> Self {
        Self::new(&self.replica, self.purpose)
    }
}

impl Deref for DatabaseGuard {
    type Target = Database;

    fn deref(&self) -> &Database {
        &self.replica.database
    }
}

impl Drop for DatabaseGuard {
    fn drop(&mut self) {
        let mut state = self.replica.state.lock();
        state.guards -= 1;
        if self.purpose == Purpose::Client {
            state.clients -= 1;
            state.used_at = Some(Instant::now());
        }
    }
}
