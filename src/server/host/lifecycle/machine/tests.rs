//! Runs three machines against a model of disks, elections and the sleep protocol, with delayed
//! and lost messages. The model keeps its own record of each replica, to which the machines are
//! compared after every step. A failure shows its seed and its steps.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::*;
use wallaby_transport::GroupId;

const NODES: usize = 3;
const GROUPS: usize = 4;

/// A node and a group.
type At = (usize, usize);

#[derive(Clone, Copy, Debug)]
enum Step {
    Want(Need),
    Deliver(Event),
    FinishOpening(IfBroken),
    FinishClosing,
    Elect,
    /// A request that was admitted at this time looks for a leader.
    Serve(Purpose, Instant),
    /// The leader, on behalf of a follower, asks the members to sleep.
    Propose,
    Decide,
    /// A member learns the decision, or with `None` that there is none.
    Conclude(Option<Event>),
    Decline,
    Fail,
}

/// The truth about a replica.
#[derive(Clone, Copy, Default)]
struct Replica {
    /// From the start of opening to the end of closing.
    is_resident: bool,
    is_open: bool,
    is_locked: bool,
    has_failed: bool,
    is_lost: bool,
    is_attempting: bool,
    guards: usize,
    used_at: Option<Instant>,
}

struct Model {
    random: fastrand::Rng,
    now: Instant,
    /// Until when messages get lost and disks fail, if they do in this schedule.
    faults_until: Option<Instant>,
    machines: [Machine; NODES],
    replicas: [[Replica; GROUPS]; NODES],
    leaders: [Option<usize>; GROUPS],
    /// The members that have locked their replicas for the running proposal of each group.
    proposals: [Option<Vec<usize>>; GROUPS],
    waiters: BTreeMap<WaiterId, (Need, Instant)>,
    steps: BTreeMap<(Instant, u64), (At, Step)>,
    sequence: u64,
    trace: Vec<(Duration, At, Step)>,
}

fn key(group: usize) -> GroupKey {
    GroupKey {
        uuid: 1.into(),
        id: GroupId(group as u128),
    }
}

impl Model {
    fn new(seed: u64) -> Self {
        let mut random = fastrand::Rng::with_seed(seed);
        let now = Instant::now();
        let policy = Policy {
            open_max: random.usize(1..=3),
            sleep_after: Duration::from_secs(4),
            election_timeout: Duration::from_secs(1),
        };
        let mut model = Self {
            faults_until: random.bool().then(|| now + Duration::from_secs(8)),
            random,
            now,
            machines: [(); NODES].map(|()| Machine::new(policy, now)),
            replicas: Default::default(),
            leaders: Default::default(),
            proposals: Default::default(),
            waiters: BTreeMap::new(),
            steps: BTreeMap::new(),
            sequence: 0,
            trace: Vec::new(),
        };
        let period_ms = [5, 100, 5000][model.random.usize(..3)];
        for _ in 0..model.random.usize(2..8) {
            let at = (model.random.usize(..NODES), model.random.usize(..GROUPS));
            let step = match model.random.u8(..12) {
                0 => Step::Want(Need::Files),
                1 if model.faults_until.is_some() => Step::Want(Need::Takeover),
                2 => Step::Deliver(Event::Scanned(Condition::Suspect)),
                _ => Step::Want(Need::Group(Purpose::Client)),
            };
            model.schedule(0..period_ms, at, step);
        }
        model
    }

    fn schedule(&mut self, delay_ms: std::ops::Range<u64>, at: At, step: Step) {
        self.sequence += 1;
        let time = self.now + Duration::from_millis(self.random.u64(delay_ms));
        self.steps.insert((time, self.sequence), (at, step));
    }

    fn is_faulty(&mut self) -> bool {
        Some(self.now) < self.faults_until && self.random.u8(..12) == 0
    }

    fn send(&mut self, to: At, step: Step) {
        if !self.is_faulty() {
            let longest_ms = if self.is_faulty() { 3000 } else { 20 };
            self.schedule(1..longest_ms, to, step);
        }
    }

    fn broadcast(&mut self, (from, group): At, step: Step) {
        for node in (0..NODES).filter(|node| *node != from) {
            self.send((node, group), step);
        }
    }

