//! Renders the state of change data capture for `/status` and `/metrics`.

use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use wallaby_api::changes::Changes;
use wallaby_archive::timestamp;
use wallaby_runtime::requests::changes::{ChangeStatus, Retention};

/// The `changes` section of `/status`.
pub(crate) fn section(status: &ChangeStatus) -> Changes {
    let (retention_seconds, retention_bytes) = match status.retention {
        Retention::Time(age) => (Some(age.as_secs()), None),
        Retention::Bytes(bytes) => (None, Some(bytes)),
    };
    Changes {
        acknowledged_index: status.acknowledged_index,
        backlog_bytes: status.backlog.bytes,
        backlog_bytes_max: status.backlog_max.bytes,
        backlog_entries_max: status.backlog_max.entries,
        commit_index: status.commit_index,
        consumer_lag_bytes: status.consumer_lag.bytes,
        consumer_lag_entries: status.consumer_lag.entries,
        consumers: status.consumers,
        enabled: status.enabled_index.is_some(),
        enabled_index: status.enabled_index,
        oldest_change_time: status.oldest_time.map(timestamp::text),
        retained_index: status.retained_index,
        retention_bytes,
        retention_seconds,
    }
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
        status.consumer_lag.entries,
    );
    let help = "Size of the Raft entries that the slowest change feed on this node has not read";
    gauge("cdc_consumer_lag_bytes", help, status.consumer_lag.bytes);
    let help = "Size of the Raft entries that the webhook has not acknowledged";
    gauge("cdc_backlog_bytes", help, status.backlog.bytes);
    let help = "Unix time of the oldest change in this node's log, or 0 if it has none";
    let oldest_s = status.oldest_time.map_or(0, |time| time.0 / 1_000_000);
    gauge("cdc_oldest_change_timestamp_seconds", help, oldest_s);
}
