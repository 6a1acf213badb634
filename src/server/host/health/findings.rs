//! Combines the checks of all nodes and databases for the judge. Nothing that has an effect on a
//! promise is dropped on the way here, and nothing is added to the verdict afterwards.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::maintenance::reviews::differing_views;
use crate::peers::messages::{DatabaseProblem, Evidence};
use crate::peers::nodes::NodeList;
use crate::record::{DatabaseId, DatabaseRecord, GroupKey};
use wallaby_runtime::auth::REJECTED;
use wallaby_runtime::health::checks::{Check, Problem, Severity, Topic};
use wallaby_runtime::health::promises::Promise;
use wallaby_runtime::health::report::{ClusterHealth, ScrubAges};

/// Adds the evidence of the nodes to the `checks` of the default database. The nodes may not have
/// recorded the `recent` problems yet.
pub(super) fn add_evidence(
    checks: &mut ClusterHealth,
    nodes: &NodeList,
    evidence: &BTreeMap<String, Evidence>,
    recent: &[DatabaseProblem],
) {
    checks.verifications = evidence.values().find_map(|node| node.verifications);
    let scrubs = nodes.0.keys().map(|name| evidence.get(name)?.scrubs);
    checks.scrubs = scrubs
        .reduce(|all, ages| Some(ScrubAges::merge(all?, ages?)))
        .flatten();
    for (name, node) in evidence {
        checks
            .replicas
            .extend(node.states.clone().map(|states| (name.clone(), states)));
        checks.loads.extend(node.loads.clone());
        checks.named_mounts.extend(node.mounts.clone());
        checks.downloads.extend(node.downloads.clone());
    }
    if let Some((name, _)) = evidence.iter().find(|(_, node)| node.may_start_empty) {
        checks.notes.push(format!(
            "Node {name} could start empty without its volume. See: wallaby help production"
        ));
    }
    let recorded = evidence.values().flat_map(|node| &node.report.problems);
    for found in recorded.chain(recent) {
        // A node with a hung disk counts for no quorum, whichever databases have noticed.
        if found.check != Check::DiskHung || !checks.fails(Check::DiskHung, &found.node) {
            for name in found.databases() {
                checks.add(
                    found.check.clone(),
                    &found.node,
                    Some(name),
                    found.problem.clone(),
                );
            }
        }
    }
}

/// The databases that sleep and are clean on all nodes that replied, which the archive must have.
/// One of those nodes must have a replica, because the others say nothing about a database. Returns
/// `None` while the archive is in doubt anyway, or may be that of another cluster.
pub(super) fn clean_databases(
    checks: &ClusterHealth,
    records: &[Arc<DatabaseRecord>],
    evidence: &BTreeMap<String, Evidence>,
) -> Option<Vec<DatabaseId>> {
    let doubts = [Check::Archive, Check::ArchiveConfig, Check::ArchiveTimeline];
    let mut findings = checks.findings.iter();
    if findings.any(|found| doubts.iter().any(|check| found.check == *check))
        || evidence.values().any(|node| !node.has_current_inventory)
    {
        return None;
    }
    let is_clean = |record: &&Arc<DatabaseRecord>| {
        let has_witness = record.nodes.iter().any(|node| evidence.contains_key(node));
        let group = record
            .group
            .filter(|_| has_witness && record.source.is_none());
        group.is_some_and(|id| {
            evidence
                .values()
                .all(|node| !node.replicas.contains_key(&id))
        })
    };
    let clean = records.iter().filter(is_clean);
    Some(clean.map(|record| record.uuid).collect())
}

/// Those of the `groups` of which an open or recently closed replica has confirmed an upload.
pub(super) fn confirmed_databases(
    groups: impl Iterator<Item = GroupKey>,
    evidence: &BTreeMap<String, Evidence>,
) -> Vec<DatabaseId> {
    let is_confirmed = |key: &GroupKey| {
        let mut replicas = evidence
            .values()
            .filter_map(|node| node.replicas.get(&key.id));
        replicas.any(|replica| replica.archived_index > 0)
    };
    groups.filter(is_confirmed).map(|key| key.uuid).collect()
}

