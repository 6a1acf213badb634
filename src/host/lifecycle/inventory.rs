//! What a node remembers about its replicas while they sleep.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::catalog::Catalog;
use crate::peers::evidence::{History, RECENT, ReplicaEvidence};
use crate::peers::messages::{DatabaseProblem, Report};
use crate::record::GroupKey;
use mutants::Bug;
use replica::Database;
use runtime::checks::{Check, Problem};
use transport::GroupId;

/// The replicas of this node that need attention.
pub(crate) struct Inventory {
    catalog: Catalog,
    /// The name of this node.
    node: String,
    entries: Mutex<Entries>,
    scrubs: Mutex<ScrubTimes>,
}

#[derive(Default)]
struct Entries {
    /// Whether the directories have been compared with the catalog since the node started.
    is_taken: bool,
    /// When they were last compared with a catalog that had caught up with a leader.
    confirmed_at: Option<Instant>,
    /// The replicas that are open or unsettled, or have just settled.
    histories: BTreeMap<GroupKey, History>,
    /// The replicas that are missing or corrupt. Only a leader's request replaces them.
    broken: BTreeSet<GroupKey>,
    /// The replicas that must wake again, because a member or the archive lagged when they closed.
    unsettled: BTreeMap<GroupKey, Backoff>,
    /// The most severe failing check of each replica.
    problems: BTreeMap<GroupKey, DatabaseProblem>,
    /// Why and when the slot of each replica last failed.
    failures: BTreeMap<GroupKey, (DatabaseProblem, Instant)>,
}

impl Entries {
    fn forget(&mut self, key: GroupKey) {
        self.broken.remove(&key);
        self.unsettled.remove(&key);
        self.problems.remove(&key);
        self.failures.remove(&key);
    }

    /// A history outlasts the settling, because the other replicas close a little later.
    fn prune_histories(&mut self) {
        self.histories.retain(|key, history| {
            history.is_open() || history.has_just_settled() || self.unsettled.contains_key(key)
        });
    }
}

/// When each replica was last scrubbed, as of the time that it closed.
#[derive(Default)]
struct ScrubTimes {
    times: BTreeMap<GroupKey, SystemTime>,
    is_loaded: bool,
}

impl Inventory {
    pub(crate) fn new(catalog: &Catalog, node: &str) -> Arc<Self> {
        Arc::new(Self {
            catalog: catalog.clone(),
            node: node.to_owned(),
            entries: Mutex::default(),
            scrubs: Mutex::default(),
        })
    }

    pub(crate) fn is_taken(&self) -> bool {
        self.entries.lock().is_taken
    }

    /// Records a comparison of the directories with the catalog. `missing` is evaluated under the
    /// lock, so that a replica which opens meanwhile does not stay marked as broken.
    pub(crate) fn record_scan(
        &self,
        missing: impl Iterator<Item = GroupKey>,
        unsettled: Vec<GroupKey>,
        is_expected: impl Fn(GroupKey) -> bool,
        has_caught_up: bool,
    ) {
        let mut entries = self.entries.lock();
        entries.broken.extend(missing);
        entries.broken.retain(|key| is_expected(*key));
        for key in unsettled {
            entries.unsettled.entry(key).or_default();
            // The scan has cast doubt on what was known when the replica closed.
            if !entries.histories.get(&key).is_some_and(History::is_open) {
                entries.histories.remove(&key);
            }
        }
        entries.is_taken = true;
        entries.confirmed_at = has_caught_up.then(Instant::now);
        entries.prune_histories();
    }

    pub(crate) fn is_current(&self) -> bool {
        let confirmed_at = self.entries.lock().confirmed_at;
        confirmed_at.is_some_and(|at| at.elapsed() < RECENT)
    }

    /// Records that a replica has opened, and whether it was created for that.
    pub(crate) fn record_opening(&self, key: GroupKey, database: &Database, is_new: bool) {
        let entries = &mut *self.entries.lock();
        let was_broken = entries.broken.remove(&key);
        let history = entries.histories.entry(key).or_default();
        if is_new || was_broken {
            *history = History::default();
        } else if entries.is_taken && !entries.unsettled.contains_key(&key) {
            history.mark_settled();
        }
        history.sample(database);
    }

