//! Decides from the evidence of all nodes which replicas of a group can be counted on.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::peers::evidence::{Indexes, RECENT, ReplicaEvidence};
use crate::peers::messages::Evidence;
use crate::peers::nodes::NodeList;
use wallaby_mutants::Bug;
use wallaby_runtime::health::checks::Effect;
use wallaby_runtime::health::promises::Verdict;
use wallaby_runtime::health::report::ClusterHealth;
use wallaby_transport::GroupId;

/// Whether a replica can be counted on, from best to worst.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Fitness {
    Complete,
    /// Its node has not answered, or has not examined the replica since it started.
    Unknown,
    /// It serves, but a failing check says that it might not carry a failover.
    Fragile,
    /// It fails such a check, and is not even known to serve.
    Suspect,
    /// It lacks entries that are due, or has lost contact with its leader.
    Behind,
    /// It sleeps, and its node cannot close another for it.
    CrowdedOut,
    /// It is missing or corrupt, or is not the member that the group expects.
    Lost,
    /// A failing check says that the replica or its node does not work.
    Down,
}

impl Fitness {
    /// The fitness of a replica to which both apply.
    fn and(self, other: Self) -> Self {
        match (self.min(other), self.max(other)) {
            (Self::Unknown, Self::Fragile) => Self::Suspect,
            (_, worse) => worse,
        }
    }

    const fn is_known(self) -> bool {
        !matches!(self, Self::Unknown | Self::Suspect)
    }

    /// Completes "the replica on node N".
    pub(super) const fn describe(self) -> &'static str {
        match self {
            Self::Complete => "is complete",
            Self::Unknown => "has not been examined yet",
            Self::Fragile => "might not carry a failover",
            Self::Suspect => "fails a check, and has not been examined yet",
            Self::Behind => "is behind",
            Self::CrowdedOut => "cannot be opened, because all open databases are in use",
            Self::Lost => "is missing or corrupt",
            Self::Down => "is out of service",
        }
    }
}

/// A database as the catalog or the membership of the cluster describes it.
pub(super) struct Subject<'a> {
    pub(super) name: &'a str,
    pub(super) group: GroupId,
    /// The nodes that have a vote, unless a replica knows better.
    pub(super) voters: &'a [String],
    /// The nodes that need a replica even if they have no vote.
    pub(super) readers: &'a [String],
    pub(super) can_sleep: bool,
}

/// The answers of all nodes.
pub(super) struct Survey<'a> {
    nodes: &'a NodeList,
    evidence: &'a BTreeMap<String, Evidence>,
    /// What the checks say about a node, and with a database's name about one of its replicas.
    impaired: BTreeMap<(&'a str, Option<&'a str>), Fitness>,
    /// The nodes that cannot open another replica.
    full: BTreeSet<&'a str>,
    /// The pairs of voters of which at least one cannot reach the other.
    cuts: BTreeSet<[&'a str; 2]>,
}

impl<'a> Survey<'a> {
    pub(super) fn new(
        nodes: &'a NodeList,
        evidence: &'a BTreeMap<String, Evidence>,
        checks: &'a ClusterHealth,
    ) -> Self {
        let mut impaired = BTreeMap::new();
        for pending in &checks.pending {
            if pending.check.effect(None).is_some_and(Effect::impairs) {
                impaired.insert((&*pending.node, None), Fitness::Unknown);
            }
        }
        for finding in &checks.findings {
            let fitness = match finding.effect() {
                Some(Effect::Disables) => Fitness::Down,
                Some(Effect::Weakens) => Fitness::Fragile,
                Some(Effect::Breaks(_)) | None => continue,
            };
            let databases = finding.databases.iter().map(|name| Some(&**name));
            for database in databases.chain(finding.databases.is_empty().then_some(None)) {
                let known = impaired.entry((&*finding.node, database));
                let known = known.or_insert(fitness);
                *known = fitness.and(*known);
            }
        }
        let is_pinned = |group: &GroupId| {
            let mut replicas = evidence
                .values()
                .filter_map(|node| node.replicas.get(group));
            replicas.any(|replica| replica.is_pinned)
        };
        let full = evidence.iter().filter(|(_, node)| {
            let occupants = node.occupants.as_ref();
            occupants.is_some_and(|groups| groups.iter().all(is_pinned))
        });
        Self {
            nodes,
            evidence,
            impaired,
            full: full.map(|(name, _)| &**name).collect(),
            cuts: cuts(nodes, evidence),
        }
    }

