//! The request and the response of `POST /init`, which starts a cluster of waiting nodes.

use serde::{Deserialize, Serialize};

/// How the cluster is to start.
#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct InitRequest {
    /// Where the data comes from. Without a source, the cluster starts empty.
    pub source: Option<Source>,
    /// The Raft addresses of the founding nodes. If there are none, those of `--join`.
    pub nodes: Vec<String>,
    /// Whether to check everything, and change nothing.
    pub dry_run: bool,
}

/// The data with which a cluster starts.
#[derive(Clone, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Source {
    /// What the new cluster is to the one that wrote the data.
    pub purpose: Purpose,
    /// The URL of an archive, or the path of a backup on the nodes. `None` means `--archive`.
    pub location: Option<String>,
    /// The content of the archive's key file, unless the nodes have that key.
    pub key: Option<String>,
}

/// What a new cluster is to the one whose data it starts with.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Purpose {
    /// It replaces that cluster, and accepts its tokens.
    Recover,
    /// It runs beside that cluster, and has a signing key of its own.
    Copy,
}

/// What `POST /init` has done.
#[derive(Debug, Deserialize, Serialize)]
pub struct InitResponse {
    /// Whether there is a cluster now, and who has created it.
    pub outcome: Outcome,
    /// The IDs of the nodes that have responded.
    pub nodes: Vec<String>,
    /// The source, if it is an archive and the cluster did not exist.
    pub archive: Option<ArchiveSummary>,
}

/// The effect of `POST /init`.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// The request has created the cluster. A restore continues in the background.
    Created,
    /// The cluster existed, and nothing was changed.
    Exists,
    /// A dry run has found no obstacle.
    Possible,
}

/// What an operator needs to recognize an archive.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct ArchiveSummary {
    /// The URL, without secrets.
    pub url: String,
    /// The `--cluster-name` of the cluster that wrote it.
    pub cluster_name: Option<String>,
    /// The time of the last commit, in RFC 3339. Of many named databases, only some are read.
    pub last_commit: String,
}
