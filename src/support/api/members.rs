//! The `wallaby` object of each member in `GET /nodes`. The fields around it are rqlite's.

use std::ops::Not;

use serde::{Deserialize, Serialize};

/// The role and the replication progress of a member. For an unreachable member, these are the
/// values from the last contact. If there has been none, only `role` is present.
#[derive(Debug, Default, Deserialize, Serialize)]
pub struct MemberDetails {
    /// `leader`, `voter`, `replica`, `joining` (a future voter that catches up) or `removed`.
    pub role: String,
    /// The round-trip time of the responding node's connection to the member.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub round_trip_seconds: Option<f64>,
    /// Present while the member is receiving a snapshot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub catch_up: Option<CatchUp>,
    /// The last log entry that the member has applied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub applied_index: Option<u64>,
    /// The number of committed entries that the member has not applied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lag_entries: Option<u64>,
    /// The size of those entries that are still in the responding node's log.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lag_bytes: Option<u64>,
    /// The last entry that changed the member's database.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_index: Option<u64>,
    /// The hash at `data_index`, which is equal on all nodes at the same index.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub database_hash: Option<String>,
    /// The free space on the member's fullest disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub free_bytes: Option<u64>,
    /// Whether the member's disk is almost full.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub low_disk_space: bool,
    /// The time of the last contact, in RFC 3339. It is absent for the responding node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_contact: Option<String>,
    /// When the member stopped responding, in RFC 3339.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unreachable_since: Option<String>,
}

/// The progress of a node that is receiving a snapshot. Nodes also send this to each other in
/// bincode, so no field can be added or moved.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct CatchUp {
    /// The completed share of the transfer, from 0 to 100.
    pub percent: u8,
    /// The current transfer rate.
    pub bytes_per_second: u64,
}
