//! An open replica of a named database, and the guards that keep it awake.

use std::ops::Deref;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::eviction::{Activity, AwakeReason, Policy, Usage};
use crate::operations::Jobs;
use crate::peers::messages::Purpose;
use crate::record::GroupKey;
use wallaby_pages::Shortage;
use wallaby_replica::Database;
use wallaby_sql::watchdog::busy_for;

/// A replica from its opening until it sleeps, fails for good or is removed.
pub(crate) struct OpenReplica {
    key: GroupKey,
    database: Database,
    /// The leader holds this lock from reading the plan of a move until it has recorded the result.
    moving: tokio::sync::Mutex<()>,
    /// Counts the writes that this node has accepted and must still send: each holds a receiver.
    queued_writes: watch::Sender<()>,
    is_closed: watch::Sender<bool>,
    state: Mutex<ReplicaState>,
}

/// A client's request, which can be ended if another database must open.
pub trait Occupant: Send + Sync {
    /// For how long the request has made no progress, or `None` if it must never be ended.
    fn quiet_for(&self) -> Option<Duration>;

    /// Ends the request, which then drops its guard.
    fn disconnect(&self);
}

/// What changes while a replica is open.
struct ReplicaState {
    /// The number of guards, and of those among them that belong to clients.
    guards: usize,
    clients: usize,
    occupants: Vec<Weak<dyn Occupant>>,
    /// When a request last ended on this node.
    served_at: Instant,
    /// When a client last used the database on any node, as far as this one knows.
    used_at: Option<Instant>,
    /// The background jobs, which start once the catalog has published the group.
    jobs: Option<Arc<dyn Jobs>>,
    is_closing: bool,
}

impl OpenReplica {
    pub(crate) fn new(key: GroupKey, database: Database) -> Self {
        let state = ReplicaState {
            guards: 0,
            clients: 0,
            occupants: Vec::new(),
            served_at: Instant::now(),
            used_at: None,
            jobs: None,
            is_closing: false,
        };
        Self {
            key,
            database,
            moving: tokio::sync::Mutex::default(),
            queued_writes: watch::Sender::default(),
            is_closed: watch::Sender::default(),
            state: Mutex::new(state),
        }
    }

    pub(crate) const fn key(&self) -> GroupKey {
        self.key
    }

    pub(crate) const fn database(&self) -> &Database {
        &self.database
    }

    pub(crate) fn has_guards(&self) -> bool {
        self.state.lock().guards > 0
    }

    pub(crate) fn has_clients(&self) -> bool {
        self.state.lock().clients > 0
    }

    /// Records when a client last used the database. With `None`, the group may sleep at once.
    pub(crate) fn set_used_at(&self, at: Option<Instant>) {
        self.state.lock().used_at = at;
    }

    /// For whom the peers of this replica should open theirs.
    pub(crate) fn purpose(&self) -> Purpose {
        if self.has_clients() {
            Purpose::Client
        } else {
            Purpose::Maintenance
        }
    }

    /// The nodes of the members from which this replica does not hear.
    pub(crate) fn silent_members(&self) -> Vec<String> {
        let members = self.database.group().members().into_iter();
        members
            .filter(|member| !member.reachable)
            .map(|member| member.name)
            .collect()
    }

    pub(crate) fn usage(&self) -> Usage {
        let group = self.database.group();
        let has_leader = group.has_leader();
        Usage {
            activity: self.activity(),
            has_leader,
            is_leader: has_leader && group.is_elected(),
            applied_index: group.applied_index(),
        }
    }

    pub(crate) fn activity(&self) -> Activity {
        // Closing would have to wait for a statement that has outlived its request.
        let statement_age = busy_for(self.database.tenant());
        if statement_age.is_none() && !self.database.group().has_transactions() {
            let state = self.state.lock();
            if state.guards == 0 {
                return state
                    .used_at
                    .map_or(Activity::Unused, |at| Activity::Idle(at.elapsed()));
            }
        }
        self.quiet_for(statement_age)
            .map_or_else(Activity::Pinned, |quiet_for| Activity::Clients {
                quiet_for,
            })
    }

    /// For how long the requests and transactions have been idle, or what must not be ended.
    fn quiet_for(&self, statement_age: Option<Duration>) -> Result<Duration, AwakeReason> {
        let group = self.database.group();
        let quiet = match statement_age {
            _ if group.is_loading() => return Err(AwakeReason::Load),
            Some(age) if age > Policy::DRAIN_TIME => return Err(AwakeReason::Statement),
            Some(_) => Duration::ZERO,
            None => group.quiet_for().ok_or(AwakeReason::Maintenance)?,
        };
        let state = self.state.lock();
        if state.guards > state.clients {
            return Err(AwakeReason::Maintenance);
        }
        let mut occupants = state.occupants.iter().filter_map(Weak::upgrade);
        occupants.try_fold(quiet.min(state.served_at.elapsed()), |quiet, occupant| {
            Ok(quiet.min(occupant.quiet_for().ok_or(AwakeReason::Mount)?))
        })
    }

