//! Status types that describe a node and the other cluster members.

pub mod counters;
pub mod events;
pub mod mounts;

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use crate::status::counters::Count;
use wallaby_sql::ReadersLoad;

pub use wallaby_api::members::CatchUp;

/// A member's role in the cluster.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum MemberRole {
    /// Will become a voter once it has caught up.
    #[default]
    Joining,
    /// The leader.
    Leader,
    /// Removed from the cluster, or being removed.
    Removed,
    /// A non-voter (read replica).
    Replica,
    /// A voter other than the leader.
    Voter,
}

impl MemberRole {
    /// The name shown in `/status` and `/nodes`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Joining => "joining",
            Self::Leader => "leader",
            Self::Removed => "removed",
            Self::Replica => "replica",
            Self::Voter => "voter",
        }
    }
}

/// One member of the cluster as this node sees it.
#[derive(Clone, Debug, Default)]
pub struct MemberStatus {
    /// The Raft id.
    pub raft_id: u64,
    /// `--node-id`, or the advertised Raft address.
    pub name: String,
    /// Advertised Raft address, `host:port`.
    pub raft_addr: String,
    /// Advertised HTTP address, `host:port`.
    pub http_addr: String,
    /// The member's role.
    pub role: MemberRole,
    /// Whether the member is a voter.
    pub voter: bool,
    /// Whether the member is the leader.
    pub leader: bool,
    /// Whether the member replied to the probe.
    pub reachable: bool,
    /// The round-trip time of the probe.
    pub elapsed: Duration,
    /// The round-trip time of this node's connection to the member, if there is one.
    pub round_trip: Option<Duration>,
    /// The member's version, if it replied.
    pub version: String,
    /// Why the probe failed.
    pub error: Option<String>,
    /// The member's last known replication progress; `None` if it has never reported any.
    pub progress: Option<Progress>,
    /// The progress of a snapshot that the member reports to be receiving.
    pub catch_up: Option<CatchUp>,
}

/// The state of corruption detection and repair on a node.
#[derive(Clone, Debug, Default)]
pub struct RepairStatus {
    /// The page number, file and offset of each page that is currently corrupt and not served.
    pub corrupt_pages: Vec<String>,
    /// The number of corrupt pages found since the node started.
    pub found: u64,
    /// The number of those pages that were repaired.
    pub repaired: u64,
    /// Pages of the database file that the scrub has read in this pass.
    pub scrubbed_pages: u32,
    /// The total number of pages in this scrub pass.
    pub scrub_pages: u32,
    /// The scrub's rate limit in bytes per second; 0 if it is disabled.
    pub scrub_rate: u64,
    /// When the last scrub pass completed.
    pub scrub_completed_at: Option<SystemTime>,
}

/// A node's view of the archive.
#[derive(Clone, Debug, Default)]
pub struct ArchiveStatus {
    /// The archive's URL, without credentials.
    pub url: String,
    /// For S3, the endpoint, the region and the source of the credentials.
    pub access: Option<String>,
    /// The timeline that this node writes to while it leads.
    pub timeline: Option<u32>,
    /// The earliest and latest point in time that can be restored. Set on the leader.
    pub recovery_window: Option<(SystemTime, SystemTime)>,
    /// When the oldest unarchived commit was made; `None` if there is none. Set on the leader.
    pub unarchived_since: Option<Instant>,
    /// The last archived log index. A follower refreshes it periodically.
    pub index: u64,
    /// The index up to which the archive can be restored, if `index` may be ahead of that.
    pub restorable_index: Option<u64>,
    /// When the archive was last up to date, as observed while this node was the leader.
    pub complete_at: Option<SystemTime>,
    /// The log index after which this node found a gap in the archive.
    pub gap_after: Option<u64>,
    /// Why archiving currently fails.
    pub failure: Option<String>,
    /// The result of the last verification restore.
    pub verification: Option<ArchiveVerification>,
    /// When each database last passed a verification, by its ID or `default`. Set on the leader of
    /// the default database.
    pub verified_at: Option<Arc<BTreeMap<String, SystemTime>>>,
}

/// The result of a test restore that verifies the archive.
#[derive(Clone, Debug)]
pub struct ArchiveVerification {
    /// When the verification finished.
    pub at: SystemTime,
    /// The last restored log index and the duration of the restore, or the archiver's error.
    pub result: Result<(u64, Duration), Arc<dyn Error + Send + Sync>>,
}