    fn open_members(&self, group: usize) -> Vec<usize> {
        (0..NODES)
            .filter(|node| self.replicas[*node][group].is_open)
            .collect()
    }

    fn run(&mut self) {
        let start = self.now;
        loop {
            let timeouts =
                (0..NODES).filter_map(|node| Some((self.machines[node].next_deadline()?, node)));
            let next_step = self.steps.keys().next().map(|(time, _)| *time);
            if let Some((time, node)) = timeouts
                .min()
                .filter(|(time, _)| next_step.is_none_or(|next| *time < next))
            {
                self.now = time;
                self.time_out(node);
            } else if let Some(((time, _), (at, step))) = self.steps.pop_first() {
                self.now = time;
                self.trace.push((time - start, at, step));
                self.step(at, step);
            } else {
                break;
            }
            assert!(
                self.now - start < Duration::from_secs(300),
                "the nodes never come to rest"
            );
        }
        assert_eq!(self.waiters.len(), 0, "a waiter got no reply");
        for machine in &self.machines {
            assert_eq!(machine.keys(Condition::Dirty).count(), 0);
        }
    }

    fn time_out(&mut self, node: usize) {
        let open = self.replicas[node]
            .iter()
            .enumerate()
            .filter(|(_, replica)| replica.is_open);
        let samples = open.map(|(group, replica)| {
            let activity = match replica.used_at {
                _ if replica.guards > 0 => Activity::Clients {
                    quiet_for: Duration::ZERO,
                },
                Some(at) => Activity::Idle(self.now - at),
                None => Activity::Unused,
            };
            let leader = self.leaders[group];
            (
                key(group),
                Usage {
                    activity,
                    has_leader: leader.is_some(),
                    is_leader: leader == Some(node),
                    applied_index: 0,
                },
            )
        });
        for (key, action) in self.machines[node].handle_timeout(self.now, samples, Duration::ZERO) {
            self.perform((node, key.id.0.try_into().unwrap()), action);
        }
    }

    fn handle(&mut self, (node, group): At, event: Event) {
        if let Event::Unlocked | Event::Agreed(_) | Event::Abandoned = event {
            assert!(std::mem::take(&mut self.replicas[node][group].is_locked));
        }
        for (key, action) in self.machines[node].handle(self.now, key(group), event) {
            self.perform((node, key.id.0.try_into().unwrap()), action);
        }
        let replica = self.replicas[node][group];
        if replica.has_failed && !replica.is_resident {
            let condition = self.machines[node].condition(key(group));
            assert!(
                condition >= Condition::Suspect,
                "a failed replica counts as {condition:?}"
            );
        }
    }

    fn step(&mut self, at @ (node, group): At, step: Step) {
        let is_faulty = self.is_faulty();
        let replica = &mut self.replicas[node][group];
        match step {
            Step::Want(need) => {
                self.sequence += 1;
                let id = WaiterId(self.sequence);
                self.waiters.insert(id, (need, self.now));
                if matches!(need, Need::Replica(_, IfBroken::Fail) | Need::Proposal)
                    || is_faulty && need.if_broken() != Some(IfBroken::Replace)
                {
                    let timeout_ms = if is_faulty { 0..50 } else { 5000..5001 };
                    self.schedule(timeout_ms, at, Step::Deliver(Event::Cancelled(id)));
                }
                self.handle(at, Event::Wanted(id, need));
            }
            Step::Deliver(Event::Cancelled(id)) if self.waiters.remove(&id).is_none() => {}
            Step::Deliver(event) => self.handle(at, event),
            Step::FinishOpening(if_broken) => self.finish_opening(at, if_broken, is_faulty),
            Step::FinishClosing => {
                replica.is_resident = false;
                replica.has_failed |= is_faulty;
                self.handle(
                    at,
                    Event::Closed(if is_faulty {
                        Condition::Suspect
                    } else {
                        Condition::Clean
                    }),
                );
            }
            Step::Elect => {
                let members = self.open_members(group);
                if members.len() * 2 > NODES && self.leaders[group].is_none() {
                    self.leaders[group] = self.random.choice(members);
                }
            }
            Step::Serve(purpose, since) => self.serve(at, purpose, since),
            Step::Propose
                if self.leaders[group] == Some(node) && self.proposals[group].is_none() =>
            {
                self.proposals[group] = Some(Vec::new());
                self.step(at, Step::Want(Need::Proposal));
                self.broadcast(at, Step::Want(Need::Proposal));
                self.schedule(20..40, at, Step::Decide);
            }
            Step::Decide => self.decide(at),
            Step::Conclude(decision) => self.handle(at, decision.unwrap_or(Event::Unlocked)),
            Step::Decline if std::mem::take(&mut replica.is_attempting) => {
                self.handle(at, Event::Declined(AwakeReason::Leader));
            }
            Step::Fail if self.machines[node].state(key(group)).has_replica() => {
                replica.has_failed = true;
                self.handle(at, Event::Failed);
            }
            Step::Propose | Step::Decline | Step::Fail => {}
        }
    }

