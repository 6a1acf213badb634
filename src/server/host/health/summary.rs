//! Summarizes all named databases from the catalog and the nodes' reports, without waking any.

use std::collections::{BTreeMap, BTreeSet};

use crate::catalog::Catalog;
use crate::peers::nodes::NodeList;
use crate::record::DatabaseState;
use wallaby_api::databases::{DatabasesSummary, NodeSummary};
use wallaby_runtime::health::promises::Verdict;
use wallaby_runtime::health::report::ClusterHealth;

pub(crate) fn summarize(
    catalog: &Catalog,
    nodes: &NodeList,
    health: &ClusterHealth,
) -> DatabasesSummary {
    let mut summary = DatabasesSummary::default();
    let records = catalog.select(|record| !record.is_purged);
    let mut replicas = BTreeMap::new();
    let voters = nodes
        .0
        .values()
        .filter(|node| node.member.voter && !nodes.is_draining(&node.member.name));
    let wanted = nodes.replicas().min(voters.count());
    for record in &records {
        let state = record.state();
        summary.total += usize::from(state != DatabaseState::Deleted);
        summary.deleted += usize::from(state == DatabaseState::Deleted);
        summary.creating += usize::from(state == DatabaseState::Creating);
        summary.restoring += usize::from(state == DatabaseState::Restoring);
        let must_move = !record.target.is_empty()
            || record.nodes.len() != wanted
            || record.nodes.iter().any(|node| nodes.is_draining(node));
        summary.moving += usize::from(must_move && record.key().is_some());
        for name in &record.nodes {
            *replicas.entry(name).or_default() += 1;
        }
    }
    for (name, node) in &nodes.0 {
        summary.nodes.push(NodeSummary {
            name: name.clone(),
            zone: node.report.zone.clone(),
            reachable: node.is_reachable,
            replicas: replicas.get(name).copied().unwrap_or(0),
            open: node.report.open,
            leaders: node.report.leaders,
        });
    }
    let reported = health
        .findings
        .iter()
        .flat_map(|finding| &finding.databases);
    let unknown = health.databases.iter();
    let unknown = unknown.filter(|(_, (verdict, _))| *verdict == Verdict::Unknown);
    // The default database and the catalog count too: while they are in doubt, the others are.
    let names = reported.chain(unknown.map(|(name, _)| name));
    summary.with_problems = names.collect::<BTreeSet<_>>().len();
    summary
}
