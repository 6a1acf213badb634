//! The life of this node's replicas, as a state machine without I/O, locks or a clock.
//!
//! ```text
//!                 Wanted(Group)
//!          .------------------------> Throttled
//!          |                              | few other groups are being woken
//!          |     Wanted(Replica)          v
//!  .---> Asleep -------------------->  Queued
//!  |      |  ^                            | there is capacity
//!  |      |  |      OpenFailed            v
//!  |      |  +------------------------ Opening
//!  |      |  |                            | Opened
//!  |      |  |                            v         Wanted(Proposal)
//!  |      |  |                          Open ------------------------> Proposing
//!  |      |  |                            | ^-----------------------------' |
//!  |      |  |       Failed, Withdrawn,   |             Unlocked            | Agreed,
//!  |      |  |       Wanted(Takeover)     v                                 | Abandoned
//!  |      |  '------------------------ Closing <----------------------------'
//!  |      |       Closed, not clean       |
//!  |      | Wanted(Files | Takeover)      | Closed, clean
//!  |      v                               |
//!  '--- Locked <--------------------------'
//!   Unlocked
//! ```
//!
//! The diagram omits three edges. A throttled or queued replica returns to `Asleep` when its
//! waiters have gone, or for `Wanted(Takeover)`. `Wanted(Replica)` ends the throttling. `Unlocked`
//! leads from `Proposing` to `Closing` if the replica has failed or was withdrawn meanwhile. Events
//! move a replica in `transition`, its waiters in `serve_waiters`, and free capacity in `dispatch`.
//!
//! Besides its [`State`], a replica has the [`Condition`] in which it last closed. A broken one
//! rejects its waiters. [`Machine::handle_timeout`] wakes the dirty and suspect ones, and has idle
//! ones propose to sleep. Each member of the group then asks for `Proposing`.
//!
//! A replica stays awake ([`Machine::awake_reason`]) while:
//!
//! * a request, a transaction, a statement, a load, a mount or maintenance uses it on any node;
//! * its last use is within `sleep_after`, unless another replica needs the capacity;
//! * its leader waits for the archive or for a follower, or its open files are the last copy;
//! * it has no leader, until it has been an idle orphan for some seconds.
//!
//! A group needs capacity on several nodes, and cannot sleep before it has a leader. Nodes could
//! thus fill up with groups that each wait for another node. A small *reserve* above the limit
//! prevents that deadlock. Only a replica that an open peer awaits, or creates, may use it. The
//! catalog counts toward no limit.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::eviction::{self, Activity, AwakeReason, Demand, Policy, SleepReason, Usage, UsageLog};
use crate::peers::messages::Purpose;
use crate::record::{DatabaseId, GroupKey};
use wallaby_mutants::Bug;

/// The stage of a replica's life. `Opening` to `Closing` count toward `--database-max-open`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum State {
    Asleep,
    /// The node is waking too many other groups, which take capacity and serve no client yet.
    Throttled {
        since: Instant,
    },
    /// The replica waits for capacity.
    Queued {
        since: Instant,
        may_use_reserve: bool,
        has_woken_peers: bool,
    },
    Opening(IfBroken),
    /// Only this state admits requests.
    Open(UsageLog),
    /// New requests wait while the group decides whether to sleep.
    Proposing {
        log: UsageLog,
        /// Set if the replica must close whatever the decision is.
        must_close: Option<Condition>,
    },
    Closing {
        since: Instant,
        /// The replica will have this condition, unless closing it reveals a worse one.
        condition: Condition,
    },
    /// One task has the files of the closed replica to itself.
    Locked,
}

/// What is known about a closed replica, from best to worst.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Condition {
    /// All members and the archive had all commits, and no check failed.
    Clean,
    /// The replica is intact, but its group has work left and must wake again.
    Dirty,
    /// The replica has failed or crashed. Nothing is known about it until it has opened again.
    Suspect,
    /// The replica is missing or corrupt. Only a leader's request replaces it.
    Broken,
}

/// What an attempt to open a replica does if that is missing or corrupt.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum IfBroken {
    Fail,
    /// Looks again, because an operator may have put the directory back.
    Retry,
    /// Creates an empty replica. Its Raft ID is new, so it has no vote until a leader adds it.
    Replace,
}

