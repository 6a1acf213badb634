//! Derives the three promises from the fitness of every replica. Nothing here waits or does I/O.
//!
//! A failing check already explains a node that is down. The judge adds a finding, under the name
//! of the promise, for what only the comparison of the replicas shows.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use super::fitness::{Fitness, Replicas, Subject, Survey};
use crate::catalog::{CATALOG_NAME, DEFAULT_NAME};
use crate::peers::evidence::RECENT;
use crate::peers::nodes::NodeList;
use crate::record::{DatabaseRecord, DatabaseState};
use wallaby_api::remedy::quote;
use wallaby_mutants::Bug;
use wallaby_runtime::health::checks::{Check, Effect, Problem, recover_command};
use wallaby_runtime::health::promises::{Capacity, Judgement, Promise, Verdict};
use wallaby_runtime::health::report::{ClusterHealth, PendingCheck};
use wallaby_transport::GroupId;

/// What the operator has asked of the cluster.
pub(super) struct Intent {
    /// The intended number of voters.
    pub(super) size: usize,
    /// The voters that count for `size`, although they were reaped or have left.
    pub(super) departed: Vec<String>,
    /// `--database-replicas`.
    pub(super) replicas: usize,
    pub(super) is_archived: bool,
    /// Whether `--auto-backup` covers all data, which it cannot with named databases.
    pub(super) has_auto_backup: bool,
    /// Whether `--auto-backup` waits for the first write to the default database.
    pub(super) awaits_first_write: bool,
}

/// Accumulates the verdicts on all databases.
pub(super) struct Judge<'a> {
    survey: &'a Survey<'a>,
    nodes: &'a NodeList,
    /// The node that a finding names if it concerns no other.
    own: &'a str,
    intent: Intent,
    health: ClusterHealth,
}

impl<'a> Judge<'a> {
    /// Starts from the failing and pending `checks`.
    pub(super) fn new(
        survey: &'a Survey<'a>,
        nodes: &'a NodeList,
        own: &'a str,
        intent: Intent,
        checks: &ClusterHealth,
    ) -> Self {
        let mut health = checks.clone();
        let promises = &mut health.promises;
        promises[Promise::Available] = Judgement::kept("every database serves reads and writes");
        promises[Promise::Redundant] = Judgement::kept("any one node can be lost");
        promises[Promise::Recoverable] = if intent.is_archived {
            Judgement::kept("the archive lacks at most 10 s of writes")
        } else if intent.has_auto_backup && intent.awaits_first_write {
            Judgement {
                verdict: Verdict::NotIntended,
                reason: "the database is empty; --auto-backup starts with its first write".into(),
            }
        } else if intent.has_auto_backup {
            Judgement::kept("--auto-backup stores a backup at each interval")
        } else {
            Judgement {
                verdict: Verdict::NotIntended,
                reason: "the data is not backed up; add --archive URL".to_owned(),
            }
        };
        let safe = || Judgement::kept("every database keeps its quorum");
        health.stop = BTreeMap::from_iter(nodes.0.keys().map(|name| (name.clone(), safe())));
        let mut judge = Self {
            survey,
            nodes,
            own,
            intent,
            health,
        };
        judge.weigh_checks(checks);
        for [one, other] in survey.cuts() {
            let cause = format!("Nodes {one} and {other} cannot reach each other.");
            let remedy = "Repair the network between their Raft addresses, which use UDP.";
            let problem = Problem::warning(cause, remedy);
            judge.health.add(Check::Unreachable, other, None, problem);
        }
        judge
    }

