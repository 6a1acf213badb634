//! Errors that stop a `peers.json` recovery before it changes anything.

use openraft::errors::NodeNotFound;

/// Why this node cannot recover the cluster with the members listed in the peers file.
#[derive(Debug, thiserror::Error)]
pub(super) enum RecoveryError {
    #[error("node {0:?} is listed twice")]
    DuplicateName(String),
    #[error("two nodes have the address {0}")]
    DuplicateAddress(String),
    #[error("no voter is listed; at least one is required")]
    NoVoter,
    #[error(
        "this node, {0:?}, is not listed; add it, or remove the file and join the node to the \
         recovered cluster with an empty data directory"
    )]
    NotListed(String),
    #[error(
        "this node is listed with the address {listed}, but the node is started with \
         {advertised} (--raft-adv-addr or --raft-addr); the addresses must match"
    )]
    AddressMismatch { listed: String, advertised: String },
    #[error(
        "this node has no data to recover from; remove the file, and start the node with --join \
         once the other nodes are running"
    )]
    NoData,
    #[error(
        "this node was never a member of its cluster; remove the file, and start the node with \
         --join once the other nodes are running"
    )]
    NeverMember,
    #[error(
        "the name {0:?} is ambiguous because one node was replacing another; remove it from the \
         file, and start that node with --join and an empty data directory once the other nodes \
         are running"
    )]
    AmbiguousName(String),
    #[error(
        "node {0:?} is not a known member; remove it from the file, and start that node with \
         --join once the other nodes are running"
    )]
    UnknownNode(String),
    #[error(
        "the Raft log of this node is missing or corrupt; list either only this node, or only \
         nodes with an intact log. Without the file, `wallaby status` names the newest copy"
    )]
    LostLog,
    /// The recovery depends on this node's data, so corrupt files are not set aside as they are
    /// on a normal start. The field describes the corruption.
    #[error(
        "{0}; if another surviving node has intact data, remove this node from the file on all \
         nodes, and start it with --join and an empty data directory once they are running; if \
         this is the only copy, preserve the data directory and restore the latest backup: start \
         the node with an empty data directory, and POST the backup to /db/load"
    )]
    Corrupt(String),
    #[error(transparent)]
    InvalidMembership(#[from] NodeNotFound<u64>),
}
