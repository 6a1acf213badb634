//! An open replica of a named database, and the guards that keep it awake.

use std::ops::Deref;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::places::Place;
use crate::operations::Jobs;
use crate::peers::messages::Purpose;
use crate::record::GroupKey;
use pages::Shortage;
use replica::Database;
use sql::watchdog::busy_for;

/// A replica from its opening until it sleeps, fails for good or is removed.
pub(crate) struct OpenReplica {
    key: GroupKey,
    database: Database,
    /// The leader holds this lock from reading the plan of a move until it has recorded the result.
    moving: tokio::sync::Mutex<()>,
    /// Counts the writes that this node has accepted and must still send: each holds a receiver.
    queued_writes: watch::Sender<()>,
    opened_at: Instant,
    state: Mutex<ReplicaState>,
}

/// A client's request, which can be ended if another database needs the replica's place.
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
    /// The applied index, and when the replica opened or that index was last seen to change.
    applied: (u64, Instant),
    /// When the replica opened, or last had a leader.
    led_at: Instant,
    was_leader: bool,
    /// When the replica opened, or was last seen to be idle for long enough to be evicted.
    evictable_at: Instant,
    attempt: SleepAttempt,
    /// The background jobs, which start once the catalog has published the group.
    jobs: Option<Arc<dyn Jobs>>,
    /// The replica's place under `-database-max-open`. The catalog needs none.
    place: Option<Place>,
    is_closed: bool,
}

/// The attempts to put a replica to sleep, of which one runs at a time.
#[derive(Clone, Copy)]
enum SleepAttempt {
    RunningSince(Instant),
    AllowedFrom(Instant),
}

impl OpenReplica {
    pub(crate) fn new(key: GroupKey, database: Database, place: Option<Place>) -> Self {
        let now = Instant::now();
        let state = ReplicaState {
            guards: 0,
            clients: 0,
            occupants: Vec::new(),
            served_at: now,
            used_at: None,
            applied: (0, now),
            led_at: now,
            was_leader: false,
            evictable_at: now,
            attempt: SleepAttempt::AllowedFrom(now),
            jobs: None,
            place,
            is_closed: false,
        };
        Self {
            key,
            database,
            moving: tokio::sync::Mutex::default(),
            queued_writes: watch::Sender::default(),
            opened_at: now,
            state: Mutex::new(state),
        }
    }

    pub(crate) const fn key(&self) -> GroupKey {
        self.key
    }

    pub(crate) const fn database(&self) -> &Database {
        &self.database
    }

