//! The table of this node's replicas: the [`Machine`] behind a lock, with the open replicas and the
//! tasks that wait for them. Actions that need I/O go to the driver.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{sleep, timeout_at};

use super::eviction::{AwakeReason, Demand, Policy, UsageLog};
use super::machine::{
    Action, Condition, Event, IfBroken, Machine, Need, Rejection, State, WaiterId,
};
use super::open_replica::{DatabaseGuard, OpenReplica};
use crate::error::{DatabaseError, Result};
use crate::peers::messages::Purpose;
use crate::peers::nodes::Nodes;
use crate::record::{DatabaseRecord, GroupKey};
use wallaby_runtime::health::report::ReplicaStatus;

/// An action for the driver, with the replica that was open when the machine chose it.
pub(crate) type Job = (GroupKey, Action, Option<Arc<OpenReplica>>);

/// Every replica of this node, except that of the default database.
pub(crate) struct ReplicaTable {
    nodes: Arc<Nodes>,
    policy: Policy,
    entries: Mutex<Entries>,
    jobs: mpsc::UnboundedSender<Job>,
    deadline_changed: Notify,
}

struct Entries {
    machine: Machine,
    /// The replicas for which [`State::has_replica`] holds.
    open: BTreeMap<GroupKey, Arc<OpenReplica>>,
    waiters: BTreeMap<WaiterId, oneshot::Sender<Result<Grant, Rejection>>>,
    last_waiter: u64,
    is_shut_down: bool,
}

enum Grant {
    Guard(DatabaseGuard),
    Lock(ReplicaLock),
}

/// What the machine knows about a replica at one moment.
pub(crate) struct ReplicaView {
    pub(crate) state: State,
    pub(crate) condition: Condition,
    awake_reason: Option<AwakeReason>,
}

impl ReplicaView {
    pub(crate) fn status(&self) -> ReplicaStatus {
        let defect = match self.condition {
            Condition::Clean => None,
            Condition::Dirty => Some("a member or the archive lags, or a check fails"),
            Condition::Suspect => Some("it has not been examined since a failure or a restart"),
            Condition::Broken => Some("it is missing or corrupt"),
        };
        let awake_reason = self.awake_reason.map(|reason| reason.to_string());
        ReplicaStatus {
            state: self.state.name().to_owned(),
            reason: awake_reason.or(defect.map(str::to_owned)),
        }
    }
}

impl ReplicaTable {
    pub(crate) fn new(
        nodes: &Arc<Nodes>,
        policy: Policy,
        jobs: mpsc::UnboundedSender<Job>,
    ) -> Arc<Self> {
        Arc::new(Self {
            nodes: Arc::clone(nodes),
            policy,
            entries: Mutex::new(Entries {
                machine: Machine::new(policy, Instant::now()),
                open: BTreeMap::new(),
                waiters: BTreeMap::new(),
                last_waiter: 0,
                is_shut_down: false,
            }),
            jobs,
            deadline_changed: Notify::new(),
        })
    }

    pub(crate) const fn policy(&self) -> &Policy {
        &self.policy
    }

    /// The replica, if it is open or closing. Only a guard keeps it awake.
    pub(crate) fn get(&self, key: GroupKey) -> Option<Arc<OpenReplica>> {
        self.entries.lock().open.get(&key).cloned()
    }

    pub(crate) fn all(&self) -> Vec<Arc<OpenReplica>> {
        self.entries.lock().open.values().cloned().collect()
    }

    /// The recent usage of an open replica.
    pub(crate) fn log(&self, key: GroupKey) -> Option<UsageLog> {
        self.entries.lock().machine.state(key).log().copied()
    }

    pub(crate) fn condition(&self, key: GroupKey) -> Condition {
        self.entries.lock().machine.condition(key)
    }

    pub(crate) fn demand(&self) -> Demand {
        self.entries.lock().machine.demand(Instant::now())
    }

    /// The replicas that are not asleep, or are in the unclean `condition` or a worse one.
    pub(crate) fn view(&self, condition: Condition) -> BTreeMap<GroupKey, ReplicaView> {
        let machine = &self.entries.lock().machine;
        let view = |key| ReplicaView {
            state: *machine.state(key),
            condition: machine.condition(key),
            awake_reason: machine.awake_reason(key),
        };
        machine
            .keys(condition)
            .map(|key| (key, view(key)))
            .collect()
    }

    /// Whether the replica has closed, or has had no leader for [`Policy::LEADER_TIMEOUT`].
    pub(crate) fn has_lost_leader(&self, replica: &OpenReplica) -> bool {
        let log = self.log(replica.key()).filter(|_| !replica.is_closing());
        log.is_none_or(|log| log.leaderless_for(Instant::now()) > Policy::LEADER_TIMEOUT)
    }