    fn weigh_checks(&mut self, checks: &ClusterHealth) {
        for PendingCheck { check, node } in &checks.pending {
            if let Some(Effect::Breaks(promise)) = check.effect(None) {
                let reason = || match check.name() {
                    _ if *check == Check::AutoBackup => {
                        format!("node {node} has not seen a stored automatic backup yet")
                    }
                    check => format!("the check `{check}` has not run on node {node} yet"),
                };
                self.health.promises[promise].lower(Verdict::Unknown, reason);
            }
        }
        for finding in &checks.findings {
            let (check, node) = (finding.check.name(), &finding.node);
            let reason = || {
                if finding.check == Check::Leader {
                    format!("node {node} knows no leader that has a quorum")
                } else {
                    format!("the check `{check}` fails on node {node}")
                }
            };
            if let Some(stop) = self.health.stop.get_mut(node)
                && let Some((_, reason)) = FORBID_WIPE.iter().find(|(it, _)| finding.check == *it)
            {
                stop.lower(Verdict::NotIntended, || (*reason).to_owned());
            }
            if let Some(Effect::Breaks(promise)) = finding.effect() {
                self.health.promises[promise].lower(Verdict::Broken, reason);
                for database in &finding.databases {
                    self.health
                        .mark_database(database, promise, Verdict::Broken);
                }
            }
        }
    }

    /// Withdraws every promise, because this node may not know all members or all databases.
    pub(super) fn doubt(&mut self, database: &str) {
        let own = self.own;
        let reason = || format!("node {own} has no leader, or is not up to date with it");
        self.lower_all(database, Verdict::Unknown, reason);
        self.health.add_pending(Promise::Available, own);
    }

    /// Lets this node be stopped. No cluster needs a node that still waits for one.
    pub(super) fn release_empty_node(&mut self) {
        let safe = Judgement::kept("it has no data, and belongs to no cluster");
        self.health.stop.insert(self.own.to_owned(), safe);
    }

    /// A voter withholds its vote for its election timeout, which must fit into a failover.
    pub(super) fn judge_election_timeout(&mut self, node: &str, timeout: Duration) {
        let votes = self.nodes.0.get(node).is_some_and(|node| node.member.voter);
        if votes && self.intent.size >= REDUNDANT_SIZE && timeout > ELECTION_TIMEOUT_MAX {
            // The node can still be stopped, because the remedy needs that.
            let reason = || "a failover can take more than 30 s".to_owned();
            self.health.promises[Promise::Redundant].lower(Verdict::Broken, reason);
            let problem = Problem::warning(
                format!("The node waits for {timeout:?} before it replaces a lost leader."),
                "Lower --raft-election-timeout to at most 12s.",
            );
            self.health.add(Promise::Redundant, node, None, problem);
        }
    }

    /// A node that could not get its data back may be stopped, as the remedies need, but not wiped.
    pub(super) fn judge_capacity(&mut self, node: &str, capacity: Capacity) {
        let Capacity::Lacks(bytes) = capacity else {
            return;
        };
        let mib = bytes.div_ceil(1 << 20);
        let reason =
            format!("the volume of node {node} lacks {mib} MiB for restoring its databases");
        if let Some(stop) = self.health.stop.get_mut(node) {
            stop.lower(Verdict::NotIntended, || reason.clone());
        }
        let votes = self.nodes.0.get(node).is_some_and(|node| node.member.voter);
        if votes && !self.health.fails(Check::DiskSpace, node) {
            let problem = Problem::warning(
                format!("Backups are not affected, but {reason}."),
                "Enlarge the volume, remove other files from it, or run VACUUM after deleting \
                 data. See: wallaby help limits",
            );
            self.health.add(Promise::Recoverable, node, None, problem);
        }
        self.health.promises[Promise::Recoverable].lower(Verdict::Broken, || reason);
    }

    /// Judges the default database or the catalog, of which every member has a replica.
    pub(super) fn judge_shared(&mut self, group: GroupId) {
        let members: Vec<String> = self.nodes.0.keys().cloned().collect();
        let mut voters = members.clone();
        voters.retain(|name| self.nodes.0[name].member.voter);
        let subject = Subject {
            name: if group == GroupId::DEFAULT {
                DEFAULT_NAME
            } else {
                CATALOG_NAME
            },
            group,
            voters: &voters,
            readers: &members,
            can_sleep: false,
        };
        let replicas = self.survey.examine(&subject);
        self.judge_group(subject.name, &replicas, self.intent.size);
        if group == GroupId::DEFAULT || !wallaby_mutants::is(Bug::UnarchivedCommitsIgnored) {
            self.judge_archive(subject.name, &replicas);
        }
    }

