//! `wallaby changes`: prints the change feed, and turns change data capture on or off.

mod event;
mod feed;

use serde_json::{Value, json};
use wallaby_api::changes::Changes;

use crate::cluster::Cluster;
use crate::cluster_flags::ClusterFlags;
use crate::error::ClientError;
use crate::output::{print_line, report};

/// The flags of `wallaby changes`.
#[derive(clap::Args)]
pub struct ChangesFlags {
    /// Connection settings.
    #[command(flatten)]
    pub cluster: ClusterFlags,
    /// Keep printing new changes until Ctrl-C, and reconnect if the node fails.
    #[arg(long, conflicts_with = "action")]
    pub follow: bool,
    /// Start after this position, or at `start` or `now` (default: now with --follow, else start).
    #[arg(long, value_name = "POSITION", conflicts_with = "action")]
    pub from: Option<String>,
    /// Print only the changes of these tables (comma-separated).
    #[arg(
        long,
        value_name = "LIST",
        value_delimiter = ',',
        conflicts_with = "action"
    )]
    pub tables: Option<Vec<String>>,
    /// Accept names in --tables that do not exist yet.
    #[arg(long, requires = "tables")]
    pub allow_missing: bool,
    /// Action to perform (default: print the changes).
    pub action: Option<ChangesAction>,
}

/// An action of `wallaby changes`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
pub enum ChangesAction {
    /// Turn change data capture on for the database, on all nodes.
    Enable,
    /// Turn change data capture off. Consumers cannot resume across later writes.
    Disable,
    /// Show whether capture is on, the oldest change, the retention, and the consumers.
    Status,
}

/// Prints the changes, or performs the action and prints the resulting status.
///
/// # Errors
/// Capture is off, the position is no longer available, the feed was truncated, or the request
/// failed.
pub fn run(flags: &ChangesFlags) -> Result<(), ClientError> {
    let cluster = Cluster::new(&flags.cluster)?;
    let json = match flags.action {
        None => return feed::print(&cluster, flags),
        Some(ChangesAction::Enable) => cluster.post_idempotent("/db/changes/enable", &json!({})),
        Some(ChangesAction::Disable) => cluster.post_idempotent("/db/changes/disable", &json!({})),
        Some(ChangesAction::Status) => fetch_status(&cluster),
    }?;
    if json.as_object().is_none_or(serde_json::Map::is_empty) {
        return Err(ClientError::NoChangeCapture(cluster.node()));
    }
    let status: Changes = cluster.decode(&json)?;
    report(summary(&status), &json);
    if flags.action == Some(ChangesAction::Status) && status.enabled {
        print_line(details(&status, &cluster.node()));
    }
    Ok(())
}

/// Fetches the `changes` object of `/status`, which is empty while the node starts.
fn fetch_status(cluster: &Cluster) -> Result<Value, ClientError> {
    cluster.json("/status?key=changes")
}

/// Says whether capture is on, and how far back the node's changes reach.
pub(crate) fn summary(status: &Changes) -> String {
    let Some(index) = status.enabled_index else {
        return "Change data capture: off".to_owned();
    };
    let oldest = status.oldest_change_time.as_ref();
    let oldest = oldest.map(|time| format!("\nOldest available change: {time}"));
    let oldest = oldest.unwrap_or_default();
    format!("Change data capture: on since index {index}{oldest}")
}

/// The retention of a node, and its bounds.
fn retention(status: &Changes) -> String {
    let entries = status.backlog_entries_max;
    let Some(seconds) = status.retention_seconds else {
        let mib = status.retention_bytes.unwrap_or_default() >> 20;
        return format!("{mib} MiB, up to {entries} entries");
    };
    let age = match (seconds % 3600, seconds % 60) {
        (0, _) => format!("{}h", seconds / 3600),
        (_, 0) => format!("{}m", seconds / 60),
        _ => format!("{seconds}s"),
    };
    let mib = status.backlog_bytes_max >> 20;
    format!("{age}, up to {mib} MiB or {entries} entries")
}

/// The retained log and the consumers of `node`, and the progress of the webhook.
fn details(status: &Changes, node: &str) -> String {
    let mut lines = format!(
        "Retention: {}\nLog of {node}: after index {}, last commit at index {}\n\
         Consumers of this node: {}",
        retention(status),
        status.retained_index,
        status.commit_index,
        status.consumers,
    );
    if status.consumers > 0 {
        let lag = status.consumer_lag_bytes;
        lines.push_str(&format!(", at most {lag} bytes of log behind"));
    }
    if let Some(index) = status.acknowledged_index {
        lines.push_str(&format!("\nWebhook: delivered up to index {index}"));
    }
    lines
}