/// What a waiter waits for.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Need {
    /// A guard of this node's replica, for which the other nodes open theirs too.
    Group(Purpose),
    /// A guard of this node's replica alone.
    Replica(Purpose, IfBroken),
    /// The state `Proposing`.
    Proposal,
    /// The state `Locked`, unless the replica is open.
    Files,
    /// The state `Locked`, for which an open replica is closed.
    Takeover,
}

/// Identifies a request until it is admitted, rejected or cancelled.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct WaiterId(pub(crate) u64);

/// Something that has happened to one replica.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Event {
    Wanted(WaiterId, Need),
    Cancelled(WaiterId),
    /// A peer's replica is open, and has no leader.
    Awaited,
    Opened,
    OpenFailed(Condition),
    /// A waiter for the group has seen a leader, or has given up on one.
    Woken,
    /// The open replica should not try to sleep for this long.
    Postponed(Duration),
    /// An [`Action::ProposeSleep`] has left the replica open.
    Declined(AwakeReason),
    /// The group has decided to sleep.
    Agreed(Condition),
    /// The holder of `Proposing` closes the replica without its group.
    Abandoned,
    /// The holder of `Proposing` or `Locked` has finished.
    Unlocked,
    /// The open replica cannot serve any more.
    Failed,
    /// Clients use a replica whose database was deleted, or has a new group.
    Withdrawn,
    /// The replica has closed, which by itself leaves it in this condition.
    Closed(Condition),
    /// A look at the files has found this. An open replica knows better.
    Scanned(Condition),
    /// An [`Action::Rewake`] is futile for now, so the next replica gets its turn.
    Deferred,
    /// The replica was removed, or the catalog no longer expects it here.
    Forgotten,
}

/// What the driver must do for one replica.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Action {
    /// The waiter gets a guard, before the machine handles another event.
    Admit(WaiterId, Purpose),
    /// The waiter holds `Proposing` or `Locked`.
    Grant(WaiterId),
    Reject(WaiterId, Rejection),
    /// Ends with `Opened` or `OpenFailed`.
    Open(IfBroken),
    WakePeers(Purpose),
    /// Wakes the peers again, and lets them use their reserve.
    AwaitPeers,
    /// Ends with a closed replica or with `Declined`.
    ProposeSleep(SleepReason),
    /// Ends with `Closed`. The leader of a replica that closes alone may still be running.
    Close {
        is_alone: bool,
    },
    /// Records on disk that the replica need not wake after a restart. Ends with `Unlocked`.
    MarkClean,
    /// Wakes a group that is not clean, or ends with `Deferred`.
    Rewake,
}

/// Why a waiter does not get what it needs. No message has a path, which a tenant must not see.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum Rejection {
    #[error("the replica awaits its repair")]
    Broken,
    #[error("the replica cannot be opened; see its node's log")]
    OpenFailed,
    #[error("{0} databases are in use on this node (--database-max-open); retry later")]
    Full(usize),
    #[error("the database did not wake in time; retry later")]
    TimedOut,
    #[error("the replica is asleep")]
    Asleep,
    #[error("the replica is open")]
    Open,
    #[error("this node is shutting down")]
    ShuttingDown,
}

/// The states of all replicas of one node. A clean, sleeping replica has no entry.
pub(crate) struct Machine {
    policy: Policy,
    /// The replicas that are not asleep. No event visits any others.
    active: BTreeMap<GroupKey, Entry>,
    unclean: BTreeMap<GroupKey, Unclean>,
    /// The dirty and suspect replicas, by the time of their next wake.
    rewakes: BTreeSet<(Instant, GroupKey)>,
    /// When a replica last opened within the limit, or was queued as the first.
    queue_moved_at: Instant,
    deadline: Option<Instant>,
    actions: Vec<(GroupKey, Action)>,
}

struct Entry {
    state: State,
    waiters: Vec<Waiter>,
    /// Whether the replica counts toward the groups that this node wakes at once.
    is_waking_group: bool,
}

struct Waiter {
    id: WaiterId,
    need: Need,
    since: Instant,
}

#[derive(Clone, Copy)]
struct Unclean {
    condition: Condition,
    /// The wakes that have not left the replica clean.
    failures: u32,
    rewake_at: Instant,
}