    /// Wakes the group if it sleeps, and returns a guard for this node's replica. Waits for a
    /// leader, unless the group has no quorum or [has lost its leader](Self::has_lost_leader).
    pub(crate) async fn wake(
        self: &Arc<Self>,
        record: &DatabaseRecord,
        purpose: Purpose,
    ) -> Result<DatabaseGuard> {
        let unavailable = |why: &dyn std::fmt::Display| {
            let node = self.nodes.own();
            DatabaseError::Unavailable(format!(
                "database \"{}\" on node {node}: {why}",
                record.name
            ))
        };
        let key = record
            .key()
            .ok_or_else(|| unavailable(&"it has no replicas yet"))?;
        let admitted = self.admit_if_open(key, purpose);
        let was_open = admitted.is_some();
        let guard = match admitted {
            Some(guard) => guard,
            None => self
                .guard(key, Need::Group(purpose))
                .await
                .map_err(|why| unavailable(&why))?,
        };
        let group = guard.group();
        let mut waited = Duration::ZERO;
        while !(group.has_route() && group.applied_index() >= record.seed_index)
            && waited <= Policy::LEADER_TIMEOUT
            && !self.has_lost_leader(guard.replica())
            && self.nodes.list().has_quorum(&record.nodes, key.id)
        {
            group.hurry_election();
            let pause = (waited / 16).clamp(PAUSE_MIN, PAUSE_MIN * 50);
            sleep(pause).await;
            waited += pause;
        }
        if !was_open {
            self.report(guard.replica(), Event::Woken);
        }
        Ok(guard)
    }

    /// The path of most requests. The lock orders it with the transition to `Proposing`.
    pub(crate) fn admit_if_open(&self, key: GroupKey, purpose: Purpose) -> Option<DatabaseGuard> {
        let entries = self.entries.lock();
        let replica = entries.open.get(&key)?;
        matches!(entries.machine.state(key), State::Open(_))
            .then(|| DatabaseGuard::new(replica, purpose))
    }

    /// Opens this node's replica for maintenance. The other nodes of the group are not woken.
    pub(crate) async fn open(
        self: &Arc<Self>,
        key: GroupKey,
        if_broken: IfBroken,
    ) -> Result<DatabaseGuard, Rejection> {
        self.guard(key, Need::Replica(Purpose::Maintenance, if_broken))
            .await
    }

    pub(super) async fn guard(
        self: &Arc<Self>,
        key: GroupKey,
        need: Need,
    ) -> Result<DatabaseGuard, Rejection> {
        match self.wait(key, need).await? {
            Grant::Guard(guard) => Ok(guard),
            Grant::Lock(_) => unreachable!("{need:?} is not a need for a guard"),
        }
    }

    pub(crate) async fn lock(
        self: &Arc<Self>,
        key: GroupKey,
        need: Need,
    ) -> Result<ReplicaLock, Rejection> {
        match self.wait(key, need).await? {
            Grant::Lock(lock) => Ok(lock),
            Grant::Guard(_) => unreachable!("{need:?} is not a need for a lock"),
        }
    }

    /// Closes a replica without its group, if `may_close` holds while no request can begin.
    pub(crate) async fn abandon_if(
        self: &Arc<Self>,
        replica: &OpenReplica,
        may_close: impl FnOnce() -> bool,
    ) {
        if let Ok(lock) = self.lock(replica.key(), Need::Proposal).await
            && !replica.is_closing()
            && may_close()
        {
            lock.release(Event::Abandoned);
            replica.wait_closed().await;
        }
    }

    async fn wait(self: &Arc<Self>, key: GroupKey, need: Need) -> Result<Grant, Rejection> {
        let (sender, reply) = oneshot::channel();
        let mut waiting = Waiting {
            table: self,
            key,
            id: None,
        };
        self.change(|entries, now| {
            entries.last_waiter += 1;
            let id = *waiting.id.insert(WaiterId(entries.last_waiter));
            entries.waiters.insert(id, sender);
            entries.machine.handle(now, key, Event::Wanted(id, need))
        });
        let reply = reply.await;
        waiting.id = None;
        reply.unwrap_or(Err(Rejection::ShuttingDown))
    }

    pub(crate) fn handle(self: &Arc<Self>, key: GroupKey, event: Event) {
        self.change(|entries, now| entries.machine.handle(now, key, event));
    }

    /// Passes on an event of an open replica, unless that has closed since.
    pub(crate) fn report(self: &Arc<Self>, replica: &OpenReplica, event: Event) {
        self.change(|entries, now| {
            if !is_listed(&entries.open, replica) {
                return Vec::new();
            }
            if let Event::Closed(_) = event {
                entries.open.remove(&replica.key());
            }
            entries.machine.handle(now, replica.key(), event)
        });
    }

