//! What a node says of itself and of the others, to whoever looks at it.

use std::time::{Duration, Instant, SystemTime};

use serde::{Deserialize, Serialize};

use super::counters::Count;
use sql::ReadersLoad;

/// What a member does in the cluster.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum MemberRole {
    /// It is to vote, and has not caught up yet.
    #[default]
    Joining,
    /// It leads.
    Leader,
    /// It is no member any more, or on its way out.
    Removed,
    /// It holds a copy and never votes.
    Replica,
    /// It votes.
    Voter,
}

impl MemberRole {
    /// Its name, as `/status` and `/nodes` show it.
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
    /// `-node-id`, or the advertised Raft address.
    pub name: String,
    /// Advertised Raft address, `host:port`.
    pub raft_addr: String,
    /// Advertised HTTP address, `host:port`.
    pub http_addr: String,
    /// What it does in the cluster.
    pub role: MemberRole,
    /// Whether it votes.
    pub voter: bool,
    /// Whether it is the leader.
    pub leader: bool,
    /// Whether it answered just now.
    pub reachable: bool,
    /// How long its answer took.
    pub elapsed: Duration,
    /// Its version, if it answered.
    pub version: String,
    /// Why it did not answer.
    pub error: Option<String>,
    /// How far it is, or was when it was last heard; `None`: it never was.
    pub progress: Option<Progress>,
    /// The transfer of the database that it receives, if it said so.
    pub catch_up: Option<CatchUp>,
}

/// How far a node is that receives the database.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct CatchUp {
    /// How far, of 100.
    pub percent: u8,
    /// How fast pages arrive.
    pub bytes_per_second: u64,
}

/// What a node knows of damage to its database files.
#[derive(Clone, Debug, Default)]
pub struct RepairStatus {
    /// What is damaged now, and not served: page, file and offset of each.
    pub damaged: Vec<String>,
    /// How many damaged pages were found since the node started.
    pub found: u64,
    /// How many of them were repaired.
    pub repaired: u64,
    /// Pages of the database file that the scrub has read in this pass.
    pub scrubbed_pages: u32,
    /// Pages that it reads in this pass.
    pub scrub_pages: u32,
    /// Bytes that it reads per second at most; 0: it is off.
    pub scrub_rate: u64,
    /// When it was last at the end of the file.
    pub scrub_completed_at: Option<SystemTime>,
}

/// What a node knows of the archive outside the cluster.
#[derive(Clone, Debug, Default)]
pub struct ArchiveStatus {
    /// The archive's URL, without credentials.
    pub url: String,
    /// The timeline that this node writes to while it leads.
    pub timeline: Option<u32>,
    /// The earliest and latest point in time that can be restored. Set on the leader.
    pub recovery_window: Option<(SystemTime, SystemTime)>,
    /// When the oldest unarchived commit was made; `None` if there is none. Set on the leader.
    pub unarchived_since: Option<Instant>,
    /// The archive has the log up to this entry; a node that does not lead looks now and then.
    pub index: u64,
    /// When nothing was missing there, as far as this node saw while it led.
    pub complete_at: Option<SystemTime>,
    /// Behind this entry the archive has a hole, which this node has found.
    pub hole_after: Option<u64>,
    /// Why nothing is archived now.
    pub failure: Option<String>,
    /// What came of the last restore that was made as a proof.
    pub proof: Option<ArchiveProof>,
}

/// What came of a restore that was made as a proof.
#[derive(Clone, Debug)]
pub struct ArchiveProof {
    /// When it ended.
    pub at: SystemTime,
    /// The last entry in the state that came back, and how long that took; or what is wrong.
    pub result: Result<(u64, Duration), String>,
}