    /// Adds the current state of an open replica to its history.
    pub(crate) fn sample(&self, key: GroupKey, database: &Database) {
        let histories = &mut self.entries.lock().histories;
        if let Some(history) = histories.get_mut(&key).filter(|history| history.is_open()) {
            history.sample(database);
        }
    }

    /// The evidence of all replicas that are not known to be settled.
    pub(crate) fn evidence(&self) -> BTreeMap<GroupId, ReplicaEvidence> {
        let mut entries = self.entries.lock();
        entries.prune_histories();
        let unexamined = entries.unsettled.keys();
        let mut replicas: BTreeMap<_, _> = unexamined
            .map(|key| (key.id, ReplicaEvidence::default()))
            .collect();
        let histories = entries.histories.iter();
        replicas.extend(histories.map(|(key, history)| (key.id, history.evidence())));
        replicas
    }

    /// Forgets a replica that has settled or was removed.
    pub(crate) fn forget(&self, key: GroupKey) {
        let mut entries = self.entries.lock();
        entries.forget(key);
        if let Some(history) = entries.histories.get_mut(&key) {
            history.mark_closed();
            history.mark_settled();
        }
    }

    pub(crate) fn is_broken(&self, key: GroupKey) -> bool {
        self.entries.lock().broken.contains(&key) && !mutants::is(Bug::MissingReplicaRecreated)
    }

    pub(crate) fn mark_broken(&self, key: GroupKey) {
        let mut entries = self.entries.lock();
        entries.forget(key);
        entries.broken.insert(key);
    }

    /// Reports corruption in a closed replica, and has the replica woken for its repair.
    pub(crate) fn add_finding(&self, key: GroupKey, finding: &str) {
        let problem = Problem::critical(
            format!("The replica is corrupt: {finding}."),
            "Keep the other nodes running, run `wallaby scrub`, and check the node's disk.",
        );
        self.set_problem(key, Some(self.problem(key, Check::Corruption, problem)));
        self.entries.lock().unsettled.entry(key).or_default().fail();
    }

    /// Adds the times that were recorded before the node started.
    pub(crate) fn load_scrub_times(&self, mut times: BTreeMap<GroupKey, SystemTime>) {
        let mut scrubs = self.scrubs.lock();
        times.append(&mut scrubs.times);
        *scrubs = ScrubTimes {
            times,
            is_loaded: true,
        };
    }

    pub(crate) fn has_scrub_times(&self) -> bool {
        self.scrubs.lock().is_loaded
    }

    pub(crate) fn scrubbed_at(&self, key: GroupKey) -> Option<SystemTime> {
        self.scrubs.lock().times.get(&key).copied()
    }

    pub(crate) fn set_scrubbed_at(&self, key: GroupKey, time: Option<SystemTime>) {
        let times = &mut self.scrubs.lock().times;
        match time {
            Some(time) => times.insert(key, time),
            None => times.remove(&key),
        };
    }

    /// Lets a broken replica be opened again. Until it has settled, it is not taken to be complete.
    pub(crate) fn clear_broken(&self, key: GroupKey) {
        let mut entries = self.entries.lock();
        if entries.broken.remove(&key) {
            entries.histories.remove(&key);
            entries.unsettled.entry(key).or_default();
        }
    }

    /// Schedules another wake of a closed replica, after a longer pause than the last one. A
    /// replica that `has_failed`, or has a recorded failure, is unknown until it opens again.
    pub(crate) fn mark_unsettled(&self, key: GroupKey, has_failed: bool) {
        let mut entries = self.entries.lock();
        entries.unsettled.entry(key).or_default().fail();
        if has_failed || entries.failures.contains_key(&key) {
            entries.histories.remove(&key);
        } else if let Some(history) = entries.histories.get_mut(&key) {
            history.mark_closed();
        }
    }

