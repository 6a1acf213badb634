//! The response of `POST /scrub`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The result of scrubbing one database.
#[derive(Debug, Default, Deserialize, Serialize)]
pub struct ScrubReport {
    /// The name of the database.
    pub database: String,
    /// The position of the database among all.
    pub id: String,
    /// The result on each node, by its name.
    pub replicas: BTreeMap<String, ReplicaReport>,
    /// A failure that concerns no single replica.
    pub error: Option<String>,
    /// The number of databases that follow.
    pub remaining: usize,
}

/// The result of scrubbing one replica.
#[derive(Debug, Default, Deserialize, Serialize)]
pub struct ReplicaReport {
    /// The corruption that the scrub has met.
    pub found: Vec<String>,
    /// Why the replica is not known to be intact now.
    pub error: Option<String>,
}
