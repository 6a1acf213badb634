//! Errors of the Raft log.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use wallaby_wal::Position;

use super::LogIdentity;
use crate::codec::CodecError;

/// An error from opening or using the log.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// An operating system call failed.
    #[error("cannot {action} {}: {source}", file.display())]
    Io {
        /// The failed operation, as a verb.
        action: &'static str,
        /// The file or directory.
        file: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// Durable data is corrupt or missing. Truncating the log there could lose acknowledged writes
    /// or a vote, so the node does not start.
    #[error(
        "the Raft log is corrupt: {what} in {} at offset {offset}. This node may have \
         acknowledged the affected entries, so it will not start. To rebuild it from its peers, \
         move the data directory away and start the node again with --join",
        file.display()
    )]
    Corrupt {
        /// The kind of corruption.
        what: Corruption,
        /// The segment file.
        file: PathBuf,
        /// Byte offset in the file.
        offset: u64,
    },
    /// The log was written by a newer version of Wallaby.
    #[error("{} has log version {version}, which this program does not support", file.display())]
    Unsupported {
        /// The segment file.
        file: PathBuf,
        /// The version found.
        version: u32,
    },
    /// The log belongs to another node or cluster.
    #[error(
        "{} belongs to node {:x} of cluster {}, not to node {:x} of cluster {}",
        file.display(), found.node, found.cluster, expected.node, expected.cluster
    )]
    IdentityMismatch {
        /// The segment file.
        file: PathBuf,
        /// The identity in the segment header.
        found: LogIdentity,
        /// The identity passed to `Log::open`.
        expected: LogIdentity,
    },
    /// The log is latched by an earlier failure. Nothing is retried, until the log is reopened.
    #[error("the Raft log is unusable after an earlier failure: {cause}")]
    Failed {
        /// The first failure.
        cause: Arc<Self>,
    },
    /// The writer thread panicked.
    #[error("the log writer thread panicked")]
    WriterPanicked,
    /// The log has been closed.
    #[error("the log is closed")]
    Closed,
    /// The log does not contain this entry.
    #[error("the log does not contain entry {position}")]
    Missing {
        /// The requested entry.
        position: Position,
    },
    /// The appended entries are not contiguous with the log.
    #[error("entry {index} cannot follow entry {last:?}")]
    Gap {
        /// Index of the rejected entry.
        index: u64,
        /// The last index of the log.
        last: Option<u64>,
    },
    /// An entry cannot be encoded, or exceeds [`ENTRY_BYTES_MAX`](super::ENTRY_BYTES_MAX).
    #[error(transparent)]
    Codec(#[from] CodecError),
}

/// The kind of corruption reported by [`LogError::Corrupt`].
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum Corruption {
    /// The segment header is truncated or fails validation.
    #[error("invalid segment header")]
    SegmentHeader,
    /// The number or first index in the header differs from the file name.
    #[error("segment header does not match the file name")]
    SegmentName,
    /// The metadata in the header differs from the result of replaying the earlier segments.
    #[error("segment header contradicts earlier records")]
    SegmentMetadata,
    /// The file is larger than the address space.
    #[error("segment too large to read")]
    SegmentTooLarge,
    /// Segment numbers are not consecutive.
    #[error("previous segment missing or duplicated")]
    SegmentSequence,
    /// Segments with entries that were not purged are missing at the start of the log.
    #[error("earlier segments missing")]
    MissingSegments,
    /// The file of a segment that the log needs does not exist.
    #[error("deleted segment")]
    DeletedSegment,
    /// A batch that is known to have been durable is invalid or missing.
    #[error("invalid or missing durable batch")]
    DurableBatch,
    /// A record that was valid earlier no longer passes its checksum.
    #[error("record checksum mismatch")]
    RecordChecksum,
    /// A record has a valid checksum but cannot be decoded.
    #[error("undecodable record with a valid checksum")]
    RecordBody,
    /// An entry's index does not follow the previous index.
    #[error("non-contiguous entry index")]
    EntryGap,
    /// An entry's length does not fit in 32 bits.
    #[error("oversized entry")]
    EntryTooLarge,
    /// The record at an entry's location does not contain that entry.
    #[error("unexpected entry")]
    UnexpectedEntry,
}

impl LogError {
    /// Whether stored data is wrong or lost, as in a bad sector or a truncated file.
    pub(super) fn is_corruption(&self) -> bool {
        const EIO: i32 = 5;
        match self {
            Self::Io { source, .. } => {
                source.raw_os_error() == Some(EIO) || source.kind() == io::ErrorKind::UnexpectedEof
            }
            other => matches!(other, Self::Corrupt { .. }),
        }
    }

    /// The message without the advice to rebuild the node.
    pub(super) fn finding(&self) -> String {
        match self {
            Self::Corrupt { what, file, offset } => {
                format!("{what} in {} at offset {offset}", file.display())
            }
            other => other.to_string(),
        }
    }

    /// Wraps the error for openraft's storage interface, which uses `io::Error`.
    pub(super) fn into_io(self) -> io::Error {
        io::Error::other(self)
    }
}