/// Adds the settings in which a node would serve requests differently from the others.
pub(super) fn compare_settings(
    checks: &mut ClusterHealth,
    nodes: &NodeList,
    evidence: &BTreeMap<String, Evidence>,
) {
    let reports = || evidence.values().map(|node| &node.report);
    let voters = evidence
        .iter()
        .filter(|(name, _)| nodes.0[*name].member.voter);
    let voters = Vec::from_iter(voters.map(|(_, node)| &node.settings));
    for (name, own) in evidence {
        let votes = nodes.0[name].member.voter;
        // A value that most voters have is taken as the intended one.
        let differing = own.settings.iter().filter(|(setting, value)| {
            let values = voters.iter().filter_map(|voter| voter.get(*setting));
            // A rejected password matters only while a voter accepts it.
            let counts = |value: &&String| {
                let rejected = value.strip_prefix(REJECTED);
                rejected.is_none_or(|rejected| values.clone().any(|other| other == rejected))
            };
            let (same, all) = (
                values.clone().filter(|other| other == value).count(),
                values.clone().filter(counts).count(),
            );
            (votes || setting.starts_with("-auth")) && counts(value) && all > 0 && 2 * same <= all
        });
        // The names are part of the protocol, where flags have one dash.
        let dash = |setting: &str| if setting.starts_with('-') { "-" } else { "" };
        let differing = Vec::from_iter(
            differing
                .map(|(setting, _)| format!("{}{setting}", dash(setting)))
                .take(NAMES_MAX),
        );
        let cause = if !own.report.has_users && reports().any(|other| other.has_users) {
            format!("Node {name} has no --auth, so anyone has access to all data there.")
        } else if !differing.is_empty() {
            format!(
                "Node {name} differs from the voters in {}.",
                differing.join(", ")
            )
        } else if votes && reports().any(|other| other.replicas > own.report.replicas) {
            format!("Node {name} has a lower --database-replicas than another, which prevails.")
        } else {
            continue;
        };
        let remedy = "Give all nodes the same setting, or the same time zone data. Only a change \
                      to the users file needs no restart.";
        // A read replica never leads, and may have other users on purpose, so that is only advice.
        let topic = if votes || !own.report.has_users {
            Topic::from(Check::Flags)
        } else {
            Promise::Redundant.into()
        };
        checks.add(topic, name, None, Problem::warning(cause, remedy));
    }
}

/// Adds a voter that could not restore what another one archives. `is_archive_split` says whether
/// their views have differed for long.
pub(super) fn compare_archives(
    checks: &mut ClusterHealth,
    nodes: &NodeList,
    evidence: &BTreeMap<String, Evidence>,
    is_archive_split: bool,
) {
    let reports = || evidence.iter().map(|(name, node)| (name, &node.report));
    // With a catalog, every voter uploads the databases that it leads.
    if reports().any(|(_, report)| report.catalog_raft_id.is_some()) {
        for finding in &mut checks.findings {
            if finding.check == Check::ArchiveConfig {
                finding.problem.severity = Severity::Critical;
            }
        }
    }
    match differing_views(reports().filter(|(name, _)| nodes.0[*name].member.voter)) {
        Some([reader, writer]) if is_archive_split => {
            let problem = Problem::critical(
                format!("Node {reader} cannot see or decrypt what node {writer} archives."),
                "Let --archive lead to the same store on all nodes; a file:// URL needs a shared \
                 file system. Give every node all keys in --archive-key.",
            );
            checks.add(Check::ArchiveConfig, writer, None, problem);
        }
        Some([_, writer]) => checks.add_pending(Check::ArchiveConfig, writer),
        None => {}
    }
}

const NAMES_MAX: usize = 10;
