//! Errors of a snapshot transfer, on the sending and on the receiving node.

use std::io;
use std::time::Duration;

use openraft::errors::RaftError;

use super::invalid_message::InvalidMessage;
use super::snapshot_frame::SnapshotFrameError;
use wallaby_raft_log::TypeConfig;
use wallaby_runtime::error::Error;
use wallaby_store::disk::space::SnapshotShortage;
use wallaby_store::snapshot::manifest::ManifestError;
use wallaby_store::snapshot::spool::HeaderError;
use wallaby_transport::TransportError;
use wallaby_wal::PageNumber;

/// Why the leader could not send a snapshot. Raft retries the transfer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SnapshotSendError {
    #[error("no database to send yet")]
    NoDatabase,
    #[error("no log entry has been applied yet")]
    NothingApplied,
    /// The receiver reported a failure. The text is the receiver's error from the wire.
    #[error("peer rejected the snapshot: {0}")]
    Rejected(String),
    #[error("peer did not start the transfer with a ready frame")]
    MissingReady,
    #[error("peer sent a second ready frame")]
    DuplicateReady,
    #[error("peer sent page hashes out of order or beyond the last page")]
    UnexpectedHashes,
    #[error("timed out after {0:?} waiting for a reply from the peer")]
    ReplyTimeout(Duration),
    #[error("timed out after {0:?} waiting for page hashes from the peer")]
    HashesTimeout(Duration),
    #[error("transfer stalled: peer accepted no data for {0:?}")]
    Stalled(Duration),
    #[error("snapshot stream closed before the transfer completed")]
    StreamClosed,
    #[error("failed to read page hashes: {0}")]
    ReadHashes(#[source] io::Error),
    #[error("failed to read page {page}: {source}")]
    ReadPage { page: PageNumber, source: io::Error },
    #[error("page {0} of the sender's database is corrupt")]
    CorruptPage(PageNumber),
    #[error(transparent)]
    Frame(#[from] SnapshotFrameError),
    #[error(transparent)]
    Store(#[from] Error),
    #[error(transparent)]
    Transport(#[from] TransportError),
}

/// Why a node could not receive a snapshot. The sender is told the message text.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotReceiveError {
    #[error("the snapshot is from a later term than the sender's")]
    LaterTerm,
    #[error("the snapshot conflicts with a committed entry on this node")]
    ConflictsWithCommitted,
    #[error("snapshot does not start with a manifest")]
    MissingManifest,
    #[error("snapshot contains a second manifest")]
    DuplicateManifest,
    #[error("sender closed the snapshot stream before the transfer completed")]
    StreamClosed,
    #[error("page {0} is out of order or not part of the snapshot")]
    UnexpectedPage(u32),
    #[error("page {0} is missing from the snapshot")]
    MissingPage(PageNumber),
    #[error("database hash of the snapshot does not match its manifest")]
    HashMismatch,
    #[error("snapshot spool is corrupt: {0}")]
    CorruptSpoolHeader(#[source] HeaderError),
    #[error("snapshot spool is corrupt: {0}")]
    CorruptSpoolPage(#[source] wallaby_pages::Error),
    #[error("page {0} of the receiver's database is corrupt and must be sent too")]
    CorruptPage(PageNumber),
    #[error("failed to read page hashes: {0}")]
    ReadHashes(#[source] io::Error),
    #[error("failed to read page {page}: {source}")]
    ReadPage { page: PageNumber, source: io::Error },
    #[error(transparent)]
    DiskSpace(#[from] SnapshotShortage),
    #[error(transparent)]
    Frame(#[from] SnapshotFrameError),
    #[error(transparent)]
    Invalid(#[from] InvalidMessage),
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    #[error(transparent)]
    Raft(#[from] Box<RaftError<TypeConfig>>),
    #[error(transparent)]
    Store(#[from] Error),
    #[error(transparent)]
    Transport(#[from] TransportError),
}
