//! The messages between a mount and the leader.
//!
//! A mount sends one HTTP request, `POST /wallaby/mount?version=1&reports&describe`, whose body and
//! response continue until either side closes the connection. Each is a sequence of frames: a
//! length (4 bytes, little-endian) and a message in bincode's standard encoding. A follower
//! responds with 301 or 503, and the leader with a [`Description`] and then `Welcome`.
//!
//! The parameter `reclaim` announces that the mount lost its connection during a transaction. A
//! mount with a command passes the ID of its application as `file`, and `rebind` makes the leader
//! forget the recorded one. The header [`READ_LEASE_HEADER`] asks for the exchange *read*, which
//! release 0.6.0 lacks. A leader that has it sends `OffersReadLeases` before its first heartbeat.
//!
//! After `Hello` and `Welcome`, a connection can carry these exchanges:
//!
//! | Exchange | [`MountMessage`] | [`LeaderMessage`] |
//! |---|---|---|
//! | follow | `Follow`, `Pause`, `Hashes`, `Applied` | `Following`, `Update` |
//! | read | `RenewReadLease`, `ReturnReadLease` | `ReadLease`, `RecallReadLease` |
//! | write | `Lock`, `Pages`, `Submit`, `Unlock` | `Lock`, `Committed`, `Rejected` |
//! | lease | `Renew`, `Yield`, `Release` | `Leased`, `NotLeased`, `Released`, `Recall` |
//! | health | `Report` | |
//! | move | `Move` | `Moved` |
//!
//! The last three use a second connection, the *control connection*, so that they never wait for
//! pages or a disk on either side. It has the parameter `version=2`.
//!
//! An index is that of a commit in the Raft log, and identifies a state of the database. Hashes are
//! those of `wallaby-wal`. A change to any message needs a new [`VERSION`]. New messages go last.

use std::time::Duration;

use bincode::config::standard;
use bincode::{Decode, Encode};
use bytes::{Buf as _, Bytes, BytesMut};

/// The path of the endpoint.
pub const PATH: &str = "/wallaby/mount";
/// The header with the first eight hexadecimal digits of the node's cluster ID. Every response at
/// [`PATH`] has it, also a rejection, so that a mount needs no credentials to tell clusters apart.
pub const CLUSTER_HEADER: &str = "x-wallaby-cluster";
/// The request header with which a mount says that it knows read leases.
pub const READ_LEASE_HEADER: &str = "x-wallaby-read-lease";
/// The value of the parameter `version`.
pub const VERSION: &str = "1";
/// The value of that parameter for a control connection.
pub const CONTROL_VERSION: &str = "2";
/// How often each side sends a heartbeat.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// How long a read lease lasts, from the request. A mount that dies delays commits for this long.
pub const READ_LEASE_TIME: Duration = Duration::from_secs(2);
/// The size of the page images in one message, at most.
pub const PAGES_BYTES_MAX: usize = 128 << 10;

/// Identifies a mount process. It is random, and only the mount and the nodes know it.
#[derive(Clone, Copy, Debug, Decode, Encode, Eq, PartialEq)]
pub struct MountId(pub u64);

/// A page of the database.
#[derive(Clone, Debug, Decode, Encode, Eq, PartialEq)]
pub struct Page {
    /// The page number, from 1.
    pub number: u32,
    /// The content.
    pub image: Vec<u8>,
}

/// A message from a mount.
#[derive(Clone, Debug, Decode, Encode, Eq, PartialEq)]
pub enum MountMessage {
    /// The first message. The mount has given up the read lease of any earlier connection.
    Hello {
        /// Replaces an earlier connection with the same ID.
        id: MountId,
        /// The name that operators see.
        name: String,
        /// Whether the mount has written before, or wants the lease.
        writes: bool,
    },
    /// The mount is alive.
    Heartbeat(Activity),
    /// Asks for the commits after this index, or for a snapshot and the commits after that.
    Follow(Option<u64>),
    /// Stops the updates, which the mount cannot apply during a local transaction.
    Pause,
    /// The reply to [`Update::Compare`]. A missing or corrupt page has the hash zero.
    Hashes(Vec<u128>),
    /// Programs can read the state at this index.
    Applied(u64),
    /// Asks for the write lock.
    Lock {
        /// Whether the transaction is already open. It then goes first after an election.
        reclaims: bool,
    },
    /// The next pages of a transaction, in ascending order. Ignored without the write lock.
    Pages(Vec<Page>),
    /// Commits the pages that were sent. Ignored without the write lock.
    Submit(Submission),
    /// Returns the write lock, and discards any pages.
    Unlock,
    /// Acquires or renews the lease. The value is a time on the mount's clock, for the reply.
    Renew(Duration),
    /// Gives up the lease, because the application is meant to stop.
    Release,
    /// Lets another mount take the lease at once, preferably the one with this name. Until one
    /// does, the application counts as failed.
    Yield(Option<String>),
    /// The heartbeat of a control connection.
    Report(Report),
    /// Asks that the lease pass to the standby with this name, or to any.
    Move(Option<String>),
    /// Asks for the read lease, with the index that the mount has applied. The next request must
    /// wait for the reply.
    RenewReadLease(u64),
    /// The mount has suspended new reads, and will not use the reply to an earlier renewal.
    ReturnReadLease,
}