    /// Tries to make a replica idle that has been quiet for `quiet_min`, by ending its requests and
    /// transactions. It has been in constant use for `turn`, and must be in the state `Proposing`.
    pub(super) async fn displace(&self, quiet_min: Duration, turn: Duration) {
        let started = Instant::now();
        let drained = || {
            timeout(Policy::DRAIN_TIME, async {
                while !self.activity().is_idle() {
                    sleep(Policy::DRAIN_TIME / 100).await;
                }
            })
        };
        let activity = self.activity();
        if activity.is_idle()
            || !activity.is_quiet_for(quiet_min)
            || (quiet_min.is_zero() && drained().await.is_ok())
        {
            return;
        }
        // The next statement of a transaction may be waiting to be admitted, also on another node.
        let has_transactions = self.database.group().has_transactions();
        let stalled_after = if has_transactions {
            Policy::TURN_MIN
        } else {
            Policy::DRAIN_TIME
        };
        let turn = turn + started.elapsed();
        // Short work would end by itself, so only an unbroken series of it is cut off.
        let has_had_its_turn = if self.activity().is_quiet_for(stalled_after) {
            !quiet_min.is_zero() || turn > Policy::TURN_MIN
        } else {
            turn > Policy::TURN_MIN * 4
        };
        if !has_had_its_turn || busy_for(self.database.tenant()).is_some() {
            return;
        }
        tracing::info!(
            database = self.database.tenant().name(),
            busy_for = ?turn,
            "disconnecting clients, because another database must open"
        );
        self.database.tenant().gave_way(Shortage::Places);
        self.database.group().abort_idle_transactions();
        let occupants = self.state.lock().occupants.clone();
        occupants
            .iter()
            .filter_map(Weak::upgrade)
            .for_each(|occupant| occupant.disconnect());
        let _ = drained().await;
    }

    pub(crate) async fn lock_for_move(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.moving.lock().await
    }

    pub(crate) fn is_moving(&self) -> bool {
        self.moving.try_lock().is_err()
    }

    /// Waits until this node has sent all writes that it has queued for the database.
    pub(crate) async fn wait_queued_writes(&self) {
        self.queued_writes.closed().await;
    }

    /// Whether the replica has begun to close.
    pub(crate) fn is_closing(&self) -> bool {
        self.state.lock().is_closing
    }

    pub(super) fn mark_closed(&self) {
        self.is_closed.send_replace(true);
    }

    pub(super) async fn wait_closed(&self) {
        drop(
            self.is_closed
                .subscribe()
                .wait_for(|is_closed| *is_closed)
                .await,
        );
    }

    /// Starts the background jobs, unless they are running or the replica is closing.
    pub(crate) fn start_jobs(&self, start: impl FnOnce() -> Box<dyn Jobs>) {
        let mut state = self.state.lock();
        if state.jobs.is_none() && !state.is_closing {
            state.jobs = Some(start().into());
        }
    }

    /// Stops the background jobs for good.
    pub(crate) async fn stop_jobs(&self) {
        self.state.lock().is_closing = true;
        let jobs = self.state.lock().jobs.take();
        if let Some(jobs) = jobs {
            jobs.stop().await;
        }
    }

    pub(crate) fn jobs(&self) -> Option<Arc<dyn Jobs>> {
        self.state.lock().jobs.clone()
    }

    /// Whether the archive, if there is one, is known to have all commits.
    pub(crate) fn is_drained(&self) -> bool {
        let is_archived = self.database.config().is_archived;
        self.jobs().map_or(!is_archived, |jobs| jobs.is_drained())
    }

    /// Uploads the last commits, and returns whether the archive has them all within `limit`. Only
    /// the leader uploads. A leader without an archive returns `true`.
    pub(crate) async fn archive(&self, limit: Duration) -> bool {
        match self.jobs() {
            Some(jobs) => {
                self.database.is_leader() && timeout(limit, jobs.drain()).await == Ok(true)
            }
            None => !self.database.config().is_archived,
        }
    }
}

/// Keeps a database awake. A guard prevents neither a deletion nor a move to another node.
pub struct DatabaseGuard {
    replica: Arc<OpenReplica>,
    purpose: Purpose,
    queued_write: Option<watch::Receiver<()>>,
    occupant: Option<Arc<dyn Occupant>>,
}

impl DatabaseGuard {
    /// Creates a guard. The caller must hold the table's lock or another guard, so that the replica
    /// cannot be falling asleep.
    pub(super) fn new(replica: &Arc<OpenReplica>, purpose: Purpose) -> Self {
        let mut state = replica.state.lock();
        state.guards += 1;
        state.clients += usize::from(purpose == Purpose::Client);
        Self {
            replica: Arc::clone(replica),
            purpose,
            queued_write: None,
            occupant: None,
        }
    }

    /// Names the request for which this guard exists.
    pub fn attach(&mut self, occupant: Box<dyn Occupant>) {
        let occupant = self.occupant.insert(occupant.into());
        let occupants = &mut self.replica.state.lock().occupants;
        occupants.retain(|occupant| occupant.strong_count() > 0);
        occupants.push(Arc::downgrade(occupant));
    }

    pub(crate) fn replica(&self) -> &OpenReplica {
        &self.replica
    }

    /// Releases the guard.
    pub(crate) fn into_replica(self) -> Arc<OpenReplica> {
        Arc::clone(&self.replica)
    }

    /// Another guard, for which [`OpenReplica::wait_queued_writes`] waits.
    pub(crate) fn for_queued_write(&self) -> Self {
        let mut guard = self.clone();
        guard.queued_write = Some(self.replica.queued_writes.subscribe());
        guard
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
        assert!(state.clients <= state.guards && state.guards > 0);
        state.guards -= 1;
        if self.purpose == Purpose::Client {
            state.clients -= 1;
            state.served_at = Instant::now();
            state.used_at = Some(state.served_at);
        }
    }
}
