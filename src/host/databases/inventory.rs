//! What a node remembers about its replicas while they sleep. A healthy one has no entry.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::messages::{DatabaseProblem, Report};
use crate::catalog::Catalog;
use crate::record::GroupKey;
use mutants::Bug;
use runtime::checks::{Check, Problem};

/// The replicas of this node that need attention.
pub(crate) struct Inventory {
    catalog: Catalog,
    /// The name of this node.
    node: String,
    entries: Mutex<Entries>,
}

#[derive(Default)]
struct Entries {
    /// Whether the directories have been compared with the catalog since the node started.
    is_taken: bool,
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
}

impl Inventory {
    pub(crate) fn new(catalog: &Catalog, node: &str) -> Arc<Self> {
        Arc::new(Self {
            catalog: catalog.clone(),
            node: node.to_owned(),
            entries: Mutex::default(),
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
    ) {
        let mut entries = self.entries.lock();
        entries.broken.extend(missing);
        entries.broken.retain(|key| is_expected(*key));
        for key in unsettled {
            entries.unsettled.entry(key).or_default();
        }
        entries.is_taken = true;
    }

    /// Forgets a replica that has settled or was removed.
    pub(crate) fn forget(&self, key: GroupKey) {
        self.entries.lock().forget(key);
    }

    pub(crate) fn is_broken(&self, key: GroupKey) -> bool {
        self.entries.lock().broken.contains(&key) && !mutants::is(Bug::MissingReplicaRecreated)
    }

    pub(crate) fn mark_broken(&self, key: GroupKey) {
        let mut entries = self.entries.lock();
        entries.forget(key);
        entries.broken.insert(key);
    }

    pub(crate) fn clear_broken(&self, key: GroupKey) {
        self.entries.lock().broken.remove(&key);
    }

    /// Schedules another wake of the group, after a longer pause than the last one.
    pub(crate) fn mark_unsettled(&self, key: GroupKey) {
        self.entries.lock().unsettled.entry(key).or_default().fail();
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
        let selected = due.filter_map(|(key, backoff)| {
            let is_urgent = backoff.failures == 0 || entries.problems.contains_key(key);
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

    /// Records a problem, unless the replica has one already.
    pub(crate) fn add_problem(&self, key: GroupKey, check: Check, problem: Problem) {
        let problem = self.problem(key, check, problem);
        self.entries.lock().problems.entry(key).or_insert(problem);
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
        let problems = failures.chain(entries.problems.values());
        Report {
            has_inventory: entries.is_taken,
            broken: entries.broken.iter().map(|key| key.id).collect(),
            problems: problems.take(PROBLEMS_MAX).cloned().collect(),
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

    /// Whether the pause has passed, which doubles from 0.5 s to about a minute.
    pub(crate) fn is_due(self) -> bool {
        let pause = Duration::from_millis(250 << self.failures.min(8));
        self.failed_at.is_none_or(|at| at.elapsed() >= pause)
    }
}

const FAILURE_REPORT_TIME: Duration = Duration::from_secs(60);
const PROBLEMS_MAX: usize = 100;
