//! Tables of the judge's rules. Each row changes a healthy cluster, and states the outcome.
//!
//! `yes no yes [3] redundant:3` gives the verdicts on available, redundant and recoverable, the
//! nodes that may stop, and what the judge adds to the checks: here a warning about node 3. A
//! critical finding ends in `!`, and a pending one in `?`.

use std::sync::Arc;

use super::*;
use crate::health::findings::clean_databases;
use crate::peers::evidence::{Indexes, ReplicaEvidence};
use crate::peers::messages::Evidence;
use crate::peers::nodes::Node;
use crate::record::Source;
use Change::*;
use wallaby_runtime::health::checks::{Severity, Topic};
use wallaby_runtime::status::MemberStatus;

/// A deviation from a healthy cluster. A leading number is the name and the Raft ID of a node.
#[derive(Clone, Copy, Debug)]
enum Change {
    Silent(u64),
    Removed(u64),
    NonVoter(u64),
    CannotReach(u64, u64),
    NoInventory(u64),
    /// Another group fills the node, and whether a client pins it there.
    Full(u64, bool),
    ElectionSeconds(u64, u64),
    Critical(u64, Check),
    Warning(u64, Check),
    CriticalIn(u64, Check, &'static str),
    NotRun(u64, Check),
    NewerCheck(u64),
    /// No node has evidence of the group, because it is clean.
    Asleep,
    NoEntry(u64),
    Corrupt(u64),
    OtherRaftId(u64),
    Closed(u64),
    Unexamined(u64),
    Leaderless(u64),
    Provisional(u64),
    /// The replica has been at this index for long enough that it is due.
    At(u64, u64),
    /// The sets of voters that the replica knows. Among equally new replicas, the last prevails.
    Voters(u64, &'static [&'static [u64]]),
    /// The index that all replicas know to be archived.
    Archived(u64),
    /// The leader alone knows that the archive has nothing.
    Withdrawn,
    UnarchivedSeconds(u64),
    NoArchive,
    IntendedSize(usize),
    IntendedReplicas(usize),
    JustCreated,
    Deleted,
    Creating,
    Restoring,
    Moving,
    Failing,
    /// The judging node is not up to date.
    Stale,
}

#[test]
#[rustfmt::skip]
fn only_complete_replicas_carry_a_failover() {
    assert_table(3, NAMED, &[
        (&[], HEALTHY),
        (&[Asleep], HEALTHY),
        (&[Closed(3)], HEALTHY),
        (&[Corrupt(3)], THIRD_IS_REPORTED),
        (&[Asleep, Corrupt(3)], THIRD_IS_REPORTED),
        (&[OtherRaftId(3)], THIRD_IS_REPORTED),
        (&[At(3, 9)], THIRD_IS_REPORTED),
        (&[NoEntry(3)], THIRD_IS_REPORTED),
        (&[Leaderless(3)], THIRD_IS_REPORTED),
        (&[Removed(3)], "yes no yes [] redundant:3"),
        (&[Asleep, Full(3, true)], THIRD_IS_REPORTED),
        (&[Closed(3), Full(3, true)], THIRD_IS_REPORTED),
        (&[Asleep, Full(3, false)], HEALTHY),
        (&[Full(3, true)], HEALTHY),
    ]);
}

#[test]
#[rustfmt::skip]
fn missing_evidence_is_not_healthy() {
    assert_table(3, NAMED, &[
        (&[Silent(3)], THIRD_IS_UNKNOWN),
        (&[Unexamined(3)], THIRD_IS_UNKNOWN),
        (&[Asleep, NoInventory(3)], THIRD_IS_UNKNOWN),
        (&[Silent(2), Silent(3)], "unknown unknown unknown [] redundant:2? redundant:3?"),
        (&[Stale], "unknown unknown unknown [] available:1?"),
        // The index of a new replica counts only without a majority of established ones.
        (&[Provisional(1), At(1, 11)], HEALTHY),
        (&[Provisional(1), Provisional(2), At(3, 9)], THIRD_IS_UNKNOWN),
    ]);
    assert_table(3, CATALOG, &[(&[], HEALTHY), (&[NoEntry(3)], THIRD_IS_UNKNOWN)]);
}

#[test]
fn database_whose_nodes_are_silent_is_not_expected_in_the_archive() {
    let mut cluster = Cluster::new(5, NAMED);
    cluster.record.nodes.truncate(3);
    cluster.apply(Asleep);
    let records = [Arc::new(cluster.record.clone())];
    for (silent, expected) in [(1, 1), (2, 1), (3, 0)] {
        cluster.apply(Silent(silent));
        let clean = clean_databases(&cluster.checks, &records, &cluster.evidence);
        assert_eq!(clean.unwrap().len(), expected, "without node {silent}");
    }
}

