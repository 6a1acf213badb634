//! Renders the state of change data capture for `/status` and `/metrics`.

use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use serde_json::{Value, json};

use node::ChangeStatus;

/// The `changes` section of `/status`.
pub(crate) fn section(status: &ChangeStatus) -> Value {
    json!({
        "acknowledged_index": status.acknowledged_index,
        "backlog_bytes": status.backlog_bytes,
        "commit_index": status.commit_index,
        "consumer_lag_bytes": status.consumer_lag_bytes,
        "consumer_lag_entries": status.consumer_lag_entries,
        "consumers": status.consumers,
        "enabled": status.enabled_index.is_some(),
        "enabled_index": status.enabled_index,
        "retained_index": status.retained_index,
    })
}

/// Adds the gauges of change data capture.
pub(crate) fn register(registry: &mut Registry, status: &ChangeStatus) {
    let mut gauge = |name: &str, help: &str, value: u64| {
        registry.register(name, help, ConstGauge::new(value as f64));
    };
    let help = "1 if change data capture is enabled";
    gauge("cdc_enabled", help, status.enabled_index.is_some().into());
    let help = "Change feeds that clients have open on this node";
    gauge("cdc_consumers", help, status.consumers as u64);
    let help = "Raft entries that the slowest change feed on this node has not read";
    gauge(
        "cdc_consumer_lag_entries",
        help,
        status.consumer_lag_entries,
    );
    let help = "Size of the Raft entries that the slowest change feed on this node has not read";
    gauge("cdc_consumer_lag_bytes", help, status.consumer_lag_bytes);
    let help = "Size of the Raft entries that the webhook has not acknowledged";
    gauge("cdc_backlog_bytes", help, status.backlog_bytes);
}