impl Machine {
    pub(crate) const fn new(policy: Policy, now: Instant) -> Self {
        Self {
            policy,
            active: BTreeMap::new(),
            unclean: BTreeMap::new(),
            rewakes: BTreeSet::new(),
            queue_moved_at: now,
            deadline: None,
            actions: Vec::new(),
        }
    }

    pub(crate) fn state(&self, key: GroupKey) -> &State {
        self.active
            .get(&key)
            .map_or(&State::Asleep, |entry| &entry.state)
    }

    fn states(&self) -> impl Iterator<Item = (GroupKey, &State)> {
        self.active.iter().map(|(key, entry)| (*key, &entry.state))
    }

    pub(crate) fn condition(&self, key: GroupKey) -> Condition {
        self.unclean
            .get(&key)
            .map_or(Condition::Clean, |unclean| unclean.condition)
    }

    /// The replicas that are not asleep, and then the unclean ones in `condition` or a worse one.
    pub(crate) fn keys(&self, condition: Condition) -> impl Iterator<Item = GroupKey> {
        let unclean = self
            .unclean
            .iter()
            .filter(move |(_, unclean)| unclean.condition >= condition);
        self.active
            .keys()
            .chain(unclean.map(|(key, _)| key))
            .copied()
    }

    /// Why a replica does not sleep, if it is open.
    pub(crate) fn awake_reason(&self, key: GroupKey) -> Option<AwakeReason> {
        let log = self.state(key).log()?;
        Some(match log.usage().activity {
            Activity::Pinned(reason) => reason,
            Activity::Clients { .. } => AwakeReason::Clients,
            _ if !log.usage().has_leader => AwakeReason::NoLeader,
            Activity::Idle(idle) if idle < self.policy.sleep_after => AwakeReason::RecentUse,
            Activity::Idle(_) | Activity::Unused => log.objection(),
        })
    }

    pub(crate) fn demand(&self, now: Instant) -> Demand {
        let mut demand = Demand::default();
        for (_, state) in self.states().filter(|(key, _)| is_limited(*key)) {
            match state {
                State::Asleep | State::Throttled { .. } | State::Locked => {}
                State::Queued { .. } => demand.queued += 1,
                State::Opening(_)
                | State::Open(_)
                | State::Proposing { .. }
                | State::Closing { .. } => demand.open += 1,
            }
        }
        assert!(demand.open <= self.policy.open_max + RESERVE);
        if demand.queued > 0 {
            demand.starved_for = now - self.queue_moved_at;
        }
        demand
    }

    /// When [`Self::handle_timeout`] is due.
    pub(crate) const fn next_deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Applies an event. The actions can concern other replicas too.
    pub(crate) fn handle(
        &mut self,
        now: Instant,
        key: GroupKey,
        event: Event,
    ) -> Vec<(GroupKey, Action)> {
        match event {
            // These events arrive for thousands of sleeping replicas, and change no state.
            Event::Scanned(found) => {
                if !self.state(key).has_replica() && found > self.condition(key) {
                    self.set_condition(key, found, now);
                }
            }
            Event::Forgotten => self.set_condition(key, Condition::Clean, now),
            Event::Deferred => self.rewake(now, 1),
            _ => {
                self.update(now, key, |machine, entry| {
                    machine.transition(now, key, entry, event);
                });
                self.dispatch(now);
            }
        }
        // A pass visits every open replica, so one serves all events of about the same time.
        let delay = match event {
            Event::Closed(_) | Event::Declined(_) => Policy::DEMAND_DELAY,
            Event::Wanted(..) | Event::Woken if self.demand(now).shortage(&self.policy) > 0 => {
                Policy::DEMAND_DELAY
            }
            Event::Scanned(_) | Event::Forgotten | Event::Deferred => Policy::INTERVAL,
            _ => Policy::URGENT_INTERVAL,
        };
        self.deadline = self.deadline.into_iter().chain([now + delay]).min();
        std::mem::take(&mut self.actions)
    }

    /// Changes one entry, and serves the waiters that its new state allows.
    fn update(&mut self, now: Instant, key: GroupKey, change: impl FnOnce(&mut Self, &mut Entry)) {
        let mut entry = self.active.remove(&key).unwrap_or(Entry {
            state: State::Asleep,
            waiters: Vec::new(),
            is_waking_group: false,
        });
        change(self, &mut entry);
        self.serve_waiters(now, key, &mut entry);
        match entry.state {
            State::Asleep => assert!(entry.waiters.is_empty(), "a waiter would be forgotten"),
            _ => drop(self.active.insert(key, entry)),
        }
    }