    /// Offers `select` the unsettled groups whose pause has passed, until it has accepted `limit`,
    /// and starts the next pause of those. The second argument of `select` is whether the archive
    /// may lack commits of the group, as after a crash or a failing check.
    pub(crate) fn take_due<T>(
        &self,
        limit: usize,
        select: impl Fn(GroupKey, bool) -> Option<T>,
    ) -> Vec<T> {
        let entries = &mut *self.entries.lock();
        let due = entries
            .unsettled
            .iter_mut()
            .filter(|(_, backoff)| backoff.is_due());
        // The longest wait goes first, so that groups which cannot settle do not starve the others.
        let mut due: Vec<_> = due.collect();
        due.sort_by_key(|(_, backoff)| backoff.failed_at);
        let selected = due.into_iter().filter_map(|(key, backoff)| {
            let history = entries.histories.get(key);
            let is_urgent =
                history.is_none_or(History::needs_leader) || entries.problems.contains_key(key);
            select(*key, is_urgent).inspect(|_| backoff.fail())
        });
        selected.take(limit).collect()
    }

    /// Attributes a problem to this node's replica, without recording it.
    pub(crate) fn problem(&self, key: GroupKey, check: Check, problem: Problem) -> DatabaseProblem {
        DatabaseProblem {
            database: self.catalog.describe(key.uuid),
            node: self.node.clone(),
            check: check.name().to_owned(),
            problem,
        }
    }

    pub(crate) fn has_problem(&self, key: GroupKey) -> bool {
        self.entries.lock().problems.contains_key(&key)
    }

    pub(crate) fn failing_check(&self, key: GroupKey) -> Option<String> {
        Some(self.entries.lock().problems.get(&key)?.check.clone())
    }

    /// Replaces or clears the problem of a replica, and returns the previous one.
    pub(crate) fn set_problem(
        &self,
        key: GroupKey,
        problem: Option<DatabaseProblem>,
    ) -> Option<DatabaseProblem> {
        let problems = &mut self.entries.lock().problems;
        match problem {
            Some(problem) => problems.insert(key, problem),
            None => problems.remove(&key),
        }
    }

    pub(crate) fn retain_problems(&self, keep: impl Fn(GroupKey) -> bool) {
        self.entries.lock().problems.retain(|key, _| keep(*key));
    }

    /// Records the failure of a slot, which stays in the report even if the replica opens again.
    pub(crate) fn record_failure(&self, key: GroupKey, problem: Problem) {
        let failure = (self.problem(key, Check::Service, problem), Instant::now());
        self.entries.lock().failures.insert(key, failure);
    }

    /// A report in which only the fields that come from the inventory are set.
    pub(crate) fn report(&self) -> Report {
        let mut entries = self.entries.lock();
        entries
            .failures
            .retain(|_, (_, at)| at.elapsed() < FAILURE_REPORT_TIME);
        let failures = entries.failures.values().map(|(problem, _)| problem);
        let mut problems: Vec<_> = failures.chain(entries.problems.values()).collect();
        // The limit must not hide a problem on which a quorum depends.
        problems.sort_by_cached_key(|problem| problem.priority(&self.node));
        Report {
            has_inventory: entries.is_taken,
            broken: entries.broken.iter().map(|key| key.id).collect(),
            problems: problems.into_iter().take(PROBLEMS_MAX).cloned().collect(),
            ..Report::default()
        }
    }
}

/// Spaces out the attempts at something that keeps failing.
#[derive(Clone, Copy, Default)]
pub(crate) struct Backoff {
    failures: u32,
    failed_at: Option<Instant>,
}

impl Backoff {
    pub(crate) const fn failures(self) -> u32 {
        self.failures
    }

    pub(crate) fn fail(&mut self) {
        self.failures = self.failures.saturating_add(1);
        self.failed_at = Some(Instant::now());
    }

    /// Whether the pause has passed, which doubles from 0.5 s to 16 s.
    pub(crate) fn is_due(self) -> bool {
        let pause = Duration::from_millis(250 << self.failures.min(6));
        self.failed_at.is_none_or(|at| at.elapsed() >= pause)
    }
}

const FAILURE_REPORT_TIME: Duration = Duration::from_secs(30);
const PROBLEMS_MAX: usize = 100;
