//! The recent history, the failing checks and the last scrub of each replica, which outlast sleep.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::machine::{Condition, State};
use super::table::ReplicaView;
use crate::catalog::store::CatalogStore;
use crate::peers::evidence::{History, RECENT, ReplicaEvidence};
use crate::peers::messages::DatabaseProblem;
use crate::record::GroupKey;
use wallaby_replica::Database;
use wallaby_runtime::health::checks::{Check, Effect, Problem, Topic};
use wallaby_runtime::health::report::{ClusterHealth, Finding};
use wallaby_transport::GroupId;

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
    /// Whether the files of the sleeping replicas have been read since then.
    is_examined: bool,
    /// When the directories were last compared with a catalog that had caught up with a leader.
    confirmed_at: Option<Instant>,
    /// The replicas that are open or dirty, or have just become clean.
    histories: BTreeMap<GroupKey, History>,
    /// The failing checks of each replica that has any.
    problems: BTreeMap<GroupKey, Vec<Finding>>,
    /// Why and when the slot of each replica last failed.
    failures: BTreeMap<GroupKey, (Finding, Instant)>,
}

impl Entries {
    /// A history outlasts a clean close, because the other replicas close a little later.
    fn prune_histories(&mut self, view: &BTreeMap<GroupKey, ReplicaView>) {
        self.histories.retain(|key, history| {
            history.is_open() || history.is_newly_clean() || view.contains_key(key)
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
        // A scan reads old findings from the disk again. Drop those of replicas that are known to
        // be broken: the health assessment reports these itself, and allows for a deleted database.
        for (key, known) in &mut entries.problems {
            if view.get(key).map(|it| it.condition) == Some(Condition::Broken) {
                known.retain(|finding| finding.check != Check::Corruption);
            }
        }
        self.prune_problems(&mut entries);
        entries.is_taken = true;
        entries.confirmed_at = has_caught_up.then(Instant::now);
        entries.prune_histories(view);
    }

    pub(crate) fn mark_examined(&self) {
        self.entries.lock().is_examined = true;
    }

    /// Whether a replica against which nothing is known can be taken to be clean.
    pub(crate) fn is_current(&self) -> bool {
        let entries = self.entries.lock();
        entries.is_examined && entries.confirmed_at.is_some_and(|at| at.elapsed() < RECENT)
    }

    /// Records that a replica has opened, which was in `condition` until then.
    pub(crate) fn record_opening(&self, key: GroupKey, database: &Database, condition: Condition) {
        let histories = &mut self.entries.lock().histories;
        let history = histories.entry(key).or_default();
        match condition {
            Condition::Clean => history.mark_clean(),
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
        // Such a replica has no leader, without which its other checks are not recorded.
        if let Some(problem) = database.group().divergence() {
            self.add_problem(key, Check::Divergence, problem);
        }
        let histories = &mut self.entries.lock().histories;
        if let Some(history) = histories.get_mut(&key).filter(|history| history.is_open()) {
            history.sample(database);
        }
    }

    /// The evidence of all replicas that are not known to be clean.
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
                (_, Condition::Suspect)
                | (
                    State::Closing {
                        condition: Condition::Suspect,
                        ..
                    },
                    _,
                ) => {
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
        entries.histories.entry(key).and_modify(History::mark_clean);
    }

    /// Reports corruption in a closed replica.
    pub(crate) fn add_finding(&self, key: GroupKey, finding: &str) {
        let problem = Problem::critical(
            format!("The replica is corrupt: {finding}."),
            "Keep the other nodes running, run `wallaby scrub`, and check the node's disk.",
        );
        self.add_problem(key, Check::Corruption, problem);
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

    fn finding(&self, check: Check, problem: Problem) -> Finding {
        Finding {
            check: check.into(),
            node: self.node.clone(),
            problem,
            databases: BTreeSet::new(),
        }
    }

    pub(crate) fn has_problem(&self, key: GroupKey) -> bool {
        self.entries.lock().problems.contains_key(&key)
    }

    /// Records a failing check of a closed replica, and returns whether the failure is new.
    pub(crate) fn add_problem(&self, key: GroupKey, check: Check, problem: Problem) -> bool {
        let problems = &mut self.entries.lock().problems;
        let known = problems.entry(key).or_default();
        let count = known.len();
        known.retain(|known| known.check != check || known.node != self.node);
        known.push(self.finding(check, problem));
        known.len() > count
    }

    /// Replaces the problems of an open replica, except those whose check has not run again yet.
    pub(crate) fn record_checks(&self, key: GroupKey, health: ClusterHealth) {
        let problems = &mut self.entries.lock().problems;
        let mut known = problems.remove(&key).unwrap_or_default();
        known.retain(|old| {
            health
                .pending
                .iter()
                .any(|pending| pending.check == old.check)
                && !health
                    .findings
                    .iter()
                    .any(|new| new.check == old.check && new.node == old.node)
        });
        known.extend(health.findings);
        known.retain(|finding| self.is_relevant(key, finding));
        if !known.is_empty() {
            problems.insert(key, known);
        }
    }

    /// A deleted database serves no client. Only its replicas must survive the retention.
    fn is_relevant(&self, key: GroupKey, finding: &Finding) -> bool {
        let is_deleted = self
            .catalog
            .by_uuid(key.uuid)
            .is_some_and(|record| record.deleted_at.is_some());
        self.catalog.is_published(key)
            && !is_of_node(&finding.check)
            && (!is_deleted || finding.check.effect(None).is_some_and(Effect::impairs))
    }

    fn prune_problems(&self, entries: &mut Entries) {
        entries
            .failures
            .retain(|_, (_, at)| at.elapsed() < FAILURE_REPORT_TIME);
        entries.problems.retain(|key, known| {
            known.retain(|finding| self.is_relevant(*key, finding));
            !known.is_empty()
        });
    }

    /// Records the failure of a slot, which stays in the report even if the replica opens again.
    pub(crate) fn record_failure(&self, key: GroupKey, problem: Problem) {
        let failure = (self.finding(Check::Service, problem), Instant::now());
        self.entries.lock().failures.insert(key, failure);
    }

    pub(crate) fn problems(&self) -> Vec<DatabaseProblem> {
        let mut entries = self.entries.lock();
        self.prune_problems(&mut entries);
        let failures = entries
            .failures
            .iter()
            .map(|(key, (finding, _))| (key, finding));
        let checks = entries
            .problems
            .iter()
            .flat_map(|(key, all)| all.iter().map(move |finding| (key, finding)));
        DatabaseProblem::compact(failures.chain(checks).map(|(key, finding)| {
            DatabaseProblem::new(self.catalog.label(key.uuid), finding.clone())
        }))
    }
}

pub(crate) fn is_of_node(topic: &Topic) -> bool {
    NODE_CHECKS.iter().any(|check| topic == check)
}

/// The checks that concern a whole node. The default database reports them, so named ones do not.
const NODE_CHECKS: [Check; 9] = [
    Check::ArchiveConfig,
    Check::AutoBackupConfig,
    Check::Clock,
    Check::DiskSlow,
    Check::Leader,
    Check::Memory,
    Check::Panic,
    Check::ProtocolVersion,
    Check::Unreachable,
];
/// How long a replica must stay open for a health check to confirm or clear its problem.
pub(crate) const HEALTH_CHECK_WAIT: Duration = Duration::from_secs(3);
const FAILURE_REPORT_TIME: Duration = Duration::from_secs(30);