    pub(super) fn insert(self: &Arc<Self>, replica: &Arc<OpenReplica>) {
        self.change(|entries, now| {
            let other = entries.open.insert(replica.key(), Arc::clone(replica));
            assert!(other.is_none(), "a group has one open replica on a node");
            entries.machine.handle(now, replica.key(), Event::Opened)
        });
    }

    /// Samples the open replicas at each deadline of the machine. Never returns.
    pub(super) async fn keep_time(self: &Arc<Self>) {
        loop {
            let changed = self.deadline_changed.notified();
            let Some(deadline) = self.entries.lock().machine.next_deadline() else {
                changed.await;
                continue;
            };
            if timeout_at(deadline.into(), changed).await.is_ok() {
                continue;
            }
            // Sampling takes the locks of the replicas, for which no request should wait.
            let open = self.all();
            let samples = Vec::from_iter(open.iter().map(|replica| (replica, replica.usage())));
            let allowance = self.nodes.list().allow_for_syncs(Duration::ZERO);
            self.change(|entries, now| {
                let current = samples
                    .into_iter()
                    .filter(|(replica, _)| is_listed(&entries.open, replica));
                let current = current.map(|(replica, usage)| (replica.key(), usage));
                entries.machine.handle_timeout(now, current, allowance)
            });
        }
    }

    /// Runs the machine, and distributes its actions.
    fn change(
        self: &Arc<Self>,
        step: impl FnOnce(&mut Entries, Instant) -> Vec<(GroupKey, Action)>,
    ) {
        let mut entries = self.entries.lock();
        if entries.is_shut_down {
            return;
        }
        let deadline = entries.machine.next_deadline();
        let mut replies = Vec::new();
        for (key, action) in step(&mut entries, Instant::now()) {
            let (id, reply) = match action {
                Action::Admit(id, purpose) => (
                    id,
                    Ok(Grant::Guard(DatabaseGuard::new(
                        &entries.open[&key],
                        purpose,
                    ))),
                ),
                Action::Grant(id) => (id, Ok(Grant::Lock(ReplicaLock::new(self, key)))),
                Action::Reject(id, why) => (id, Err(why)),
                _ => {
                    // The driver is gone only while the host closes.
                    drop(
                        self.jobs
                            .send((key, action, entries.open.get(&key).cloned())),
                    );
                    continue;
                }
            };
            replies.push((entries.waiters.remove(&id), reply));
        }
        if entries.machine.next_deadline() != deadline {
            self.deadline_changed.notify_one();
        }
        // A lock whose waiter has just gone is dropped below, which runs the machine again.
        drop(entries);
        for (waiter, reply) in replies {
            drop(waiter.map(|waiter| waiter.send(reply)));
        }
    }

    /// Stops the machine, rejects all waiters, and returns the open replicas.
    pub(crate) fn shut_down(&self) -> Vec<Arc<OpenReplica>> {
        let mut entries = self.entries.lock();
        entries.is_shut_down = true;
        entries.waiters.clear();
        std::mem::take(&mut entries.open).into_values().collect()
    }
}

fn is_listed(open: &BTreeMap<GroupKey, Arc<OpenReplica>>, replica: &OpenReplica) -> bool {
    open.get(&replica.key())
        .is_some_and(|listed| std::ptr::eq(&**listed, replica))
}

/// Withdraws a waiter whose future is dropped before the reply.
struct Waiting<'a> {
    table: &'a Arc<ReplicaTable>,
    key: GroupKey,
    id: Option<WaiterId>,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.table.change(|entries, now| {
                entries.waiters.remove(&id);
                entries.machine.handle(now, self.key, Event::Cancelled(id))
            });
        }
    }
}

/// Holds a replica in the state `Proposing` or `Locked`.
pub(crate) struct ReplicaLock {
    table: Arc<ReplicaTable>,
    key: GroupKey,
    outcome: Event,
}

impl ReplicaLock {
    fn new(table: &Arc<ReplicaTable>, key: GroupKey) -> Self {
        Self {
            table: Arc::clone(table),
            key,
            outcome: Event::Unlocked,
        }
    }

    /// Ends the state with `outcome` instead of `Unlocked`.
    pub(super) fn release(mut self, outcome: Event) {
        self.outcome = outcome;
    }
}

impl Drop for ReplicaLock {
    fn drop(&mut self) {
        self.table.handle(self.key, self.outcome);
    }
}

impl From<Rejection> for DatabaseError {
    fn from(why: Rejection) -> Self {
        Self::unavailable(why)
    }
}

const PAUSE_MIN: Duration = Duration::from_millis(1);