    #[expect(clippy::too_many_lines, reason = "is one table")]
    fn transition(&mut self, now: Instant, key: GroupKey, entry: &mut Entry, event: Event) {
        match (&mut entry.state, event) {
            (_, Event::Wanted(id, need)) => entry.waiters.push(Waiter {
                id,
                need,
                since: now,
            }),
            (_, Event::Cancelled(id)) => entry.waiters.retain(|waiter| waiter.id != id),
            (
                State::Queued {
                    may_use_reserve, ..
                },
                Event::Awaited,
            ) => {
                *may_use_reserve |= !wallaby_mutants::is(Bug::ReserveWithheld);
            }
            (State::Opening(_), Event::Opened) => {
                self.set_condition(key, self.condition(key).min(Condition::Dirty), now);
                entry.state = State::Open(UsageLog::new(now));
            }
            (&mut State::Opening(tried), Event::OpenFailed(found)) => {
                assert!(found >= Condition::Suspect);
                self.back_off(now, key, found.max(self.condition(key)));
                let why = match found {
                    Condition::Broken => Rejection::Broken,
                    _ => Rejection::OpenFailed,
                };
                self.reject(key, entry, why, |need| {
                    need.if_broken().is_some_and(|own| own <= tried)
                });
                entry.state = State::Asleep;
            }
            (_, Event::Woken) => entry.is_waking_group = false,
            (State::Open(log) | State::Proposing { log, .. }, Event::Postponed(time)) => {
                log.postpone(now + time);
            }
            (State::Open(log) | State::Proposing { log, .. }, Event::Declined(objection)) => {
                log.end_attempt(now, objection);
            }
            (State::Open(_), Event::Failed | Event::Withdrawn) => {
                entry.state = self.close(now, key, condition_after(event), true);
            }
            (State::Proposing { must_close, .. }, Event::Failed | Event::Withdrawn) => {
                *must_close = Some(condition_after(event)).max(*must_close);
            }
            (State::Closing { condition, .. }, Event::Failed) => {
                *condition = condition_after(event).max(*condition);
            }
            (
                State::Proposing {
                    log,
                    must_close: None,
                },
                Event::Unlocked,
            ) => {
                entry.state = State::Open(*log);
            }
            (
                State::Proposing { must_close, .. },
                Event::Agreed(_) | Event::Abandoned | Event::Unlocked,
            ) => {
                let condition = condition_after(event).max(must_close.unwrap_or(Condition::Clean));
                entry.state = self.close(now, key, condition, !matches!(event, Event::Agreed(_)));
            }
            (State::Closing { condition, .. }, Event::Closed(found)) => {
                entry.state = self.finish_closing(now, key, *condition, found);
            }
            (State::Locked, Event::Unlocked) => entry.state = State::Asleep,
            // These events can be overtaken by a change of the state.
            (_, Event::Awaited)
            | (
                State::Closing { .. },
                Event::Postponed(_) | Event::Declined(_) | Event::Withdrawn,
            ) => {}
            (state, event) => unreachable!("{event:?} in the state {state:?}"),
        }
    }

    fn close(
        &mut self,
        now: Instant,
        key: GroupKey,
        condition: Condition,
        is_alone: bool,
    ) -> State {
        assert!(
            !is_alone || condition > Condition::Clean,
            "only a whole group can be clean"
        );
        self.actions.push((key, Action::Close { is_alone }));
        State::Closing {
            since: now,
            condition,
        }
    }

    fn finish_closing(
        &mut self,
        now: Instant,
        key: GroupKey,
        mut condition: Condition,
        found: Condition,
    ) -> State {
        if !wallaby_mutants::is(Bug::FailedCloseIgnored) {
            condition = condition.max(found);
        }
        self.back_off(now, key, condition);
        if condition > Condition::Clean {
            return State::Asleep;
        }
        self.actions.push((key, Action::MarkClean));
        State::Locked
    }