    pub(crate) fn open_for(&self) -> Duration {
        self.opened_at.elapsed()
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

    /// The time since a client last used the database, or `None` while the replica is in use.
    pub(crate) fn idle_for(&self) -> Option<Duration> {
        // Closing would have to wait for a statement that has outlived its request.
        let is_busy = self.database.group().has_transactions() || self.busy_for().is_some();
        let state = self.state.lock();
        let idle = state.used_at.map_or(Duration::MAX, |at| at.elapsed());
        (state.guards == 0 && !is_busy).then_some(idle)
    }

    fn busy_for(&self) -> Option<Duration> {
        busy_for(self.database.tenant())
    }

    /// For how long the requests and transactions that keep the replica awake have been idle.
    /// `None` if one of them must not be ended: a long statement, or the node's own work.
    pub(crate) fn quiet_for(&self) -> Option<Duration> {
        let quiet = match self.busy_for() {
            Some(age) if age > DRAIN_TIME => return None,
            Some(_) => Duration::ZERO,
            None => self.database.group().quiet_for()?,
        };
        let state = self.state.lock();
        if state.guards > state.clients {
            return None;
        }
        let mut occupants = state.occupants.iter().filter_map(Weak::upgrade);
        occupants.try_fold(quiet.min(state.served_at.elapsed()), |quiet, occupant| {
            Some(quiet.min(occupant.quiet_for()?))
        })
    }

    /// Whether [`Self::displace`] can succeed.
    pub(crate) fn is_displaceable(&self, quiet_min: Duration) -> bool {
        self.idle_for().is_some() || self.quiet_for() >= Some(quiet_min)
    }

    /// Ends the requests and transactions of a replica that has been quiet for `quiet_min`, and
    /// returns once it is idle. The caller must hold the group's lock, so that no others begin.
    pub(crate) async fn displace(&self, quiet_min: Duration) -> Option<()> {
        let drained = || {
            timeout(DRAIN_TIME, async {
                while self.idle_for().is_none() {
                    sleep(DRAIN_TIME / 100).await;
                }
            })
        };
        self.is_displaceable(quiet_min).then_some(())?;
        if self.idle_for().is_some() || (quiet_min.is_zero() && drained().await.is_ok()) {
            return Some(());
        }
        // The next statement of a transaction may be waiting for the lock, also on another node.
        let has_transactions = self.database.group().has_transactions();
        let is_under_way = self.quiet_for()
            < Some(if has_transactions {
                TURN_MIN
            } else {
                DRAIN_TIME
            });
        // Short work would end by itself, so only an unbroken series of it is cut off.
        let has_had_its_turn = if is_under_way {
            self.pinned_for() > TURN_MIN * 4
        } else {
            !quiet_min.is_zero() || self.pinned_for() > TURN_MIN
        };
        (has_had_its_turn && self.busy_for().is_none()).then_some(())?;
        tracing::info!(
            database = self.database.tenant().name(),
            busy_for = ?self.pinned_for(),
            "disconnecting clients, because another database needs the place"
        );
        self.database.tenant().gave_way(Shortage::Places);
        self.database.group().abort_idle_transactions();
        let occupants = self.state.lock().occupants.clone();
        occupants
            .iter()
            .filter_map(Weak::upgrade)
            .for_each(|occupant| occupant.disconnect());
        drained().await.ok()
    }

    /// The time since the replica opened, was used here, or applied the write of any node's client.
    pub(crate) fn inactive_for(&self) -> Duration {
        let idle = self.idle_for().unwrap_or_default();
        let index = self.database.group().applied_index();
        let applied = &mut self.state.lock().applied;
        if applied.0 != index {
            *applied = (index, Instant::now());
        }
        idle.min(applied.1.elapsed())
    }

    pub(crate) fn sample_role(&self) {
        let is_leader = self.database.is_leader();
        self.state.lock().was_leader = is_leader;
    }

    /// The result of the last [`Self::sample_role`]. Asking thousands of replicas would be slow.
    pub(crate) fn was_leader(&self) -> bool {
        self.state.lock().was_leader
    }

    /// Records that the group has a leader now.
    pub(crate) fn mark_led(&self) {
        self.state.lock().led_at = Instant::now();
    }

    /// The time since the replica opened, or was last seen to have a leader.
    pub(crate) fn leaderless_for(&self) -> Duration {
        self.state.lock().led_at.elapsed()
    }

    pub(crate) fn mark_evictable(&self) {
        self.state.lock().evictable_at = Instant::now();
    }

    /// The time for which the replica has been in constant use.
    pub(crate) fn pinned_for(&self) -> Duration {
        self.state.lock().evictable_at.elapsed()
    }

    pub(crate) fn may_try_to_sleep(&self) -> bool {
        matches!(self.state.lock().attempt, SleepAttempt::AllowedFrom(at) if at <= Instant::now())
    }

    /// When the pause after the last attempt to sleep ended, if that was within `period`.
    pub(crate) fn attempted_within(&self, period: Duration) -> Option<Instant> {
        match self.state.lock().attempt {
            SleepAttempt::AllowedFrom(at) if at.elapsed() < period => Some(at),
            _ => None,
        }
    }

    /// The age of the running attempt to sleep, if there is one.
    pub(crate) fn trying_to_sleep_for(&self) -> Option<Duration> {
        match self.state.lock().attempt {
            SleepAttempt::RunningSince(at) => Some(at.elapsed()),
            SleepAttempt::AllowedFrom(_) => None,
        }
    }

    /// Records that an attempt to sleep is running, until [`Self::postpone_sleep`] is called.
    pub(crate) fn mark_trying_to_sleep(&self) {
        self.state.lock().attempt = SleepAttempt::RunningSince(Instant::now());
    }

    pub(crate) fn postpone_sleep(&self, until: Instant) {
        self.state.lock().attempt = SleepAttempt::AllowedFrom(until);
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

    /// Whether the replica has closed, or is about to.
    pub(crate) fn is_closed(&self) -> bool {
        self.state.lock().is_closed
    }

    /// Announces that the replica will close. Returns `true` only to the first caller.
    pub(crate) fn mark_closed(&self) -> bool {
        !std::mem::replace(&mut self.state.lock().is_closed, true)
    }

    /// Lets another replica open, although guards may still refer to this closed one.
    pub(crate) fn release_place(&self) {
        self.state.lock().place = None;
    }

    /// Starts the background jobs, unless they are running or the replica is closing.
    pub(crate) fn start_jobs(&self, start: impl FnOnce() -> Box<dyn Jobs>) {
        let mut state = self.state.lock();
        if state.jobs.is_none() && !state.is_closed {
            state.jobs = Some(start().into());
        }
    }

    /// Stops the background jobs for good.
    pub(crate) async fn stop_jobs(&self) {
        self.mark_closed();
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
    /// Creates a guard. The caller must hold the group's lock or another guard, so that the replica
    /// cannot be falling asleep.
    pub(crate) fn new(replica: &Arc<OpenReplica>, purpose: Purpose) -> Self {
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
        state.guards -= 1;
        if self.purpose == Purpose::Client {
            state.clients -= 1;
            state.served_at = Instant::now();
            state.used_at = Some(state.served_at);
        }
    }
}

/// How long a displacement waits for requests to end. The clients of the database wait as long.
const DRAIN_TIME: Duration = Duration::from_millis(600);
/// For how long a replica in constant use keeps its place, however many others wait.
const TURN_MIN: Duration = Duration::from_secs(5);
