//! The metrics of named databases. They have no labels, so that their number is fixed.

use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use wallaby_api::databases::DatabasesSummary;

/// Adds the gauges of the cluster, and those of the node named `own_name`.
pub(crate) fn register(registry: &mut Registry, summary: &DatabasesSummary, own_name: &str) {
    let own = summary.nodes.iter().find(|node| node.name == own_name);
    let (replicas, open, leaders) =
        own.map_or((0, 0, 0), |node| (node.replicas, node.open, node.leaders));
    #[rustfmt::skip]
    let gauges = [
        ("databases", "Named databases in the cluster", summary.total),
        ("databases_deleted", "Deleted databases that are still retained", summary.deleted),
        ("databases_creating", "Databases that are being created", summary.creating),
        ("databases_restoring", "Databases yet to be restored", summary.restoring),
        ("databases_moving", "Databases whose replicas are being moved", summary.moving),
        ("databases_with_problems", "Databases with a health problem", summary.with_problems),
        ("databases_replicas", "Replicas of named databases on this node", replicas),
        ("databases_open", "Replicas on this node that are awake", open),
        ("databases_leaders", "Named databases that this node leads", leaders),
    ];
    for (name, help, value) in gauges {
        registry.register(name, help, ConstGauge::new(value as f64));
    }
}
