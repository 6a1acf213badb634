//! The health that each node reports to its peers, and the cluster-wide view built from it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::active_requests::SlowWrite;
use crate::checks::{Problem, Severity};
use crate::mounts::MountsStatus;

/// How a node was started with respect to `-archive` or `-auto-backup`.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub enum BackupSetting {
    /// The flag is missing.
    #[default]
    Unset,
    /// The flag is explicitly `off`.
    Off,
    /// The flag is set. Neither field contains secrets.
    On {
        /// The value of the flag.
        value: String,
        /// The flag and the related flags, as command-line arguments for another node.
        arguments: Vec<String>,
    },
}

impl BackupSetting {
    /// The value of the flag, if the backup is enabled.
    pub fn value(&self) -> Option<&str> {
        match self {
            Self::On { value, .. } => Some(value),
            Self::Off | Self::Unset => None,
        }
    }
}

/// The backup flags of a node, which all voters should share.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct BackupSettings {
    /// `-archive`.
    pub archive: BackupSetting,
    /// `-auto-backup`.
    pub auto_backup: BackupSetting,
}

/// The state of the archive according to the leader.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct ArchiveSummary {
    /// The archive's URL, without credentials.
    pub url: String,
    /// The timeline that the leader writes to.
    pub timeline: Option<u32>,
    /// The earliest and latest restorable point in time, in microseconds since 1970.
    pub recovery_window_us: Option<(u64, u64)>,
    /// The age of the oldest unarchived commit, if there is one. An age, unlike a timestamp, does
    /// not depend on the clocks of two nodes agreeing.
    pub unarchived_ms: Option<u64>,
}

/// What a node reports about itself. This is a wire format.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct HealthReport {
    /// The failing checks, by name, so that an older node can show the checks of a newer one.
    pub problems: Vec<(String, Problem)>,
    /// The node's flags for archiving and automatic backups.
    pub backups: BackupSettings,
    /// Set on a leader that archives.
    pub archive: Option<ArchiveSummary>,
    /// The checks that have not run yet.
    pub pending: Vec<String>,
    /// Replaces `pending` if the node leads. It may have been elected since it made the report.
    pub pending_on_leader: Vec<String>,
    /// Whether a long statement, a transaction or a backlog occupies the node's writer.
    pub is_writer_busy: bool,
    /// Lets the leader name the client of a write that this node has forwarded.
    pub slow_writes: Vec<SlowWrite>,
    /// Set on the leader.
    pub mounts: Option<MountsStatus>,
    /// The Raft IDs of the members that replied to the node's last poll, with a responding disk.
    pub healthy_peers: Vec<u64>,
}

/// A check that has not run yet on one node.
#[derive(Clone, Debug)]
pub struct PendingCheck {
    /// The name of the check.
    pub check: String,
    /// The name of the node.
    pub node: String,
}

/// A failing check on one node.
#[derive(Clone, Debug)]
pub struct Finding {
    /// The name of the check.
    pub check: String,
    /// The name of the affected node.
    pub node: String,
    /// Severity, cause and remedy.
    pub problem: Problem,
}

/// The health of the whole cluster, as seen from one node.
#[derive(Clone, Debug, Default)]
pub struct ClusterHealth {
    /// The failing checks of all members, most severe first.
    pub findings: Vec<Finding>,
    /// The checks that have no result yet. The cluster is not known to be healthy until they have.
    pub pending: Vec<PendingCheck>,
    /// How long the oldest write in this node's write queue has been waiting.
    pub write_wait: Duration,
    /// The state of the archive, if there is a reachable leader that archives.
    pub archive: Option<ArchiveSummary>,
    /// The mounts, if there is a reachable leader.
    pub mounts: Option<MountsStatus>,
    /// The backup flags that a new member should be started with.
    pub backup_arguments: Vec<String>,
}

impl ClusterHealth {
    /// The highest severity of all findings; `None` if no check fails.
    #[must_use]
    pub fn severity(&self) -> Option<Severity> {
        self.findings
            .iter()
            .map(|finding| finding.problem.severity)
            .max()
    }
}
