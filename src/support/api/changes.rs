//! The `changes` section of `GET /status`, which is also the response to turning change data
//! capture on or off.

use serde::{Deserialize, Serialize};

/// The state of change data capture on one node.
#[derive(Debug, Deserialize, Serialize)]
pub struct Changes {
    /// The index up to which the webhook's receiver has all changes, if there is a webhook.
    pub acknowledged_index: Option<u64>,
    /// The size of the log after `acknowledged_index`.
    pub backlog_bytes: u64,
    /// The bound on a retention by time, on the webhook's backlog and on the lag of a consumer.
    pub backlog_bytes_max: u64,
    /// The same bound, in log entries.
    pub backlog_entries_max: u64,
    /// The index of the last commit that the node has applied.
    pub commit_index: u64,
    /// The size of the log that the slowest consumer has not read.
    pub consumer_lag_bytes: u64,
    /// The same lag, in log entries.
    pub consumer_lag_entries: u64,
    /// The number of feeds that clients have open on the node.
    pub consumers: usize,
    /// Whether capture is on.
    pub enabled: bool,
    /// The index of the entry that turned capture on, while it is on.
    pub enabled_index: Option<u64>,
    /// When the oldest change in the node's log was committed, in RFC 3339.
    pub oldest_change_time: Option<String>,
    /// The node's log starts after this index.
    pub retained_index: u64,
    /// How much log the node retains for consumers, if it retains by size.
    pub retention_bytes: Option<u64>,
    /// How long the node retains log for consumers, if it retains by time.
    pub retention_seconds: Option<u64>,
}