    fn finish_opening(&mut self, at @ (node, group): At, if_broken: IfBroken, fails: bool) {
        let replica = &mut self.replicas[node][group];
        replica.is_lost =
            if_broken != IfBroken::Replace && (replica.is_lost || (fails && self.random.bool()));
        replica.has_failed = fails || replica.is_lost;
        replica.is_open = !replica.has_failed;
        replica.is_resident = replica.is_open;
        replica.used_at = None;
        if replica.is_lost {
            self.handle(at, Event::OpenFailed(Condition::Broken));
            self.schedule(100..2000, at, Step::Want(REPAIR));
        } else if fails {
            self.handle(at, Event::OpenFailed(Condition::Suspect));
        } else {
            self.handle(at, Event::Opened);
            self.schedule(1..30, at, Step::Elect);
            if self.is_faulty() {
                self.schedule(0..300, at, Step::Fail);
            }
        }
    }

    fn serve(&mut self, at @ (node, group): At, purpose: Purpose, since: Instant) {
        let replica = &mut self.replicas[node][group];
        if replica.is_open && self.leaders[group].is_none() {
            if self.now - since < Policy::LEADER_TIMEOUT {
                return self.schedule(20..200, at, Step::Serve(purpose, since));
            }
            assert!(
                self.faults_until.is_some(),
                "a sound group has found no leader"
            );
        }
        replica.guards -= 1;
        if purpose == Purpose::Client {
            replica.used_at = Some(self.now);
        }
        if replica.is_open {
            self.handle(at, Event::Woken);
        }
    }

    fn decide(&mut self, (leader, group): At) {
        let members = self.proposals[group].take().unwrap();
        let sleeps = members.contains(&leader)
            && members
                .iter()
                .all(|node| self.replicas[*node][group].guards == 0);
        let condition = if members.len() == NODES {
            Condition::Clean
        } else {
            Condition::Dirty
        };
        for node in members {
            let decision = (sleeps && !self.is_faulty()).then_some(Event::Agreed(condition));
            self.schedule(0..20, (node, group), Step::Conclude(decision));
        }
    }

    fn reply(&mut self, id: WaiterId) -> Need {
        let (need, since) = self.waiters.remove(&id).expect("a waiter gets one reply");
        assert!(
            self.now - since <= Policy::WAKE_TIMEOUT + Policy::INTERVAL * 2,
            "{need:?} waited too long"
        );
        need
    }

