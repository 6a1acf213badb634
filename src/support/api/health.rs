//! The `health` section of `GET /status`. `manual/monitoring.md` explains it for operators.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize, Serializer};

/// What one node concludes about the whole cluster.
#[derive(Debug, Deserialize, Serialize)]
pub struct Health {
    /// The worst result of all checks.
    pub status: HealthStatus,
    /// The worst verdict of the promises. Unlike `status`, this ignores advice.
    pub verdict: Verdict,
    /// Whether each promise holds.
    pub promises: PerPromise<Verdict>,
    /// The reason for each of those verdicts, as a clause without a full stop.
    pub reasons: PerPromise<String>,
    /// Whether each member can be stopped now, by its ID.
    pub stop: BTreeMap<String, StopVerdict>,
    /// The failing checks, most severe first.
    pub problems: Vec<Problem>,
    /// The checks that have no result yet.
    pub pending: Vec<PendingCheck>,
    /// Limits of this assessment, which are not problems.
    pub notes: Vec<String>,
    /// The large loads that are running, by the name of their database.
    pub loads: BTreeMap<String, LoadProgress>,
    /// The progress of each download from the archive, as text.
    pub downloads: Vec<String>,
    /// `None` unless every member has reported its scrubs.
    pub scrub: Option<Scrubs>,
    /// `None` unless there is a reachable leader that archives.
    pub archive: Option<Archive>,
    /// The backup flags for a new member: each flag, with one dash, and then its value.
    pub backup_flags: Vec<String>,
}

/// The worst result of all checks.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum HealthStatus {
    /// All checks pass.
    Ok,
    /// No check fails, but some evidence is missing.
    Pending,
    /// The cluster works, but needs attention.
    Warning,
    /// Availability, data or backups are affected now. An unknown status also counts as this.
    #[serde(other)]
    Critical,
}

/// One value for each of the three promises.
#[derive(Debug, Deserialize, Serialize)]
pub struct PerPromise<T> {
    /// A read and a write would succeed now.
    pub available: T,
    /// Any one node can be destroyed now.
    pub redundant: T,
    /// A backup can be taken, and with an archive all nodes can be destroyed now.
    pub recoverable: T,
}

/// Whether a promise holds, from best to worst.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd)]
#[serde(from = "String")]
pub enum Verdict {
    /// Recent evidence supports the promise.
    Kept,
    /// The cluster is configured without redundancy, or without backups.
    NotIntended,
    /// Evidence is missing.
    #[default]
    Unknown,
    /// Evidence contradicts the promise.
    Broken,
}

impl Verdict {
    /// The name in `/status`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Kept => "yes",
            Self::NotIntended => "none",
            Self::Unknown => "unknown",
            Self::Broken => "no",
        }
    }

    /// Whether the verdict allows exit status 0.
    #[must_use]
    pub fn passes(self) -> bool {
        self < Self::Unknown
    }
}

impl From<String> for Verdict {
    /// A verdict that only a newer node knows becomes [`Self::Unknown`].
    fn from(name: String) -> Self {
        let mut known = [Self::Kept, Self::NotIntended, Self::Broken].into_iter();
        let verdict = known.find(|verdict| verdict.name() == name);
        verdict.unwrap_or(Self::Unknown)
    }
}

impl Serialize for Verdict {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

/// Whether the cluster can do without one node.
#[derive(Debug, Deserialize, Serialize)]
pub struct StopVerdict {
    /// Whether the node can be stopped now.
    pub safe: bool,
    /// Whether it may also return without its data.
    pub can_wipe: bool,
    /// Whether every database keeps its quorum without the node.
    pub redundant: Verdict,
    /// The reason for that verdict.
    pub reason: String,
}

/// A failing check, or evidence against a promise, on one node.
#[derive(Debug, Deserialize, Serialize)]
pub struct Problem {
    /// The name of the check or of the promise.
    pub check: String,
    /// The ID of the affected node.
    pub node: String,
    /// The affected databases. The set is empty for a check of the node and its default database.
    pub databases: BTreeSet<String>,
    /// `warning` or `critical`.
    pub severity: String,
    /// What is wrong.
    pub cause: String,
    /// What the operator should do.
    pub remedy: String,
}

/// A check that has not run yet on one node.
#[derive(Debug, Deserialize, Serialize)]
pub struct PendingCheck {
    /// The name of the check or of the promise.
    pub check: String,
    /// The ID of the node.
    pub node: String,
}

/// How far the leader has replicated a file. Nodes also send this to each other.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct LoadProgress {
    /// The part of the pages that is committed.
    pub percent: u64,
    /// The time that the other pages take at the same rate.
    pub seconds_left: u64,
}

/// How long ago the replicas of all nodes were last scrubbed.
#[derive(Debug, Deserialize, Serialize)]
pub struct Scrubs {
    /// The greatest age among the replicas that have been scrubbed.
    pub oldest_seconds: Option<u64>,
    /// The number of replicas that have never been scrubbed.
    pub never_scrubbed: usize,
}

/// The state of the archive according to the leader.
#[derive(Debug, Deserialize, Serialize)]
pub struct Archive {
    /// The archive's URL, without credentials.
    pub url: String,
    /// For S3, the responding node's endpoint, region and source of credentials.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub access: Option<String>,
    /// The timeline that the leader writes to.
    pub timeline: Option<u32>,
    /// The period that can be restored, if it is known.
    pub recovery_window: Option<RecoveryWindow>,
    /// The greatest age of a full verification, among the databases that have had one.
    pub oldest_verification_seconds: Option<u64>,
    /// The number of databases that have never been verified, if it is known.
    pub never_verified: Option<usize>,
    /// The age of the oldest unarchived commit, if there is one.
    pub oldest_unarchived_seconds: Option<f64>,
}

/// A period whose ends are both valid targets of a restore.
#[derive(Debug, Deserialize, Serialize)]
pub struct RecoveryWindow {
    /// The earliest point in time, in RFC 3339.
    pub from: String,
    /// The latest point in time, in RFC 3339.
    pub to: String,
}