    /// Makes the transitions that follow from the waiters alone.
    fn serve_waiters(&mut self, now: Instant, key: GroupKey, entry: &mut Entry) {
        let is_taken_over = entry.needs().any(|need| need == Need::Takeover);
        if matches!(entry.state, State::Throttled { .. } | State::Queued { .. })
            && (is_taken_over || entry.if_broken().is_none())
        {
            entry.state = State::Asleep;
        }
        match entry.state {
            State::Asleep => {
                entry.is_waking_group = false;
                self.reject(key, entry, Rejection::Asleep, |need| need == Need::Proposal);
                if self.condition(key) == Condition::Broken
                    && !wallaby_mutants::is(Bug::MissingReplicaRecreated)
                {
                    let fails = |need: Need| need.if_broken() == Some(IfBroken::Fail);
                    self.reject(key, entry, Rejection::Broken, fails);
                }
                if self.grant(key, entry, &[Need::Files, Need::Takeover]) {
                    entry.state = State::Locked;
                } else if !entry.waiters.is_empty() {
                    entry.state = State::Throttled { since: now };
                }
            }
            State::Open(_) if is_taken_over => {
                entry.state = self.close(now, key, Condition::Dirty, true);
            }
            State::Open(log) => {
                entry.waiters.retain(|waiter| {
                    let admission = waiter
                        .need
                        .purpose()
                        .map(|purpose| (key, Action::Admit(waiter.id, purpose)));
                    self.actions.extend(admission);
                    admission.is_none()
                });
                self.reject(key, entry, Rejection::Open, |need| need == Need::Files);
                if self.grant(key, entry, &[Need::Proposal]) {
                    entry.state = State::Proposing {
                        log,
                        must_close: None,
                    };
                }
            }
            State::Throttled { .. } => {
                self.reject(key, entry, Rejection::Asleep, |need| need == Need::Proposal);
            }
            // A hung opening must not keep other groups from waking.
            State::Queued { .. } | State::Opening(_) | State::Closing { .. } => {
                let is_wanted = entry.needs().any(|need| matches!(need, Need::Group(_)));
                entry.is_waking_group &= is_wanted;
            }
            State::Proposing { .. } | State::Locked => {}
        }
        // A peer has had its own turn, and already holds capacity for the group.
        if matches!(entry.state, State::Throttled { .. })
            && entry.needs().any(|need| matches!(need, Need::Replica(..)))
        {
            self.enqueue(now, key, entry);
        }
        // The other replicas of a group that is bootstrapped or moved are open meanwhile.
        if entry.if_broken() == Some(IfBroken::Replace)
            && let State::Queued {
                may_use_reserve, ..
            } = &mut entry.state
        {
            *may_use_reserve = true;
        }
    }

    /// Grants the first waiter that has one of `needs`, and returns whether there is one.
    fn grant(&mut self, key: GroupKey, entry: &mut Entry, needs: &[Need]) -> bool {
        let first = entry.needs().position(|need| needs.contains(&need));
        let grant = first.map(|index| (key, Action::Grant(entry.waiters.remove(index).id)));
        self.actions.extend(grant);
        grant.is_some()
    }

    fn reject(
        &mut self,
        key: GroupKey,
        entry: &mut Entry,
        why: Rejection,
        applies: impl Fn(Need) -> bool,
    ) {
        for waiter in entry.waiters.extract_if(.., |waiter| applies(waiter.need)) {
            self.actions.push((key, Action::Reject(waiter.id, why)));
        }
    }

    fn enqueue(&mut self, now: Instant, key: GroupKey, entry: &mut Entry) {
        let is_first = self.demand(now).queued == 0;
        if is_first {
            self.queue_moved_at = now;
        }
        entry.state = State::Queued {
            since: now,
            may_use_reserve: false,
            // While this replica waits behind others, its peers would take capacity in vain.
            has_woken_peers: is_first && self.wake_peers(key, entry),
        };
    }

    /// Wakes the peers if a waiter needs them, and returns whether one does.
    fn wake_peers(&mut self, key: GroupKey, entry: &Entry) -> bool {
        let need = entry.needs().find(|need| matches!(need, Need::Group(_)));
        let purpose = need.and_then(Need::purpose);
        self.actions
            .extend(purpose.map(|purpose| (key, Action::WakePeers(purpose))));
        purpose.is_some()
    }