/// The health of a mount, as far as it concerns one database. Each text is a cause without a
/// subject, such as "its command has not opened the database".
#[derive(Clone, Debug, Decode, Encode, Eq, PartialEq)]
pub struct Report {
    /// The state of the command, if the mount has one.
    pub command: Option<CommandState>,
    /// Why programs have recently got errors that the leader has not seen.
    pub failure: Option<String>,
}

/// What the command of a mount is doing.
#[derive(Clone, Debug, Decode, Encode, Eq, PartialEq)]
pub enum CommandState {
    /// It could start now.
    Standby,
    /// It does not run, and could not, for this reason.
    Unfit(String),
    /// It runs on the database.
    Healthy,
    /// It runs, but is not known to work, for this reason.
    Unhealthy(String),
}

/// What the program with the write lock has done since the last heartbeat.
#[derive(Clone, Copy, Debug, Decode, Encode, Eq, PartialEq)]
pub enum Activity {
    /// Nothing, or there is no such program.
    Idle,
    /// Its process has used the CPU, perhaps for a statement whose pages are all cached.
    Computing,
    /// It has read or written the files.
    Busy,
}

/// A transaction that a program has executed on a mount.
#[derive(Clone, Copy, Debug, Decode, Encode, Eq, PartialEq)]
pub struct Submission {
    /// Counts the mount's transactions. A transaction that is sent again keeps its number.
    pub sequence: u64,
    /// The state on which it was executed.
    pub base_index: u64,
    /// The size of the database afterwards, in pages.
    pub page_count: u32,
    /// The database hash afterwards.
    pub hash: u128,
    /// The lease under which it began, if the mount runs a command.
    pub lease_epoch: Option<u64>,
}

/// A message from the leader.
#[derive(Clone, Debug, Decode, Encode, Eq, PartialEq)]
pub enum LeaderMessage {
    /// The first message, which does not wait for `Hello`.
    Welcome(Welcome),
    /// The leader is alive.
    Heartbeat {
        /// The last commit.
        index: u64,
        /// Whether the mount applies the commits in time.
        is_current: bool,
    },
    /// The reply to `Follow`. Earlier updates belong to an earlier request.
    Following,
    /// A change to the database. The mount's own commits are omitted.
    Update(Update),
    /// A change to the mount's request for the write lock.
    Lock(LockEvent),
    /// A quorum has the submitted transaction, at this index.
    Committed(u64),
    /// The submitted transaction has not committed and never will. Has the cause and the remedy.
    Rejected(String),
    /// The mount holds the lease.
    Leased {
        /// The number that its transactions must carry.
        epoch: u64,
        /// Until when no other mount gets the lease, on the clock of `Renew`.
        until: Duration,
        /// An index that includes all commits of earlier holders.
        index: u64,
    },
    /// The mount does not hold the lease, for this reason.
    NotLeased(String),
    /// The reply to `Release` and `Yield`.
    Released,
    /// The holder is to stop its command, and yield to the mount with this name.
    Recall(String),
    /// The reply to `Move`: the name of the mount that now runs the command, or why none does.
    Moved(Result<String, String>),
    /// The reply to the parameter `describe`.
    Description(Description),
    /// The reply to [`READ_LEASE_HEADER`].
    OffersReadLeases,
    /// The reply to `RenewReadLease`. Once the mount has applied this index, it has every commit
    /// that is acknowledged within [`READ_LEASE_TIME`] of its request. `None` denies the renewal.
    ReadLease(Option<u64>),
    /// The mount is to return its read lease, because the connection is about to end.
    RecallReadLease,
}