#[test]
#[rustfmt::skip]
fn availability_needs_a_majority_and_a_leader() {
    assert_table(3, NAMED, &[
        (&[Corrupt(2), Corrupt(3)], "no no unknown [] available:3!"),
        (&[Asleep, Full(2, true), Full(3, true)], "no no unknown [] available:2 available:3"),
        (&[At(2, 9), At(3, 9)], "yes no yes [] redundant:2 redundant:3"),
        (&[Leaderless(1)], "no no unknown [] available:1!"),
    ]);
    // A failing check already explains the default database.
    assert_table(3, GroupId::DEFAULT, &[
        (&[Critical(2, Check::Service), Critical(3, Check::Service)], "no no unknown []"),
        (&[Leaderless(1), Critical(1, Check::Leader)], "no yes yes [123]"),
    ]);
}

#[test]
#[rustfmt::skip]
fn checks_impair_replicas_or_break_promises() {
    let slow = |node| Warning(node, Check::DiskSlow);
    assert_table(3, NAMED, &[
        (&[Warning(3, Check::DiskSpace)], "yes yes yes [123]"),
        (&[Critical(3, Check::DiskSpace)], "yes no yes [3]"),
        (&[Warning(3, Check::DiskSpace), Critical(3, Check::DiskSpace)], "yes no yes [3]"),
        (&[NewerCheck(3)], "yes no yes [3]"),
        (&[NotRun(3, Check::DiskSpace)], THIRD_IS_UNKNOWN),
        (&[CriticalIn(3, Check::Service, "acme")], "yes no yes [3]"),
        (&[CriticalIn(3, Check::Service, "other")], "yes yes yes [123]"),
        (&[slow(2), slow(3)], "yes no yes []"),
        (&[Corrupt(2), slow(3), Silent(3)], "unknown no unknown [] redundant:2 redundant:3?"),
        (&[Corrupt(2), Critical(3, Check::DiskHung), slow(3)], "no no unknown [] available:3!"),
        (&[Warning(1, Check::AutoRestore)], "no yes yes [123]"),
        (&[Warning(1, Check::MountLease)], "yes no yes [123]"),
        (&[Warning(1, Check::Backup)], "yes yes no [123]"),
        (&[NotRun(1, Check::Backup)], "yes yes unknown [123]"),
    ]);
}

#[test]
#[rustfmt::skip]
fn redundancy_follows_the_voters_and_the_intent() {
    assert_table(1, NAMED, &[(&[], "yes none yes [1]")]);
    assert_table(2, GroupId::DEFAULT, &[
        (&[ElectionSeconds(2, 13)], "yes none yes [12]"),
        (&[IntendedSize(3)], "yes no yes [] redundant:1"),
    ]);
    assert_table(3, NAMED, &[
        (&[IntendedReplicas(2)], "yes none yes [123]"),
        (&[Voters(3, &[&[1, 2]])], "yes no yes [3] redundant:1"),
        (&[Voters(3, &[&[3]]), At(3, 9)], THIRD_IS_REPORTED),
        (&[Voters(3, &[&[]])], HEALTHY),
        (&[CannotReach(3, 2)], "yes no yes [23] unreachable:3"),
        (&[ElectionSeconds(3, 12)], HEALTHY),
        (&[ElectionSeconds(3, 13)], "yes no yes [123] redundant:3"),
    ]);
    assert_table(4, GroupId::DEFAULT, &[
        (&[NonVoter(4), CannotReach(4, 1), ElectionSeconds(4, 13)], "yes yes yes [1234]"),
        (&[NonVoter(4), At(4, 9)], "yes yes yes [1234] redundant:4"),
        (&[Voters(4, &[&[1, 2, 3], &[1, 2, 4]]), Corrupt(4)], "yes no yes [34] redundant:4"),
    ]);
    assert_table(5, NAMED, &[
        (&[Corrupt(5)], "yes yes yes [12345] redundant:5"),
        (&[Corrupt(4), Corrupt(5)], "yes no yes [45] redundant:4 redundant:5"),
    ]);
}