    /// Moves the queued and the throttled replicas on, oldest first, as far as the limits allow.
    fn dispatch(&mut self, now: Instant) {
        loop {
            let open = self.demand(now).open;
            let waking = self.active.values().filter(|entry| entry.is_waking_group);
            let may_wake = waking.count() < self.policy.wakes_max();
            let ready = self.states().filter_map(|(key, state)| match *state {
                State::Queued {
                    since,
                    may_use_reserve,
                    ..
                } => {
                    let limit = self.policy.open_max + if may_use_reserve { RESERVE } else { 0 };
                    (open < limit || !is_limited(key)).then_some((0, since, key))
                }
                State::Throttled { since } => may_wake.then_some((1, since, key)),
                _ => None,
            });
            let Some((.., key)) = ready.min() else { return };
            self.update(now, key, |machine, entry| {
                let State::Queued {
                    has_woken_peers, ..
                } = entry.state
                else {
                    entry.is_waking_group = true;
                    return machine.enqueue(now, key, entry);
                };
                if !has_woken_peers {
                    machine.wake_peers(key, entry);
                }
                if open < machine.policy.open_max {
                    machine.queue_moved_at = now;
                }
                let if_broken = entry.if_broken().unwrap_or(IfBroken::Fail);
                machine.actions.push((key, Action::Open(if_broken)));
                entry.state = State::Opening(if_broken);
            });
        }
    }

    /// Takes the current usage of the open replicas, and does what the time calls for.
    /// `sync_allowance` is the time that slow disks add to an election.
    pub(crate) fn handle_timeout(
        &mut self,
        now: Instant,
        samples: impl Iterator<Item = (GroupKey, Usage)>,
        sync_allowance: Duration,
    ) -> Vec<(GroupKey, Action)> {
        for (key, usage) in samples {
            if let Some(entry) = self.active.get_mut(&key)
                && let State::Open(log) | State::Proposing { log, .. } = &mut entry.state
            {
                log.record(now, usage);
                // A cancelled waiter never reports `Woken`.
                entry.is_waking_group &= log.is_electing(now);
                if log.take_peer_reminder(now) {
                    self.actions.push((key, Action::AwaitPeers));
                }
            }
        }
        self.expire_waiters(now);
        self.dispatch(now);

        let demand = self.demand(now);
        let open = self
            .states()
            .filter_map(|(key, state)| Some((key, state.log()?)));
        let closes = Vec::from_iter(self.states().filter_map(|(_, state)| match state {
            State::Closing { since, .. } => Some(now - *since),
            _ => None,
        }));
        let chosen = eviction::choose(
            &self.policy,
            now,
            demand,
            sync_allowance,
            &closes,
            open.collect(),
        );
        for (key, reason) in chosen {
            if let Some(Entry {
                state: State::Open(log),
                ..
            }) = self.active.get_mut(&key)
            {
                log.begin_attempt(now);
                self.actions.push((key, Action::ProposeSleep(reason)));
            }
        }
        let maintained = self
            .active
            .values()
            .filter(|entry| entry.is_for_maintenance(now));
        self.rewake(
            now,
            self.policy
                .rewakes_max(demand)
                .saturating_sub(maintained.count()),
        );

        // A replica that was opened only for maintenance is to close again promptly.
        let mut logs = self.active.values().filter_map(|entry| entry.state.log());
        let is_urgent = demand.queued > 0 || logs.any(|log| log.open_for(now) < Policy::INTERVAL);
        let has_work = !self.active.is_empty() || !self.rewakes.is_empty();
        self.deadline = has_work.then(|| now + self.policy.interval(is_urgent));
        std::mem::take(&mut self.actions)
    }

    /// A queued replica waits for as long as the queue moves, but a client does not.
    fn expire_waiters(&mut self, now: Instant) {
        let mut expired = Vec::new();
        for (key, entry) in &self.active {
            let is_stalled = matches!(entry.state, State::Queued { since, .. }
                if now - since.max(self.queue_moved_at) >= Policy::STALL_TIMEOUT);
            for waiter in &entry.waiters {
                if is_stalled && waiter.need.purpose().is_some() {
                    expired.push((*key, waiter.id, Rejection::Full(self.policy.open_max)));
                } else if matches!(waiter.need, Need::Group(_))
                    && now - waiter.since >= Policy::WAKE_TIMEOUT
                {
                    expired.push((*key, waiter.id, Rejection::TimedOut));
                }
            }
        }
        for (key, id, why) in expired {
            self.actions.push((key, Action::Reject(id, why)));
            self.update(now, key, |_, entry| {
                entry.waiters.retain(|waiter| waiter.id != id);
            });
        }
    }