    pub(super) fn judge_record(&mut self, record: &DatabaseRecord, now: SystemTime) {
        let is_deleted = record.deleted_at.is_some();
        let name = &record.label();
        let Some(key) = record.key() else {
            return self.judge_without_group(record);
        };
        let replicas = self.survey.examine(&Subject {
            name,
            group: key.id,
            voters: &record.nodes,
            readers: &[],
            can_sleep: true,
        });
        // Deleting is a remedy for a lost quorum. Any other must survive its retention.
        if is_deleted && replicas.quorum() == Verdict::Broken {
            return;
        }
        self.judge_group(name, &replicas, self.intent.size.min(self.intent.replicas));
        let is_new = now
            .duration_since(record.created_at)
            .is_ok_and(|age| age < RECENT);
        if !is_deleted && !is_new && !wallaby_mutants::is(Bug::UnarchivedCommitsIgnored) {
            self.judge_archive(name, &replicas);
        }
        if let Some(failure) = record
            .failure
            .as_ref()
            .filter(|_| !record.target.is_empty())
        {
            let cause = format!("The replicas cannot be moved: {failure}.");
            let remedy = "The cluster keeps trying. Check the nodes that they are moving to.";
            self.report(
                Promise::Redundant,
                self.own,
                name,
                Problem::warning(cause, remedy),
            );
        }
    }

    fn judge_without_group(&mut self, record: &DatabaseRecord) {
        let name = record.name.as_str();
        let problem = match (record.state(), &record.failure) {
            // No client has been told yet that a database which is being created exists.
            (DatabaseState::Deleted, _) | (DatabaseState::Creating, None) => return,
            (_, Some(failure)) => Problem::critical(
                format!("The database has no replicas: {failure}."),
                "The cluster keeps trying. Remove the cause, or delete the database.",
            ),
            (_, None) => Problem::warning(
                "The database is not restored yet.",
                "Wait. A database that a client asks for is restored first.",
            ),
        };
        self.judge_absent(name, problem);
    }

    /// Judges a database that has no group.
    pub(super) fn judge_absent(&mut self, name: &str, problem: Problem) {
        self.lower_all(name, Verdict::Broken, || "it has no replicas".to_owned());
        self.report(Promise::Available, self.own, name, problem);
    }

    /// Judges the availability and the redundancy of a group that should have `size` voters.
    fn judge_group(&mut self, name: &str, replicas: &Replicas<'_>, size: usize) {
        let reason = |without: &str| {
            let others = replicas.voters().filter(|(node, _)| *node != without);
            match others.max_by_key(|(_, fitness)| *fitness) {
                Some((node, fitness)) if fitness != Fitness::Complete => {
                    format!("the replica on node {node} {}", fitness.describe())
                }
                _ if replicas.size() < REDUNDANT_SIZE => "it has too few voters".to_owned(),
                _ => "some of its nodes cannot reach each other".to_owned(),
            }
        };
        let quorum = replicas.quorum();
        self.lower(Promise::Available, name, quorum, || reason(""));
        let unaffected = if self.intent.is_archived {
            "what was archived is not affected"
        } else {
            "existing backups are not affected"
        };
        let is_leaderless = replicas.is_leaderless() && name != DEFAULT_NAME;
        let is_out = quorum == Verdict::Broken || is_leaderless;
        // An outage loses no backup.
        let recoverable = if is_out { Verdict::Unknown } else { quorum };
        self.lower(Promise::Recoverable, name, recoverable, || {
            if is_out {
                format!("cannot be confirmed without a leader; {unaffected}")
            } else {
                reason("")
            }
        });
        if size < REDUNDANT_SIZE {
            self.waive_redundancy(replicas);
        } else {
            for node in self.nodes.0.keys() {
                let verdict = replicas.quorum_without(node);
                self.lower(Promise::Redundant, name, verdict, || reason(node));
                if let Some(stop) = self.health.stop.get_mut(node) {
                    stop.lower(verdict, || format!("database {name}: {}", reason(node)));
                }
            }
        }
        if quorum == Verdict::Broken {
            return self.explain_lost_quorum(name, replicas);
        }
        if is_leaderless {
            let why = || "it has no leader".to_owned();
            self.lower(Promise::Available, name, Verdict::Broken, why);
            self.lower(Promise::Redundant, name, Verdict::Broken, why);
            self.lower_stops(name, Verdict::Broken, why);
            let problem = Problem::critical("The database has no leader.", NO_LEADER_REMEDY);
            self.report(Promise::Available, self.own, name, problem);
        }
        self.explain_replicas(name, replicas);
        self.explain_size(name, replicas.size(), size.min(REDUNDANT_SIZE));
    }

