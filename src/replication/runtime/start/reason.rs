//! Why a node waits or refuses, and the ways forward.

use std::fmt;

use super::decision::{NewerCommits, Successor};
use crate::health::checks::Problem;
use crate::requests::RequestError;
use wallaby_wal::ClusterId;

/// Why a node waits or refuses. Each string is the URL of an archive, unless it says otherwise.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Reason {
    /// The archive has not been read yet.
    Reading,
    /// A node without data cannot read an archive, with this cause.
    Unreadable(String),
    /// Only `wallaby init` starts the cluster.
    Init,
    /// A new cluster would lack the data of its own archive.
    UsedArchive(String),
    /// The cluster that a new one would replace is still running.
    StillWritten(String),
    /// A new cluster could be a recovery or a copy.
    UnknownPurpose(String),
    /// The archive has commits that the database lacks.
    Behind(NewerCommits),
    /// A recovery has replaced the cluster.
    Superseded(Successor),
}

impl Reason {
    /// What is the matter.
    #[must_use]
    pub fn cause(&self) -> String {
        match self {
            Self::Reading => "the node is reading the archive".to_owned(),
            Self::Unreadable(cause) => format!(
                "this node has no data, and starts no cluster until it can read the archive: \
                 {cause}"
            ),
            Self::Init => "this node has no data, and joins its cluster by itself".to_owned(),
            Self::UsedArchive(url) => {
                format!("this node has no data, and waits: the node's archive {url} has data")
            }
            Self::StillWritten(url) => {
                format!("this node has no data, and waits: a cluster still writes to {url}")
            }
            Self::UnknownPurpose(url) => format!(
                "this node has no data, and waits: {url} has the key that signs tokens, and this \
                 node cannot tell whether it is to replace the cluster that wrote it"
            ),
            Self::Behind(newer) => format!(
                "writes are held, because the database ends at index {}, but its archive continues \
                 to index {} ({}), as when all volumes are old, or a clone has written to it",
                newer.own_index, newer.index, newer.time
            ),
            Self::Superseded(Successor { cluster, addr }) => format!(
                "a recovery has replaced this node's cluster with the cluster {} at {addr}, so \
                 this node has stopped serving, and keeps its data",
                ClusterId(*cluster)
            ),
        }
    }

    /// What the operator can do.
    #[must_use]
    pub fn remedy(&self) -> String {
        let remedy = match self {
            Self::Reading => "Wait for the store.",
            Self::Unreadable(_) => "Check the URL, the credentials, the key and the network.",
            Self::Init => {
                "For a new cluster, run `wallaby init`. Only if all nodes were lost, run `wallaby \
                 init --recover`."
            }
            Self::UsedArchive(_) => {
                "To replace the cluster that wrote it, run `wallaby init --recover`; for any other \
                 cluster, give the nodes another --archive."
            }
            Self::StillWritten(_) => {
                "Stop that cluster, or make a copy with `wallaby init --copy`."
            }
            Self::UnknownPurpose(_) => {
                "If so, run `wallaby init --recover URL`; for a copy, run `wallaby init --copy \
                 URL` on nodes with another --archive."
            }
            Self::Behind(newer) => return behind_remedy(newer),
            Self::Superseded(_) => {
                "To join that cluster, save any later writes with `wallaby backup` of each \
                 database, move everything but `databases` out of the data directory, and start \
                 the node with the same flags. If the recovery was a mistake, stop that cluster, \
                 and run `wallaby recover --resume`."
            }
        };
        remedy.to_owned()
    }

    /// The problem for the check `start`. A node without data has no checks, and reading is brief.
    pub(super) fn problem(&self) -> Option<Problem> {
        let lasts = matches!(self, Self::Behind(_) | Self::Superseded(_));
        lasts.then(|| Problem::critical(self.cause(), self.remedy()))
    }

    /// The error for a client, which may be a tenant.
    #[must_use]
    pub fn rejection(&self) -> RequestError {
        RequestError::NotReady(match self {
            Self::Superseded(_) => {
                "a recovery has replaced this node's cluster; see `wallaby status`".to_owned()
            }
            _ => format!("{}; see `wallaby status`", self.cause()),
        })
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let remedy = self.remedy();
        write!(out, "{}. {}", self.cause(), remedy.trim_end_matches('.'))
    }
}

fn behind_remedy(newer: &NewerCommits) -> String {
    let discard = newer.selection.as_ref().map(|flags| {
        format!(
            " If those commits are a clone's, or to discard them, run `wallaby archive select \
             {flags}`."
        )
    });
    format!(
        "If the volumes are old, run `wallaby recover` to continue from the archive. If this \
         cluster is a copy, restart it with its own --archive URL.{}",
        discard.unwrap_or_default()
    )
}
