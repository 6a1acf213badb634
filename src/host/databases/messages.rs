//! The requests between hosts, which concern replicas that may not be open or exist.
//!
//! They are addressed to the reserved database [`HOSTS`]. A request and its response, a `Result`
//! with a [`DatabaseError`], are the JSON that their types derive.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::statistics::{StatisticsAction, StatisticsScope};
use crate::error::{DatabaseError, Result};
use crate::record::{DatabaseId, GroupKey, Source};
use runtime::checks::Problem;
use transport::GroupId;

pub(crate) const HOSTS: GroupId = GroupId(u128::MAX);

/// A request with one response, which is `()` unless stated.
#[derive(Deserialize, Serialize)]
pub(crate) enum Request {
    /// Returns the node's [`Report`].
    Report,
    /// Refreshes the node's copy of the catalog, and enforces it.
    Refresh,
    /// Opens an existing replica.
    Wake(GroupKey, Purpose),
    /// Asks the leader to put the group to sleep if it has had no client for this time.
    Evict(GroupKey, Duration),
    /// Opens a replica, or creates one under a new Raft id. Returns that id.
    Prepare(GroupKey),
    /// Founds a group, and returns the index of its initial data. It is never sent twice.
    Found(Founding),
    /// Asks the cluster's leader to found the catalog if there is none, or if it has no quorum.
    FoundCatalog { is_recovery: bool },
    /// Removes the replica of a catalog whose founding has failed. No record has its tombstone.
    Discard(GroupKey),
    /// Completes the move in the database's record. A follower returns the name of its leader.
    Move(DatabaseId),
    /// Has a follower that a move will remove send its queued writes, and accept no more.
    Flush(GroupKey),
    /// Returns a [`Survivor`] if the node has an intact replica.
    Inspect(GroupKey),
    /// Has the node upload the group's last commits if it is the leader. Returns whether it has.
    Archive(GroupKey),
    /// Returns the node's [`Listing`](super::statistics::Listing), which is empty after a reset.
    Statistics(StatisticsScope, StatisticsAction),
}

/// For whom a replica is kept open.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Purpose {
    /// The database stays awake for a while afterwards.
    Client,
    /// The cluster's own work, which also reaches deleted databases.
    Maintenance,
}

/// The plan for a new group.
#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Founding {
    pub(crate) key: GroupKey,
    pub(crate) source: Source,
    /// The voters. The first fetches the data, and is the first leader.
    pub(crate) nodes: Vec<String>,
}

/// An intact replica of a group that may have lost its quorum.
#[derive(Deserialize, Serialize)]
pub(crate) struct Survivor {
    /// The term, leader and index of its last entry.
    pub(crate) last: (u64, u64, u64),
    pub(crate) has_quorum: bool,
}

/// What each node tells the others once per second.
#[derive(Clone, Default, Deserialize, PartialEq, Serialize)]
pub(crate) struct Report {
    pub(crate) zone: Option<String>,
    /// `-database-replicas`.
    pub(crate) replicas: usize,
    /// Whether it has `-auth`.
    pub(crate) has_users: bool,
    /// The Raft id of its replica of the catalog.
    pub(crate) catalog_raft_id: Option<u64>,
    /// Whether it has compared its directories with the catalog.
    pub(crate) has_inventory: bool,
    /// Whether its disk is almost full, or hangs.
    pub(crate) has_disk_problem: bool,
    pub(crate) open: usize,
    pub(crate) leaders: usize,
    /// The groups whose replica on this node is missing or corrupt.
    pub(crate) broken: BTreeSet<GroupId>,
    /// The nodes that a client of this node is removing.
    pub(crate) draining: Vec<String>,
    pub(crate) problems: Vec<DatabaseProblem>,
}

/// A failing check of a named database.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct DatabaseProblem {
    /// The name of the database.
    pub database: String,
    /// The name of the affected node.
    pub node: String,
    /// The name of the check.
    pub check: String,
    /// Severity, cause and remedy.
    pub problem: Problem,
}

pub(crate) fn encode(message: &impl Serialize) -> Bytes {
    // Only a time before 1970 cannot be encoded. The peer then rejects the empty message.
    serde_json::to_vec(message).unwrap_or_default().into()
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    let malformed = |error| DatabaseError::Unavailable(format!("malformed message: {error}"));
    serde_json::from_slice(bytes).map_err(malformed)
}
