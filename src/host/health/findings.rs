//! Combines the checks of all nodes and databases for the judge. Nothing that has an effect on a
//! promise is dropped on the way here, and nothing is added to the verdict afterwards.

use std::collections::BTreeMap;

use crate::maintenance::reviews::differing_views;
use crate::peers::messages::{DatabaseProblem, Evidence};
use crate::peers::nodes::NodeList;
use runtime::checks::{Check, Problem, Severity};
use runtime::health_report::{ClusterHealth, ScrubAges};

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
        checks.downloads.extend(node.downloads.clone());
    }
    if let Some((name, _)) = evidence.iter().find(|(_, node)| node.may_start_empty) {
        checks.notes.push(format!(
            "Node {name} could start empty without its volume. In production, add -cluster-exists."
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

/// Adds the differences between the nodes that matter once there are named databases.
/// `is_archive_split` says whether their views of the archive have differed for long.
pub(super) fn compare_nodes(
    checks: &mut ClusterHealth,
    nodes: &NodeList,
    evidence: &BTreeMap<String, Evidence>,
    is_archive_split: bool,
) {
    let reports = || evidence.iter().map(|(name, node)| (name, &node.report));
    for (name, own) in reports() {
        let cause = if !own.has_users && reports().any(|(_, other)| other.has_users) {
            format!("Node {name} has no -auth, so anyone can get tokens for all nodes there.")
        } else if reports().any(|(_, other)| other.replicas > own.replicas) {
            format!("Node {name} has a lower -database-replicas than another, which prevails.")
        } else {
            continue;
        };
        let problem = Problem::warning(cause, "Start all nodes with the same flag.");
        checks.add(Check::Flags, name, None, problem);
    }
    // Every voter uploads the databases that it leads.
    for finding in &mut checks.findings {
        if finding.check == Check::ArchiveConfig {
            finding.problem.severity = Severity::Critical;
        }
    }
    match differing_views(reports().filter(|(name, _)| nodes.0[*name].member.voter)) {
        Some([reader, writer]) if is_archive_split => {
            let problem = Problem::critical(
                format!("Node {reader} cannot see or decrypt what node {writer} archives."),
                "Let -archive lead to the same store on all nodes; a file:// URL needs a shared \
                 file system. Give every node all keys in -archive-key.",
            );
            checks.add(Check::ArchiveConfig, writer, None, problem);
        }
        Some([_, writer]) => checks.add_pending(Check::ArchiveConfig, writer),
        None => {}
    }
}