/// What a mount needs to tell whether a database is the one that its path belongs to.
#[derive(Clone, Debug, Decode, Encode, Eq, PartialEq)]
pub struct Description {
    /// The database's permanent identity, and the IDs of the groups that the current one continues.
    pub ids: Vec<u128>,
    /// The ID of the only application that can get the lease, if there is one.
    pub application: Option<u64>,
    /// Always true. A mount of 0.6.0 decodes this field and the following ones.
    pub is_finalized: bool,
    /// Whether no mount has ever run a command on the database.
    pub is_unclaimed: bool,
    /// Whether a mount has run a command on this copy, as opposed to one that it was restored from.
    pub has_run_command: bool,
}

/// Describes the cluster to a mount that has connected.
#[derive(Clone, Debug, Decode, Encode, Eq, PartialEq)]
pub struct Welcome {
    /// The cluster ID.
    pub cluster: u128,
    /// The page size in bytes, which never changes in a cluster.
    pub page_bytes: u32,
    /// The HTTP addresses of the voters, as `host:port`.
    pub voters: Vec<String>,
}

/// A step that brings a mount's copy closer to the leader's database.
#[derive(Clone, Debug, Decode, Encode, Eq, PartialEq)]
pub enum Update {
    /// A chunk of the commit at this index, as a delta without metadata.
    Delta(u64, Vec<u8>),
    /// Asks for the hashes of the next pages of a snapshot. Page 1 starts a new snapshot, and
    /// discards an incomplete commit.
    Compare {
        /// The first page.
        first: u32,
        /// The number of pages.
        count: u32,
    },
    /// Pages of the last `Compare` that differ, in ascending order.
    Pages(Vec<Page>),
    /// Ends a snapshot, after all its pages were compared.
    Complete {
        /// The last commit in the snapshot.
        index: u64,
        /// Its database hash.
        hash: u128,
    },
}

/// What happens to a request for the write lock.
#[derive(Clone, Debug, Decode, Encode, Eq, PartialEq)]
pub enum LockEvent {
    /// Other writers are ahead.
    Queued,
    /// The mount has the lock, and this index is the last commit.
    Granted(u64),
    /// The mount may not write. Has the cause and the remedy.
    Denied(String),
    /// Others wait, so the mount should unlock after its transaction.
    Recalled,
    /// The mount has lost the lock, for this reason.
    Revoked(String),
}

/// Why the bytes of a connection are not a message.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The frame announces this many bytes.
    #[error("a message of {0} bytes exceeds the limit")]
    TooLarge(usize),
    /// The frame has no valid message.
    #[error("invalid message: {0}")]
    Invalid(#[from] bincode::error::DecodeError),
}

/// Encodes a message as a frame.
#[must_use]
pub fn frame(message: &impl Encode) -> Bytes {
    let mut bytes = vec![0; LENGTH_BYTES];
    let length = bincode::encode_into_std_write(message, &mut bytes, standard());
    let length = u32::try_from(length.expect("a vector accepts every write"));
    let length = length.expect("a message is at most one log entry");
    bytes[..LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
    bytes.into()
}

/// Collects the bytes of a connection, and returns complete messages.
#[derive(Debug, Default)]
pub struct Decoder(BytesMut);

impl Decoder {
    /// Adds received bytes. Take all complete messages first, which bounds the buffer.
    pub fn push(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    /// Takes the next message of a mount, if it is complete.
    ///
    /// # Errors
    ///
    /// See [`FrameError`]. The connection must be closed.
    pub fn mount_message(&mut self) -> Result<Option<MountMessage>, FrameError> {
        self.take::<_, { 2 * PAGES_BYTES_MAX }>()
    }

    /// Takes the next message of the leader, if it is complete.
    ///
    /// # Errors
    ///
    /// See [`FrameError`]. The connection must be closed.
    pub fn leader_message(&mut self) -> Result<Option<LeaderMessage>, FrameError> {
        self.take::<_, LEADER_MESSAGE_BYTES_MAX>()
    }

    fn take<T: Decode<()>, const BYTES_MAX: usize>(&mut self) -> Result<Option<T>, FrameError> {
        let Some((length, rest)) = self.0.split_first_chunk() else {
            return Ok(None);
        };
        let length = u32::from_le_bytes(*length) as usize;
        if length > BYTES_MAX {
            return Err(FrameError::TooLarge(length));
        }
        let Some(body) = rest.get(..length) else {
            return Ok(None);
        };
        let (message, _) = bincode::decode_from_slice(body, standard().with_limit::<BYTES_MAX>())?;
        self.0.advance(LENGTH_BYTES + length);
        Ok(Some(message))
    }
}

const LENGTH_BYTES: usize = 4;
/// Twice the largest log entry that a node can be configured for.
const LEADER_MESSAGE_BYTES_MAX: usize = 64 << 20;