/// The status of a node.
#[derive(Clone, Debug, Default)]
pub struct NodeStatus {
    /// The archive, if there is one.
    pub archive: Option<ArchiveStatus>,
    /// The Raft id.
    pub raft_id: u64,
    /// `--node-id`.
    pub name: String,
    /// Cluster id, 32 hex digits; empty while unassigned.
    pub cluster_id: String,
    /// `Leader`, `Follower`, `Candidate` or `Shutdown`. A non-voter is a follower.
    pub state: String,
    /// The leader's Raft id, name, Raft address and HTTP address, if known.
    pub leader: Option<MemberStatus>,
    /// All members.
    pub members: Vec<MemberStatus>,
    /// The current term.
    pub term: u64,
    /// The last index in the log.
    pub last_log_index: u64,
    /// The last committed index that this node knows of.
    pub committed_index: u64,
    /// The last applied index.
    pub applied_index: u64,
    /// The term of the last applied entry; 0 if there is none.
    pub applied_term: u64,
    /// When an entry was last applied; `None` if none was since the node started.
    pub applied_at: Option<SystemTime>,
    /// Index of the last data entry that was not rejected.
    pub data_index: u64,
    /// The index below which the log was purged.
    pub purged_index: u64,
    /// Index of the last durable checkpoint record.
    pub checkpoint_index: u64,
    /// The term of that record; 0 if there is none.
    pub checkpoint_term: u64,
    /// The index of the current membership configuration.
    pub membership_index: u64,
    /// The database's main file.
    pub database_path: String,
    /// The size of the data directory, as of the last `Database::measure_disk`.
    pub disk_usage: DiskUsage,
    /// Database hash, 32 hex digits.
    pub database_hash: String,
    /// Pages of the database.
    pub page_count: u32,
    /// Bytes per page; 0 before the database is created.
    pub page_size: u32,
    /// Bytes of SQLite's WAL.
    pub wal_bytes: u64,
    /// Bytes of the Raft log on disk.
    pub log_bytes: u64,
    /// Bytes written to the Raft log since the node started.
    pub log_written: u64,
    /// Entries truncated from the Raft log since the node started, because a new leader replaced
    /// them.
    pub log_cut_off: u64,
    /// Whether foreign keys are enforced.
    pub foreign_keys: bool,
    /// Whether the database exists, everything recovered is applied, and the node is in service.
    pub ready: bool,
    /// This node's replication progress.
    pub progress: Option<Progress>,
    /// Describes the lack of disk space, if any.
    pub low_disk_space: Option<String>,
    /// Describes the operation on the data directory that does not return, if there is one.
    pub disk_hung: Option<String>,
    /// What the node waits for before it starts.
    pub start_blocked: Option<String>,
    /// Why the node stopped serving, if it did.
    pub out_of_service: Option<String>,
    /// This node's role.
    pub role: MemberRole,
    /// The message for clients, if this node was removed from the cluster.
    pub removed: Option<String>,
    /// What keeps checkpoints from completing, if anything.
    pub checkpoint_blocked: Option<String>,
    /// The load of the reader threads.
    pub readers: ReadersLoad,
    /// Corrupt pages and scrub progress.
    pub repair: RepairStatus,
    /// Snapshot transfers in progress.
    pub transfers: Vec<TransferStatus>,
    /// The longest time that freezing the database for a snapshot has blocked writes.
    pub freeze_longest: Duration,
    /// The longest time that a checkpoint has blocked writes.
    pub checkpoint_longest: Duration,
    /// How often a request found its peer connection closed and reconnected.
    pub redialed: u64,
    /// One counter for each `Stage` of the write path.
    pub stages: Vec<Count>,
    /// The data directory.
    pub data_dir: String,
    /// Advertised Raft address.
    pub raft_addr: String,
    /// Advertised HTTP address.
    pub http_addr: String,
}

/// A member's replication progress, as polled by `consensus::progress`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Progress {
    /// The last index that the member has applied.
    pub applied_index: u64,
    /// The number of entries that this node knows to be committed and the member has not applied.
    pub lag_entries: u64,
    /// The size of those entries, excluding any that were purged from this node's log.
    pub lag_bytes: u64,
    /// The index of the last entry that changed the member's database.
    pub data_index: u64,
    /// The hash of the member's database after that entry, 32 hex digits.
    pub database_hash: String,
    /// Whether the member's disk is almost full.
    pub is_low_on_disk: bool,
    /// The free space on the member's fullest disk, once it has been measured.
    pub free_bytes: Option<u64>,
    /// When the member last replied; `None` for this node itself.
    pub last_contact: Option<SystemTime>,
    /// When the member stopped replying.
    pub unreachable_since: Option<SystemTime>,
}

impl Progress {
    /// Whether two members have equal databases; `None` if they are at different indexes, where
    /// the hashes cannot be compared.
    #[must_use]
    pub fn has_same_database(&self, other: &Self) -> Option<bool> {
        (self.data_index == other.data_index).then(|| self.database_hash == other.database_hash)
    }
}

/// The status of a snapshot transfer.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct TransferStatus {
    /// Raft id of the other node.
    pub peer: u64,
    /// Whether this node is the sender.
    pub is_sending: bool,
    /// The current phase: `preparing`, `comparing`, `verifying` or `installing`.
    pub phase: &'static str,
    /// The log index of the snapshot; 0 if it is not known yet.
    pub index: u64,
    /// The completed share of the phase, from 0 to 100.
    pub percent: u8,
    /// Compressed bytes of pages sent or received.
    pub bytes: u64,
    /// The transfer rate over about the last second.
    pub bytes_per_second: u64,
}

/// The disk usage of the data directory.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskUsage {
    /// Bytes of everything in the data directory.
    pub dir_bytes: u64,
    /// Bytes of the database's main file.
    pub database_bytes: u64,
    /// When the main file or the WAL was last written; `None` before there is one.
    pub modified: Option<SystemTime>,
    /// The free and the total bytes of the file system, if they are known.
    pub free_and_total_bytes: Option<(u64, u64)>,
}

/// The result of a manual checkpoint.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct CheckpointResult {
    /// Whether WAL frames were copied into the database file.
    pub has_moved_wal: bool,
    /// Whether the durable checkpoint record advanced.
    pub has_recorded: bool,
}

/// SQLite's build configuration and the settings of the database connections.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct SqliteInfo {
    /// The SQLite version, such as `3.54.0`.
    pub version: &'static str,
    /// The compile options without the `SQLITE_` prefix; empty before the database exists.
    pub compile_options: Vec<String>,
    /// The pragma names and values of the read connections; empty before the database exists.
    pub readers: Vec<(String, String)>,
    /// The pragma names and values of the write connection; empty before the database exists.
    pub writer: Vec<(String, String)>,
}
