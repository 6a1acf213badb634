//! The recent history, the failing checks and the last scrub of each replica, which outlast sleep.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::machine::{Condition, State};
use super::table::ReplicaView;
use crate::catalog::store::CatalogStore;
use crate::peers::evidence::{History, RECENT, ReplicaEvidence};
use crate::peers::messages::{DatabaseProblem, Report};
use crate::record::GroupKey;
use replica::Database;
use runtime::checks::{Check, Problem};
use transport::GroupId;

/// What the status needs to know about the replicas of this node, besides their states.
pub(crate) struct Inventory {
    catalog: Arc<CatalogStore>,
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
    /// The most severe failing check of each replica.
    problems: BTreeMap<GroupKey, DatabaseProblem>,
    /// Why and when the slot of each replica last failed.
    failures: BTreeMap<GroupKey, (DatabaseProblem, Instant)>,
}

impl Entries {
    /// A history outlasts the settling, because the other replicas close a little later.
    fn prune_histories(&mut self, view: &BTreeMap<GroupKey, ReplicaView>) {
        self.histories.retain(|key, history| {
            history.is_open() || history.has_just_settled() || view.contains_key(key)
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
    pub(crate) fn new(catalog: &Arc<CatalogStore>, node: &str) -> Arc<Self> {
        Arc::new(Self {
            catalog: Arc::clone(catalog),
            node: node.to_owned(),
            entries: Mutex::default(),
            scrubs: Mutex::default(),
        })
    }

    pub(crate) fn is_taken(&self) -> bool {
        self.entries.lock().is_taken
    }

    /// Records that the directories were compared with the catalog, which has resulted in `view`.
    pub(crate) fn record_scan(&self, view: &BTreeMap<GroupKey, ReplicaView>, has_caught_up: bool) {
        let mut entries = self.entries.lock();
        entries.is_taken = true;
        entries.confirmed_at = has_caught_up.then(Instant::now);
        entries.prune_histories(view);
    }

    pub(crate) fn is_current(&self) -> bool {
        let confirmed_at = self.entries.lock().confirmed_at;
        confirmed_at.is_some_and(|at| at.elapsed() < RECENT)
    }

    /// Records that a replica has opened, which was in `condition` until then.
    pub(crate) fn record_opening(&self, key: GroupKey, database: &Database, condition: Condition) {
        let histories = &mut self.entries.lock().histories;
        let history = histories.entry(key).or_default();
        match condition {
            Condition::Clean => history.mark_settled(),
            Condition::Dirty => {}
            Condition::Suspect | Condition::Broken => *history = History::default(),
        }
        history.sample(database);
    }

    pub(crate) fn record_closing(&self, key: GroupKey) {
        self.entries
            .lock()
            .histories
            .entry(key)
            .and_modify(History::mark_closed);
    }

    /// Adds the current state of an open replica to its history.
    pub(crate) fn sample(&self, key: GroupKey, database: &Database) {
        let histories = &mut self.entries.lock().histories;
        if let Some(history) = histories.get_mut(&key).filter(|history| history.is_open()) {
            history.sample(database);
        }
    }

    /// The evidence of all replicas that are not known to be settled.
    pub(crate) fn evidence(
        &self,
        view: &BTreeMap<GroupKey, ReplicaView>,
    ) -> BTreeMap<GroupId, ReplicaEvidence> {
        let mut entries = self.entries.lock();
        entries.prune_histories(view);
        let histories = entries.histories.iter();
        let mut replicas =
            BTreeMap::from_iter(histories.map(|(key, history)| (key.id, history.evidence())));
        for (key, replica) in view {
            match (replica.state, replica.condition) {
                (_, Condition::Broken) => drop(replicas.remove(&key.id)),
                (_, Condition::Suspect) | (State::Closing(Condition::Suspect), _) => {
                    replicas.insert(key.id, ReplicaEvidence::default());
                }
                (_, Condition::Dirty) => _ = replicas.entry(key.id).or_default(),
                (_, Condition::Clean) => {}
            }
        }
        replicas
    }

    /// Forgets a closed replica that is clean, broken or removed.
    pub(crate) fn forget(&self, key: GroupKey) {
        let mut entries = self.entries.lock();
        entries.problems.remove(&key);
        entries.failures.remove(&key);
        entries
            .histories
            .entry(key)
            .and_modify(History::mark_settled);
    }

    /// Reports corruption in a closed replica.
    pub(crate) fn add_finding(&self, key: GroupKey, finding: &str) {
        let problem = Problem::critical(
            format!("The replica is corrupt: {finding}."),
            "Keep the other nodes running, run `wallaby scrub`, and check the node's disk.",
        );
        self.set_problem(key, Some(self.problem(key, Check::Corruption, problem)));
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

    /// Whether the archive may lack commits of a closed replica, or one of its checks fails.
    pub(crate) fn needs_leader(&self, key: GroupKey) -> bool {
        let entries = self.entries.lock();
        entries
            .histories
            .get(&key)
            .is_none_or(History::needs_leader)
            || entries.problems.contains_key(&key)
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
        entries
            .problems
            .retain(|key, _| self.catalog.is_published(*key));
        let failures = entries.failures.values().map(|(problem, _)| problem);
        let mut problems: Vec<_> = failures.chain(entries.problems.values()).collect();
        // The limit must not hide a problem on which a quorum depends.
        problems.sort_by_cached_key(|problem| problem.priority(&self.node));
        Report {
            has_inventory: entries.is_taken,
            problems: problems.into_iter().take(PROBLEMS_MAX).cloned().collect(),
            ..Report::default()
        }
    }
}

/// How long a replica must stay open for a health check to confirm or clear its problem.
pub(crate) const HEALTH_CHECK_WAIT: Duration = Duration::from_secs(3);
const FAILURE_REPORT_TIME: Duration = Duration::from_secs(30);
const PROBLEMS_MAX: usize = 100;