    /// Wakes up to `count` replicas whose time has come. The longest wait goes first, so that
    /// groups which cannot become clean do not starve the others.
    fn rewake(&mut self, now: Instant, mut count: usize) {
        while count > 0
            && let Some(&(_, key)) = self.rewakes.first().filter(|(at, _)| *at <= now)
        {
            self.set_condition(key, self.condition(key), now + Policy::INTERVAL);
            if !self.active.contains_key(&key) {
                self.actions.push((key, Action::Rewake));
                count -= 1;
            }
        }
    }

    /// Records the outcome of a wake. The next one comes after a longer pause than the last.
    fn back_off(&mut self, now: Instant, key: GroupKey, condition: Condition) {
        let failures = self.unclean.get_mut(&key).map_or(0, |unclean| {
            unclean.failures = unclean.failures.saturating_add(1);
            unclean.failures
        });
        self.set_condition(key, condition, now + Policy::rewake_pause(failures));
    }

    fn set_condition(&mut self, key: GroupKey, condition: Condition, rewake_at: Instant) {
        let old = self.unclean.remove(&key);
        if let Some(old) = old {
            let was_scheduled = self.rewakes.remove(&(old.rewake_at, key));
            assert_eq!(was_scheduled, old.condition != Condition::Broken);
        }
        if condition == Condition::Clean {
            return;
        }
        let failures = old.map_or(0, |old| old.failures);
        self.unclean.insert(
            key,
            Unclean {
                condition,
                failures,
                rewake_at,
            },
        );
        if condition != Condition::Broken {
            self.rewakes.insert((rewake_at, key));
        }
    }
}

impl State {
    /// The name in the HTTP API.
    pub(crate) const fn name(&self) -> &'static str {
        match self {
            Self::Asleep => "asleep",
            Self::Throttled { .. } => "throttled",
            Self::Queued { .. } => "queued",
            Self::Opening(_) => "opening",
            Self::Open(_) => "open",
            Self::Proposing { .. } => "proposing",
            Self::Closing { .. } => "closing",
            Self::Locked => "locked",
        }
    }

    pub(crate) const fn log(&self) -> Option<&UsageLog> {
        match self {
            Self::Open(log) | Self::Proposing { log, .. } => Some(log),
            _ => None,
        }
    }

    /// Whether the replica has opened, and has not finished closing.
    pub(crate) const fn has_replica(&self) -> bool {
        matches!(
            self,
            Self::Open(_) | Self::Proposing { .. } | Self::Closing { .. }
        )
    }
}

impl Need {
    /// The purpose of the guard, if the waiter needs one.
    pub(crate) const fn purpose(self) -> Option<Purpose> {
        match self {
            Self::Group(purpose) | Self::Replica(purpose, _) => Some(purpose),
            Self::Proposal | Self::Files | Self::Takeover => None,
        }
    }

    const fn if_broken(self) -> Option<IfBroken> {
        match self {
            Self::Group(_) => Some(IfBroken::Fail),
            Self::Replica(_, if_broken) => Some(if_broken),
            Self::Proposal | Self::Files | Self::Takeover => None,
        }
    }
}

impl Entry {
    fn needs(&self) -> impl Iterator<Item = Need> {
        self.waiters.iter().map(|waiter| waiter.need)
    }

    /// How the replica is to be opened, if a waiter needs that.
    fn if_broken(&self) -> Option<IfBroken> {
        self.needs().filter_map(Need::if_broken).max()
    }

    fn is_for_maintenance(&self, now: Instant) -> bool {
        self.needs()
            .any(|need| need == Need::Group(Purpose::Maintenance))
            || self
                .state
                .log()
                .is_some_and(|log| log.is_for_maintenance(now))
    }
}

/// The best condition in which a replica can close because of `event`.
fn condition_after(event: Event) -> Condition {
    match event {
        Event::Agreed(condition) => condition,
        Event::Failed if !wallaby_mutants::is(Bug::FailedReplicaTrusted) => Condition::Suspect,
        _ => Condition::Dirty,
    }
}

/// The catalog must open however many databases are.
fn is_limited(key: GroupKey) -> bool {
    key.uuid != DatabaseId::CATALOG
}

/// One replica above the limit suffices for progress. A second serves beside a slow group.
const RESERVE: usize = 2;

#[cfg(test)]
mod tests;