    /// Describes the first databases that a full node cannot close, wherever they are busy.
    pub(super) fn holders(&self, node: &str) -> String {
        let groups = self
            .evidence
            .get(node)
            .and_then(|node| node.occupants.as_ref());
        let holders = groups.into_iter().flatten().filter_map(|group| {
            self.evidence
                .values()
                .find_map(|node| node.replicas.get(group)?.holder.as_deref())
        });
        Vec::from_iter(holders.take(HOLDERS_MAX)).join(", ")
    }

    /// The members that have not responded.
    pub(super) fn silent(&self) -> Vec<&'a str> {
        let members = self.nodes.0.keys();
        let silent = members.filter(|name| !self.evidence.contains_key(*name));
        silent.map(String::as_str).collect()
    }

    pub(super) const fn cuts(&self) -> &BTreeSet<[&'a str; 2]> {
        &self.cuts
    }

    pub(super) fn examine(&'a self, subject: &Subject<'a>) -> Replicas<'a> {
        let of = |node: &String| self.evidence.get(node)?.replicas.get(&subject.group);
        let newest = subject.voters.iter().filter_map(of);
        let newest = newest.filter(|replica| replica.voters.iter().any(|set| !set.is_empty()));
        let sets: Vec<Vec<_>> = match newest.max_by_key(|replica| replica.applied_index) {
            Some(newest) => (newest.voters.iter())
                .map(|set| set.iter().map(|(id, node)| (node, Some(*id))).collect())
                .collect(),
            None => vec![subject.voters.iter().map(|node| (node, None)).collect()],
        };
        let voters: BTreeSet<&String> = sets.iter().flatten().map(|(node, _)| *node).collect();
        let witnesses: Vec<_> = voters.iter().filter_map(|node| of(node)).collect();
        // A majority has seen every commit, so a new replica need not raise the demand.
        let established = witnesses
            .iter()
            .filter(|replica| replica.due.is_some() && !replica.is_provisional);
        let is_provisional = established.count() * 2 <= voters.len()
            && witnesses.iter().any(|replica| replica.is_provisional);
        let counted = witnesses
            .iter()
            .filter(|replica| is_provisional || !replica.is_provisional);
        let mut replicas = Replicas {
            due: counted
                .filter_map(|replica| replica.due)
                .max()
                .unwrap_or_default(),
            is_provisional,
            witnesses,
            voter_sets: Vec::new(),
            readers: Vec::new(),
            cuts: &self.cuts,
        };
        let judge = |(node, raft_id): (&'a String, Option<u64>)| {
            (&**node, self.fitness(subject, &replicas, node, raft_id))
        };
        let readers = subject.readers.iter().filter(|node| !voters.contains(node));
        let readers = readers.map(|node| judge((node, None))).collect();
        let sets = sets.into_iter();
        replicas.voter_sets = sets
            .map(|set| set.into_iter().map(judge).collect())
            .collect();
        replicas.readers = readers;
        replicas
    }

    fn fitness(
        &self,
        subject: &Subject<'_>,
        group: &Replicas<'_>,
        name: &str,
        raft_id: Option<u64>,
    ) -> Fitness {
        let of_replica = match self.evidence.get(name) {
            _ if subject.can_sleep && wallaby_mutants::is(Bug::LostReplicaCounted) => {
                Fitness::Complete
            }
            None if self.nodes.0.contains_key(name) => Fitness::Unknown,
            None => Fitness::Lost,
            Some(node) if node.report.broken.contains(&subject.group) => Fitness::Lost,
            Some(node) => match node.replicas.get(&subject.group) {
                Some(replica)
                    if subject.can_sleep && !replica.is_open && self.full.contains(name) =>
                {
                    Fitness::CrowdedOut
                }
                Some(replica) => group.fitness(replica, raft_id),
                None if !subject.can_sleep || !node.has_current_inventory => Fitness::Unknown,
                None if self.full.contains(name) => Fitness::CrowdedOut,
                None => group.fitness_at(0),
            },
        };
        let of_checks = [None, Some(subject.name)].map(|scope| self.impaired.get(&(name, scope)));
        of_checks
            .into_iter()
            .flatten()
            .copied()
            .fold(of_replica, Fitness::and)
    }
}

fn cuts<'a>(nodes: &'a NodeList, evidence: &BTreeMap<String, Evidence>) -> BTreeSet<[&'a str; 2]> {
    let voters = nodes.0.values().filter(|node| node.member.voter);
    let voters = voters.filter_map(|node| Some((&node.member, evidence.get(&node.member.name)?)));
    let mut cuts = BTreeSet::new();
    for (from, evidence) in voters.clone() {
        for (to, _) in voters.clone() {
            if evidence.unreachable.contains(&to.raft_id) {
                let mut pair = [&*from.name, &*to.name];
                pair.sort_unstable();
                cuts.insert(pair);
            }
        }
    }
    cuts
}

