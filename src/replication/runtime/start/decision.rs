//! Decides whether a node resumes, joins, founds a cluster, waits or refuses. Does no I/O.

use serde::{Deserialize, Serialize};

use super::reason::Reason;

/// All that the decision depends on.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Facts {
    /// What the flags ask of a node without data.
    pub flags: Flags,
    /// What the data directory holds.
    pub directory: Directory,
    /// What the node has been told, or has recorded.
    pub order: Order,
    /// What the greetings of the peers have shown.
    pub peers: Peers,
    /// What the node's own archive holds.
    pub archive: Archive,
    /// The archive that `--auto-restore` names, once it has been read.
    pub source: Option<SourceArchive>,
}

/// What the flags ask of a node without data.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Flags {
    /// To join the nodes that they name.
    #[default]
    Join,
    /// To found a cluster if it finds none.
    Found,
    /// To wait for a cluster, or for `wallaby init`.
    AwaitInit,
}

/// What the data directory holds.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub enum Directory {
    /// No replica of any cluster.
    #[default]
    Empty,
    /// A replica without a commit since the start, so that its volume may be an old one.
    Unwritten,
    /// A replica with such a commit.
    Written,
}

/// The part of a node's order that the decision depends on.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub enum Order {
    /// There is none.
    #[default]
    None,
    /// `wallaby init` has begun to start the cluster.
    Init,
    /// The node has met this successor before.
    Stop(Successor),
    /// An operator has resumed the cluster in spite of the successor with this ID.
    Resume(u128),
}

/// What the greetings of the peers have shown.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub enum Peers {
    /// No cluster that concerns the node. A copy of its own does not.
    #[default]
    Nothing,
    /// A node without data has found a cluster.
    Cluster,
    /// The node at the address of a member belongs to a successor.
    Successor(Successor),
}

/// A cluster that a recovery has made from this node's.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Successor {
    /// Its ID.
    pub cluster: u128,
    /// The Raft address at which it was met.
    pub addr: String,
}

/// What the node's own archive holds.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub enum Archive {
    /// The node has an archive, or a source, that it has not read yet.
    #[default]
    Unread,
    /// Reading has failed, for this reason.
    Unreadable(String),
    /// No database at all, or the node has no archive.
    Empty,
    /// Data of the default database or of a named one, at this URL.
    Used(String),
    /// Commits that continue the leader's own timeline beyond its log. No operator has rejected
    /// them, and all are from before the start.
    Ahead(NewerCommits),
}

/// The commits that only the archive has.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct NewerCommits {
    /// The index of the leader's last commit.
    pub own_index: u64,
    /// The index of the last archived commit.
    pub index: u64,
    /// The time of that commit.
    pub time: String,
    /// The flags with which `wallaby archive select` rejects them, once it can.
    pub selection: Option<String>,
}

/// An archive from which the flags would start a cluster.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct SourceArchive {
    /// The URL.
    pub url: String,
    /// Whether it is the node's own archive.
    pub is_own: bool,
    /// Whether another cluster is seen to write to the node's own archive.
    pub is_written: bool,
    /// Whether it is clear if the tokens of the archived cluster are to stay valid.
    pub is_purpose_clear: bool,
}

/// What a node does.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Decision {
    /// It serves its data.
    Resume,
    /// It gets its data from a cluster.
    Join,
    /// It may start a cluster, with its source if it has one.
    Found,
    /// It starts no cluster, and accepts no write.
    Wait(Reason),
    /// It serves no client and no peer, and keeps its data.
    Refuse(Reason),
}

impl Decision {
    /// Why the node waits or refuses.
    #[must_use]
    pub const fn reason(&self) -> Option<&Reason> {
        match self {
            Self::Wait(reason) | Self::Refuse(reason) => Some(reason),
            Self::Resume | Self::Join | Self::Found => None,
        }
    }
}

/// The decision for these facts.
#[must_use]
pub fn decide(facts: &Facts) -> Decision {
    match facts.directory {
        Directory::Empty => without_data(facts),
        Directory::Unwritten | Directory::Written => with_data(facts),
    }
}

fn with_data(facts: &Facts) -> Decision {
    match (&facts.order, &facts.peers) {
        (Order::Resume(ignored), Peers::Successor(met)) if *ignored == met.cluster => {}
        (Order::Stop(successor), _) | (_, Peers::Successor(successor)) => {
            return Decision::Refuse(Reason::Superseded(successor.clone()));
        }
        _ => {}
    }
    // After a commit of its own, holding writes would save neither history.
    match (facts.directory, &facts.archive) {
        (Directory::Unwritten, Archive::Unread) => Decision::Wait(Reason::Reading),
        (Directory::Unwritten, Archive::Ahead(newer)) => {
            Decision::Wait(Reason::Behind(newer.clone()))
        }
        _ => Decision::Resume,
    }
}

fn without_data(facts: &Facts) -> Decision {
    if facts.peers != Peers::Nothing {
        return Decision::Join;
    } else if facts.flags == Flags::AwaitInit || facts.order == Order::Init {
        return Decision::Wait(Reason::Init);
    } else if facts.flags == Flags::Join {
        return Decision::Join;
    }
    let reason = match (&facts.archive, &facts.source) {
        (Archive::Unread | Archive::Ahead(_), _) => Reason::Reading,
        (Archive::Unreadable(cause), _) => Reason::Unreadable(cause.clone()),
        (_, Some(source)) if source.is_written => Reason::StillWritten(source.url.clone()),
        (_, Some(source)) if !source.is_purpose_clear => Reason::UnknownPurpose(source.url.clone()),
        (Archive::Used(_), Some(SourceArchive { is_own: true, .. })) | (Archive::Empty, _) => {
            return Decision::Found;
        }
        (Archive::Used(url), _) => Reason::UsedArchive(url.clone()),
    };
    Decision::Wait(reason)
}

#[cfg(test)]
mod tests;