    fn perform(&mut self, at @ (node, group): At, action: Action) {
        let replica = &mut self.replicas[node][group];
        match action {
            Action::Admit(id, purpose) => {
                assert!(replica.is_open && !replica.is_locked && !replica.has_failed);
                if let Need::Group(_) = self.reply(id) {
                    self.replicas[node][group].guards += 1;
                    self.schedule(1..100, at, Step::Serve(purpose, self.now));
                }
            }
            Action::Grant(id) => self.lock(at, id),
            Action::Reject(id, why) => match self.reply(id) {
                REPAIR => self.schedule(100..2000, at, Step::Want(REPAIR)),
                Need::Group(Purpose::Client) => assert!(
                    self.faults_until.is_some(),
                    "a sound node has replied: {why}"
                ),
                _ => {}
            },
            Action::Open(if_broken) => {
                assert!(!replica.is_resident && !replica.is_locked);
                replica.is_resident = true;
                let resident = self.replicas[node]
                    .iter()
                    .filter(|replica| replica.is_resident);
                assert!(resident.count() <= self.machines[node].policy.open_max + RESERVE);
                self.schedule(1..30, at, Step::FinishOpening(if_broken));
            }
            Action::WakePeers(purpose) => {
                self.broadcast(at, Step::Want(Need::Replica(purpose, IfBroken::Fail)));
            }
            Action::AwaitPeers => {
                self.broadcast(at, Step::Deliver(Event::Awaited));
                self.perform(at, Action::WakePeers(Purpose::Client));
            }
            Action::ProposeSleep(reason) => {
                assert!(replica.is_open && !std::mem::replace(&mut replica.is_attempting, true));
                assert_eq!(
                    reason == SleepReason::Orphaned,
                    self.leaders[group].is_none()
                );
                match self.leaders[group] {
                    Some(leader) => self.send((leader, group), Step::Propose),
                    None => self.schedule(0..1, at, Step::Want(Need::Proposal)),
                }
                self.schedule(80..100, at, Step::Decline);
            }
            Action::Close { .. } => {
                assert!(std::mem::take(&mut replica.is_open) && !replica.is_locked);
                replica.is_attempting = false;
                if self.leaders[group] == Some(node) || self.open_members(group).len() * 2 < NODES {
                    self.leaders[group] = None;
                    self.schedule(1000..2000, at, Step::Elect);
                }
                self.schedule(1..30, at, Step::FinishClosing);
            }
            Action::MarkClean => {
                assert!(!replica.has_failed, "a failed replica is marked as clean");
                replica.is_locked = true;
                self.schedule(0..5, at, Step::Deliver(Event::Unlocked));
            }
            Action::Rewake if self.is_faulty() => {
                self.schedule(0..1, at, Step::Deliver(Event::Deferred));
            }
            Action::Rewake => {
                self.schedule(0..1, at, Step::Want(Need::Group(Purpose::Maintenance)));
            }
        }
    }

    fn lock(&mut self, at @ (node, group): At, id: WaiterId) {
        let is_proposal = self.reply(id) == Need::Proposal;
        let replica = &mut self.replicas[node][group];
        assert!(!std::mem::replace(&mut replica.is_locked, true));
        assert_eq!(
            (replica.is_open, replica.is_resident),
            (is_proposal, is_proposal)
        );
        match &mut self.proposals[group] {
            Some(members) if is_proposal => members.push(node),
            _ => {
                let is_orphan =
                    replica.is_attempting && replica.guards == 0 && self.leaders[group].is_none();
                self.schedule(
                    0..30,
                    at,
                    Step::Conclude(is_orphan.then_some(Event::Abandoned)),
                );
            }
        }
    }
}

const REPAIR: Need = Need::Replica(Purpose::Maintenance, IfBroken::Replace);

#[test]
fn throttled_replica_holds_up_no_leader_and_outlasts_a_hung_opening() {
    let Model {
        machines: [mut machine, ..],
        now,
        ..
    } = Model::new(0);
    let mut handle = |group, event| machine.handle(now, key(group), event);
    let wanted = |id| Event::Wanted(WaiterId(id), Need::Group(Purpose::Client));
    handle(0, wanted(0));
    assert_eq!(handle(1, wanted(1)), []);
    let actions = handle(1, Event::Wanted(WaiterId(2), Need::Proposal));
    assert_eq!(actions[0].1, Action::Reject(WaiterId(2), Rejection::Asleep));
    let actions = handle(0, Event::Cancelled(WaiterId(0)));
    assert_eq!(actions[0], (key(1), Action::WakePeers(Purpose::Client)));
}

#[test]
#[ignore = "long: cargo test-all"]
fn model_keeps_its_invariants_in_10_000_schedules() {
    for seed in 0..10_000 {
        let mut model = Model::new(seed);
        let outcome = catch_unwind(AssertUnwindSafe(|| model.run()));
        assert!(outcome.is_ok(), "seed {seed}: {:?}", model.trace);
    }
}