    fn waive_redundancy(&mut self, replicas: &Replicas<'_>) {
        let reason = || match self.intent.size {
            1 => "the cluster has one voter, and no redundancy".to_owned(),
            2 => "the cluster has two voters, and no redundancy".to_owned(),
            _ => "with --database-replicas below 3, named databases have no redundancy".to_owned(),
        };
        self.health.promises[Promise::Redundant].lower(Verdict::NotIntended, reason);
        for (node, _) in replicas.voters() {
            if let Some(stop) = self.health.stop.get_mut(node) {
                stop.lower(Verdict::NotIntended, reason);
            }
        }
    }

    fn explain_lost_quorum(&mut self, name: &str, replicas: &Replicas<'_>) {
        // All databases that have lost the same nodes then share one finding.
        let worst = replicas
            .voters()
            .max_by_key(|(node, fitness)| (*fitness, *node));
        let problem = match worst {
            // The checks of the nodes describe the default database.
            _ if name == DEFAULT_NAME && !self.health.findings.is_empty() => return,
            Some((_, Fitness::CrowdedOut)) => return self.explain_replicas(name, replicas),
            _ => Problem::critical(
                "No majority of the replicas is reachable and intact.",
                format!(
                    "Start the nodes that are down, and fix the other problems. Only if their \
                     data or their logs are lost for good, run {}.",
                    recover_command(&self.survey.silent())
                ),
            ),
        };
        let node = worst.map_or(self.own, |(node, _)| node);
        self.report(Promise::Available, node, name, problem);
    }

    fn explain_replicas(&mut self, name: &str, replicas: &Replicas<'_>) {
        for (node, fitness) in replicas.members() {
            let remedy = match fitness {
                Fitness::Complete | Fitness::Fragile | Fitness::Down => continue,
                Fitness::Unknown | Fitness::Suspect => {
                    self.health.add_pending(Promise::Redundant, node);
                    self.health
                        .mark_database(name, Promise::Redundant, Verdict::Unknown);
                    continue;
                }
                Fitness::Behind => {
                    "Stop no other node until it has caught up. If it does not, check the node's \
                     log, CPU, disk and network."
                }
                Fitness::CrowdedOut => &format!(
                    "Raise --database-max-open, or end the work that keeps databases open: {}.",
                    self.survey.holders(node)
                ),
                Fitness::Lost => REPAIR_REMEDY,
            };
            let cause = format!("The replica on node {node} {}.", fitness.describe());
            let promise = if replicas.quorum() == Verdict::Broken {
                Promise::Available
            } else {
                Promise::Redundant
            };
            self.report(promise, node, name, Problem::warning(cause, remedy));
        }
    }