/// A node's own state.
#[derive(Clone, Debug, Default)]
pub struct NodeStatus {
    /// The archive, if there is one.
    pub archive: Option<ArchiveStatus>,
    /// The Raft id.
    pub raft_id: u64,
    /// `-node-id`.
    pub name: String,
    /// Cluster id, 32 hex digits; empty while unassigned.
    pub cluster_id: String,
    /// `Leader`, `Follower`, `Candidate`, `Learner` or `Shutdown`.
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
    /// The term of the last applied entry; 0 if none.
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
    /// Index of the entry that made the members what they are.
    pub membership_index: u64,
    /// The database's main file.
    pub database_path: String,
    /// What the data directory takes on the disk; no more than a second old.
    pub footprint: Footprint,
    /// Database hash, 32 hex digits.
    pub database_hash: String,
    /// Pages of the database.
    pub page_count: u32,
    /// Bytes per page; 0 before the genesis.
    pub page_size: u32,
    /// Bytes of SQLite's WAL.
    pub wal_bytes: u64,
    /// Bytes of the Raft log on disk.
    pub log_bytes: u64,
    /// Bytes written to the Raft log since the node started.
    pub log_written: u64,
    /// Entries cut off the end of the Raft log since the node started, because another leader
    /// replaced them.
    pub log_cut_off: u64,
    /// Whether foreign keys are enforced.
    pub foreign_keys: bool,
    /// Whether the database exists, everything recovered is applied, and the node is in service.
    pub ready: bool,
    /// How far this node is.
    pub progress: Option<Progress>,
    /// What room is short on the disk, if it is.
    pub shortage: Option<String>,
    /// What the node waits for before it starts.
    pub start_blocked: Option<String>,
    /// Why the node stopped serving, if it did.
    pub out_of_service: Option<String>,
    /// What this node does in the cluster.
    pub role: MemberRole,
    /// That the cluster has removed this node, in a sentence, if it has.
    pub removed: Option<String>,
    /// What keeps checkpoints from completing, if anything.
    pub checkpoint_blocked: Option<String>,
    /// How busy the threads are that read.
    pub readers: ReadersLoad,
    /// Damaged pages, and how they are looked for.
    pub repair: RepairStatus,
    /// Transfers of the database that are going on.
    pub transfers: Vec<TransferStatus>,
    /// The longest time that freezing the database for a transfer has kept writes waiting.
    pub freeze_longest: Duration,
    /// The longest time that a checkpoint has.
    pub checkpoint_longest: Duration,
    /// How often a connection to a peer was found closed, and another was made for the request.
    pub redialed: u64,
    /// Five counters by stage name: Grouped, Executed, Appended, Committed, Applied.
    pub stages: Vec<Count>,
    /// The data directory.
    pub data_dir: String,
    /// Advertised addresses.
    pub raft_addr: String,
    /// Advertised HTTP address.
    pub http_addr: String,
}

/// How far a member is; `cluster/progress` asks for it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Progress {
    /// The last entry that it has applied.
    pub applied_index: u64,
    /// Entries that are committed, as far as is known here, and not applied there.
    pub lag_entries: u64,
    /// Their bytes, as far as this node's log has them: those that were purged do not count.
    pub lag_bytes: u64,
    /// The entry that its database was last changed by.
    pub data_index: u64,
    /// The hash of its database after that entry, 32 hex digits.
    pub database_hash: String,
    /// Whether its disk is almost full.
    pub lacks_room: bool,
    /// When it was last heard; `None` for this node itself.
    pub last_contact: Option<SystemTime>,
    /// Since when it does not answer.
    pub silent_since: Option<SystemTime>,
}

impl Progress {
    /// Whether two members have equal databases; `None` if they are at different indexes, where
    /// the hashes cannot be compared.
    #[must_use]
    pub fn has_same_database(&self, other: &Self) -> Option<bool> {
        (self.data_index == other.data_index).then(|| self.database_hash == other.database_hash)
    }
}

/// A transfer as it is shown.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct TransferStatus {
    /// Raft id of the other node.
    pub peer: u64,
    /// Whether this node sends.
    pub is_sending: bool,
    /// What is going on: `preparing`, `comparing`, `verifying` or `installing`.
    pub phase: &'static str,
    /// The log index that the database is sent at; 0: not known yet.
    pub index: u64,
    /// How far the phase is.
    pub percent: u8,
    /// Bytes of pages sent or received, as they travel.
    pub bytes: u64,
    /// Of them, in the last second or so.
    pub bytes_per_second: u64,
}

/// What the data directory takes on the disk at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub struct Footprint {
    /// Bytes of everything in the data directory.
    pub dir_bytes: u64,
    /// Bytes of the database's main file.
    pub database_bytes: u64,
    /// When the main file or the WAL was last written; `None` before there is one.
    pub modified: Option<SystemTime>,
}

/// What a checkpoint that was asked for did.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Checkpointed {
    /// Whether there was a WAL to move into the main file.
    pub has_moved_wal: bool,
    /// Whether the durable record of what the main file contains went forward.
    pub has_recorded: bool,
}
