//! The response of `GET /statistics` and of `DELETE /statistics`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// What the statements have cost on all nodes together.
#[derive(Debug, Deserialize, Serialize)]
pub struct Statistics {
    /// The most costly statements, in the requested order.
    pub statements: Vec<Statement>,
    /// The IDs of the nodes that did not respond.
    pub missing_nodes: BTreeSet<String>,
}

/// The totals of one normalized statement in one database.
#[derive(Debug, Deserialize, Serialize)]
pub struct Statement {
    /// The name of the database.
    pub database: String,
    /// The text, without values. A long one lacks its middle.
    pub sql: String,
    /// How often it ran.
    pub calls: u64,
    /// The time to compile and run it, over all calls.
    pub total_ms: f64,
    /// The mean time of a call.
    pub mean_ms: f64,
    /// The 99th percentile of the time of a call.
    pub p99_ms: f64,
    /// The time of the longest call.
    pub max_ms: f64,
    /// The rows that it returned or changed.
    pub rows: u64,
    /// How many of the calls failed.
    pub errors: u64,
    /// The steps of its full table scans.
    pub scan_steps: u64,
    /// The time for which it kept other statements from writing.
    pub lock_ms: f64,
    /// How many concurrent transactions failed because its result had changed.
    pub conflicts: u64,
    /// How many concurrent transactions it made take the write lock, by reason.
    pub fallbacks: BTreeMap<String, u64>,
    /// The last call that has changed the database.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_write: Option<LastWrite>,
}

/// The commit that a call was part of.
#[derive(Debug, Deserialize, Serialize)]
pub struct LastWrite {
    /// The time in RFC 3339.
    pub time: String,
    /// The client's user, if it has logged in.
    pub user: Option<String>,
    /// The Raft index. The state at the index before it lacks the call.
    pub raft_index: u64,
}