    fn explain_size(&mut self, name: &str, size: usize, wanted: usize) {
        let voters = self.nodes.0.values().filter(|node| node.member.voter);
        let problem = if size < wanted && name == DEFAULT_NAME {
            let intended = self.intent.size;
            let departed = self.intent.departed.iter().take(intended - size);
            let commands = departed.map(|name| format!("wallaby members remove {}", quote(name)));
            let commands = commands.collect::<Vec<_>>().join("; ");
            let remedy = if commands.is_empty() {
                "Wait for the change of the members to finish.".to_owned()
            } else {
                format!(
                    "Start the nodes that were reaped or have left with --join, or add others. A \
                     node that a recovery left behind needs an empty data directory. To keep the \
                     smaller cluster, run: {commands}"
                )
            };
            Problem::warning(
                format!("The cluster has only {size} of its {intended} voters."),
                remedy,
            )
        } else if size < wanted.min(voters.count()) {
            Problem::warning(
                format!("The database has only {size} of {wanted} replicas."),
                "The cluster adds one as soon as a voter is running and has disk space.",
            )
        } else {
            return;
        };
        self.report(Promise::Redundant, self.own, name, problem);
    }

    fn judge_archive(&mut self, name: &str, replicas: &Replicas<'_>) {
        if !self.intent.is_archived {
            return;
        }
        let (verdict, age) = replicas.archive();
        if let Some(archive) = &mut self.health.archive {
            let age_ms = age.and_then(|age| u64::try_from(age.as_millis()).ok());
            archive.unarchived_ms = archive.unarchived_ms.max(age_ms);
        }
        let reason = || "the archive has not confirmed its last commits".to_owned();
        self.lower(Promise::Recoverable, name, verdict, reason);
        if verdict == Verdict::Unknown {
            self.health.add_pending(Promise::Recoverable, self.own);
        } else if verdict == Verdict::Broken {
            let cause = "Commits have not reached the archive in time. Losing all nodes now would \
                         lose them.";
            let remedy = "The cluster keeps uploading. Check the object store, the network path \
                          to it, and --archive-rate.";
            let problem = if age >= Some(UNARCHIVED_CRITICAL_AGE) {
                Problem::critical(cause, remedy)
            } else {
                Problem::warning(cause, remedy)
            };
            self.report(Promise::Recoverable, self.own, name, problem);
        }
    }

    fn lower(&mut self, promise: Promise, name: &str, verdict: Verdict, why: impl Fn() -> String) {
        if !verdict.passes() {
            self.health.promises[promise].lower(verdict, || format!("database {name}: {}", why()));
            self.health.mark_database(name, promise, verdict);
        }
    }

    fn lower_all(&mut self, name: &str, verdict: Verdict, why: impl Fn() -> String) {
        for promise in Promise::ALL {
            self.lower(promise, name, verdict, &why);
        }
        self.lower_stops(name, verdict, why);
    }

    fn lower_stops(&mut self, name: &str, verdict: Verdict, why: impl Fn() -> String) {
        for stop in self.health.stop.values_mut() {
            stop.lower(verdict, || format!("database {name}: {}", why()));
        }
    }

    fn report(&mut self, promise: Promise, node: &str, database: &str, problem: Problem) {
        self.health.add(promise, node, Some(database), problem);
    }

    pub(super) fn finish(mut self) -> ClusterHealth {
        self.health.sort();
        self.health
    }
}

/// The fewest voters of which one can be lost.
const REDUNDANT_SIZE: usize = 3;
/// The checks whose failure means that a node must keep its data, each with the reason.
const FORBID_WIPE: [(Check, &str); 3] = [
    (
        Check::Divergence,
        "it may have commits that the other nodes lack",
    ),
    (Check::JoinUser, "its --join-as would not let it join again"),
    (
        Check::ArchiveUrl,
        "it would not start with the URL of its archive",
    ),
];
/// Leaves time for a second election, as after a recent restart, within the promised 30 s.
const ELECTION_TIMEOUT_MAX: Duration = Duration::from_secs(12);
const UNARCHIVED_CRITICAL_AGE: Duration = Duration::from_secs(300);
const REPAIR_REMEDY: &str = "The cluster repairs this. Stop no other node until it has. If the \
    node was started from an old copy of its data, start it with an empty directory instead.";
const NO_LEADER_REMEDY: &str = "Check that a majority of its nodes is running, and that they have \
                                not reached --database-max-open.";

#[cfg(test)]
mod tests;