/// The replicas of one group, each with the name of its node.
pub(super) struct Replicas<'a> {
    /// A quorum needs a majority of each set.
    voter_sets: Vec<Vec<(&'a str, Fitness)>>,
    readers: Vec<(&'a str, Fitness)>,
    witnesses: Vec<&'a ReplicaEvidence>,
    due: Indexes,
    /// Whether `due` may include recent commits, which replicas and the archive may still lack.
    is_provisional: bool,
    cuts: &'a BTreeSet<[&'a str; 2]>,
}

impl<'a> Replicas<'a> {
    pub(super) fn voters(&self) -> impl Iterator<Item = (&'a str, Fitness)> {
        self.voter_sets.iter().flatten().copied()
    }

    pub(super) fn members(&self) -> impl Iterator<Item = (&'a str, Fitness)> {
        self.voters().chain(self.readers.iter().copied())
    }

    pub(super) fn size(&self) -> usize {
        self.voter_sets.iter().map(Vec::len).min().unwrap_or(0)
    }

    /// Whether a majority can vote now.
    pub(super) fn quorum(&self) -> Verdict {
        self.majority(|_, fitness| fitness <= Fitness::Behind, &BTreeSet::new())
    }

    /// Whether a majority of complete replicas that reach each other remains without `lost`.
    pub(super) fn quorum_without(&self, lost: &str) -> Verdict {
        let counts = |node: &str, fitness| node != lost && fitness <= Fitness::Unknown;
        self.majority(counts, self.cuts)
    }

    fn majority(
        &self,
        counts: impl Fn(&str, Fitness) -> bool,
        cuts: &BTreeSet<[&str; 2]>,
    ) -> Verdict {
        let has_majority = |with_unknown: bool| {
            self.voter_sets.iter().all(|set| {
                let usable = set.iter().filter(|(node, fitness)| {
                    counts(node, *fitness) && (with_unknown || fitness.is_known())
                });
                // Leaving out one end of each cut gives a set in which all reach each other.
                let is_usable = |end: &&str| usable.clone().any(|(node, _)| node == end);
                let cut = cuts
                    .iter()
                    .filter(|ends| ends.iter().all(is_usable))
                    .count();
                usable.count().saturating_sub(cut) * 2 > set.len()
            })
        };
        if has_majority(false) {
            Verdict::Kept
        } else if has_majority(true) {
            Verdict::Unknown
        } else {
            Verdict::Broken
        }
    }

    /// Whether the group is awake, and fails to elect a leader.
    pub(super) fn is_leaderless(&self) -> bool {
        !self.has_leader() && self.witnesses.iter().any(|replica| replica.is_leaderless)
    }

    /// Whether the archive has the commits that are due, and the age of the oldest that it lacks.
    pub(super) fn archive(&self) -> (Verdict, Option<Duration>) {
        let witnesses = || self.witnesses.iter();
        let archived = witnesses().map(|replica| replica.archived_index).max();
        // Followers do not notice that their leader has found the timeline deleted or unusable.
        let is_withdrawn = witnesses().any(|replica| {
            replica.is_leader
                && replica.archived_index == 0
                && replica.unarchived_for >= Some(RECENT)
        });
        let archived = if is_withdrawn { Some(0) } else { archived };
        let informed = witnesses().filter(|replica| Some(replica.archived_index) == archived);
        let age = informed.filter_map(|replica| replica.unarchived_for).max();
        let archived = archived.unwrap_or(0);
        // A new leader must first read the archive.
        let is_early = (self.is_provisional || archived == 0) && age < Some(RECENT);
        let verdict = if archived >= self.due.commit {
            Verdict::Kept
        } else if is_early {
            Verdict::Unknown
        } else {
            Verdict::Broken
        };
        (verdict, age)
    }

    fn has_leader(&self) -> bool {
        self.witnesses.iter().any(|replica| replica.is_leader)
    }

    fn fitness(&self, replica: &ReplicaEvidence, expected: Option<u64>) -> Fitness {
        if (replica.raft_id.zip(expected)).is_some_and(|(found, expected)| found != expected) {
            Fitness::Lost
        } else if replica.is_leaderless && self.has_leader() {
            Fitness::Behind
        } else if replica.due.is_none() {
            Fitness::Unknown
        } else {
            self.fitness_at(replica.applied_index)
        }
    }

    const fn fitness_at(&self, applied_index: u64) -> Fitness {
        if applied_index >= self.due.applied {
            Fitness::Complete
        } else if self.is_provisional {
            Fitness::Unknown
        } else {
            Fitness::Behind
        }
    }
}

const HOLDERS_MAX: usize = 10;