#[test]
#[rustfmt::skip]
fn archive_must_have_the_due_commits() {
    let late = "yes yes no [123] recoverable:1";
    let early = "yes yes unknown [123] recoverable:1?";
    for group in [GroupId::DEFAULT, CATALOG, NAMED] {
        assert_table(3, group, &[
            (&[UnarchivedSeconds(1)], HEALTHY),
            (&[Archived(9), NoArchive], "yes yes none [123]"),
            (&[Archived(9)], late),
            (&[Archived(9), UnarchivedSeconds(300)], "yes yes no [123] recoverable:1!"),
            (&[Archived(9), Provisional(1), Provisional(2)], early),
            (&[Archived(0), UnarchivedSeconds(7)], early),
            (&[Archived(0), UnarchivedSeconds(8)], late),
            (&[Withdrawn, UnarchivedSeconds(7)], HEALTHY),
            (&[Withdrawn, UnarchivedSeconds(8)], late),
        ]);
    }
}

#[test]
#[rustfmt::skip]
fn state_of_a_record_decides_what_is_promised() {
    assert_table(3, NAMED, &[
        (&[Creating], HEALTHY),
        (&[Creating, Failing], "no no no [] available:1!"),
        (&[JustCreated, Archived(9)], HEALTHY),
        (&[Restoring], "no no no [] available:1"),
        (&[Moving], HEALTHY),
        (&[Moving, Failing], "yes yes yes [123] redundant:1"),
        (&[Deleted, Restoring], HEALTHY),
        (&[Deleted, Archived(9)], HEALTHY),
        (&[Deleted, Corrupt(3)], THIRD_IS_REPORTED),
        (&[Deleted, Corrupt(2), Corrupt(3)], HEALTHY),
    ]);
}

#[track_caller]
fn assert_table(size: u64, group: GroupId, rows: &[(&[Change], &str)]) {
    for (changes, expected) in rows {
        let mut cluster = Cluster::new(size, group);
        for change in *changes {
            cluster.apply(*change);
        }
        assert_eq!(cluster.judge(), *expected, "{group:?}: {changes:?}");
    }
}

/// The input of the judge for one group.
struct Cluster {
    group: GroupId,
    nodes: NodeList,
    evidence: BTreeMap<String, Evidence>,
    checks: ClusterHealth,
    intent: Intent,
    record: DatabaseRecord,
    is_stale: bool,
}

impl Cluster {
    /// Every node votes, and node 1 leads. All replicas and the archive are at index 10.
    fn new(size: u64, group: GroupId) -> Self {
        let voters: BTreeMap<_, _> = (1..=size).map(|id| (id, id.to_string())).collect();
        let mut cluster = Self {
            group,
            nodes: NodeList::default(),
            evidence: BTreeMap::new(),
            checks: ClusterHealth::default(),
            intent: Intent {
                size: voters.len(),
                departed: Vec::new(),
                replicas: voters.len(),
                is_archived: true,
                has_auto_backup: false,
                awaits_first_write: false,
            },
            record: DatabaseRecord {
                created_at: SystemTime::UNIX_EPOCH,
                nodes: voters.values().cloned().collect(),
                group: Some(group),
                source: None,
                ..DatabaseRecord::new(1.into(), "acme".parse().unwrap(), Source::Empty)
            },
            is_stale: false,
        };
        for (raft_id, name) in voters.clone() {
            let node = Node {
                member: MemberStatus {
                    raft_id,
                    name: name.clone(),
                    voter: true,
                    ..MemberStatus::default()
                },
                is_reachable: true,
                has_slow_disk: false,
                report: Arc::default(),
            };
            cluster.nodes.0.insert(name, node);
            cluster.node(raft_id).has_current_inventory = true;
            *cluster.replica(raft_id) = ReplicaEvidence {
                raft_id: Some(raft_id),
                voters: vec![voters.clone()],
                archived_index: 10,
                is_open: true,
                is_leader: raft_id == 1,
                ..ReplicaEvidence::default()
            };
            cluster.apply(At(raft_id, 10));
        }
        cluster
    }

    fn node(&mut self, id: u64) -> &mut Evidence {
        self.evidence.entry(id.to_string()).or_default()
    }

    fn replica(&mut self, id: u64) -> &mut ReplicaEvidence {
        let group = self.group;
        self.node(id).replicas.entry(group).or_default()
    }

    fn fail(&mut self, id: u64, check: impl Into<Topic>, database: Option<&str>, problem: Problem) {
        self.checks.add(check, &id.to_string(), database, problem);
    }

    fn apply(&mut self, change: Change) {
        let group = self.group;
        let all = 1..=self.nodes.0.len() as u64;
        match change {
            Silent(id) => drop(self.evidence.remove(&id.to_string())),
            Removed(id) => {
                self.nodes.0.remove(&id.to_string());
                self.apply(Silent(id));
            }
            NonVoter(id) => {
                self.nodes.0.get_mut(&id.to_string()).unwrap().member.voter = false;
                all.for_each(|other| drop(self.replica(other).voters[0].remove(&id)));
            }
            CannotReach(id, other) => self.node(id).unreachable.push(other),
            NoInventory(id) => self.node(id).has_current_inventory = false,
            Full(id, is_pinned) => {
                self.node(id).occupants = Some(vec![OTHER]);
                self.node(1).replicas.entry(OTHER).or_default().is_pinned = is_pinned;
            }
            ElectionSeconds(id, time) => self.node(id).election_timeout = Duration::from_secs(time),
            Critical(id, check) => self.fail(id, check, None, Problem::critical("", "")),
            Warning(id, check) => self.fail(id, check, None, Problem::warning("", "")),
            CriticalIn(id, check, name) => {
                self.fail(id, check, Some(name), Problem::critical("", ""));
            }
            NewerCheck(id) => self.fail(id, "new".to_owned(), None, Problem::critical("", "")),
            NotRun(id, check) => self.checks.add_pending(check, &id.to_string()),
            Asleep => all.for_each(|id| self.apply(NoEntry(id))),
            NoEntry(id) => drop(self.node(id).replicas.remove(&group)),
            Corrupt(id) => self.node(id).report.broken.extend([group]),
            OtherRaftId(id) => self.replica(id).raft_id = Some(99),
            Closed(id) => self.replica(id).is_open = false,
            Unexamined(id) => *self.replica(id) = ReplicaEvidence::default(),
            Leaderless(id) => {
                self.replica(id).is_leader = false;
                self.replica(id).is_leaderless = true;
            }
            Provisional(id) => self.replica(id).is_provisional = true,
            At(id, index) => {
                self.replica(id).applied_index = index;
                self.replica(id).due = Some(Indexes {
                    applied: index,
                    commit: index,
                });
            }
            Voters(id, sets) => {
                let named = |set: &&[u64]| set.iter().map(|id| (*id, id.to_string())).collect();
                self.replica(id).voters = sets.iter().map(named).collect();
            }
            Archived(index) => all.for_each(|id| self.replica(id).archived_index = index),
            Withdrawn => self.replica(1).archived_index = 0,
            UnarchivedSeconds(age) => {
                self.replica(1).unarchived_for = Some(Duration::from_secs(age));
            }
            NoArchive => self.intent.is_archived = false,
            IntendedSize(size) => self.intent.size = size,
            IntendedReplicas(replicas) => self.intent.replicas = replicas,
            JustCreated => self.record.created_at += Duration::from_secs(1),
            Deleted => self.record.deleted_at = Some(SystemTime::UNIX_EPOCH),
            Creating => self.record.source = Some(Source::Empty),
            Restoring => self.record.source = Some(Source::Archive),
            Moving => self.record.target.clone_from(&self.record.nodes),
            Failing => self.record.failure = Some(String::new()),
            Stale => self.is_stale = true,
        }
    }

    /// Returns the outcome in the notation of the tables.
    fn judge(self) -> String {
        let survey = Survey::new(&self.nodes, &self.evidence, &self.checks);
        let mut judge = Judge::new(&survey, &self.nodes, "1", self.intent, &self.checks);
        if self.group == NAMED {
            judge.judge_record(&self.record, SystemTime::UNIX_EPOCH + RECENT);
        } else {
            judge.judge_shared(self.group);
        }
        for (name, node) in &self.evidence {
            judge.judge_election_timeout(name, node.election_timeout);
        }
        if self.is_stale {
            judge.doubt(DEFAULT_NAME);
        }
        let health = judge.health;
        let verdicts = Promise::ALL.map(|promise| health.promises[promise].verdict.name());
        let stoppable = health.stop.iter().filter(|(_, stop)| stop.verdict.passes());
        let stoppable: String = stoppable.map(|(node, _)| node.as_str()).collect();
        let mut words = vec![verdicts.join(" "), format!("[{stoppable}]")];
        for finding in &health.findings[self.checks.findings.len()..] {
            let mark = match finding.problem.severity {
                Severity::Warning => "",
                Severity::Critical => "!",
            };
            words.push(format!("{}:{}{mark}", finding.check.name(), finding.node));
        }
        for PendingCheck { check, node } in &health.pending[self.checks.pending.len()..] {
            words.push(format!("{}:{node}?", check.name()));
        }
        words.join(" ")
    }
}

const HEALTHY: &str = "yes yes yes [123]";
const THIRD_IS_REPORTED: &str = "yes no yes [3] redundant:3";
const THIRD_IS_UNKNOWN: &str = "yes unknown yes [3] redundant:3?";
const CATALOG: GroupId = GroupId(7);
const NAMED: GroupId = GroupId(8);
const OTHER: GroupId = GroupId(9);
