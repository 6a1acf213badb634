//! The error types of this crate.

use std::io;
use std::path::{Path, PathBuf};

use wallaby_wal::{DatabaseHash, DeltaError, PageNumber};

use crate::verification::corruption::CorruptPage;

/// An error from an operation on the database files.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A SQLite call failed.
    #[error("SQLite: {0}")]
    Sqlite(#[from] rusqlite::Error),
    /// A file could not be read or written. Fatal for an open database.
    #[error("cannot {what} {}: {source}", file.display())]
    Io {
        /// The failed operation, as a verb.
        what: &'static str,
        /// The path of the file.
        file: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// A call to the underlying VFS failed. Fatal for an open database.
    #[error("cannot {what}: {} (SQLite result code {code})", rusqlite::ffi::code_to_str(*code))]
    Vfs {
        /// The failed operation, as a verb phrase.
        what: &'static str,
        /// The extended result code.
        code: i32,
    },
    /// A file's content is invalid.
    #[error("{} is corrupt at offset {offset}: {what}", file.display())]
    Corrupt {
        /// A description of the problem.
        what: &'static str,
        /// The path of the file.
        file: PathBuf,
        /// The byte offset of the problem.
        offset: u64,
    },
    /// A file was written by another version of Wallaby.
    #[error(
        "{} has unsupported format version {version}; use the version of Wallaby that wrote it",
        file.display()
    )]
    Unsupported {
        /// The path of the file.
        file: PathBuf,
        /// The version in the file.
        version: u32,
    },
    /// The database hash before or after a change is not the expected one. Nothing was changed.
    #[error("database hash mismatch: found {found}, expected {expected}")]
    HashMismatch {
        /// The hash that the change specifies.
        expected: DatabaseHash,
        /// The hash computed locally.
        found: DatabaseHash,
    },
    /// No valid transaction could have produced the change. Nothing was changed.
    #[error("invalid change: {what} (page {page})")]
    InvalidChange {
        /// A description of the problem.
        what: &'static str,
        /// The affected page, or 0 if there is none.
        page: u32,
    },
    /// A page of the main file does not match its hash during redo.
    #[error("checksum mismatch on page {page} of {}", file.display())]
    ChecksumMismatch {
        /// The main file.
        file: PathBuf,
        /// The first mismatching page.
        page: u32,
    },
    /// The local copy of a change's base page is corrupt. The page has been reported for repair.
    #[error("page {}, which the change needs, is corrupt", .0.location.page())]
    CorruptPage(CorruptPage),
    /// The pages of a change could not be read. Nothing was changed.
    #[error(transparent)]
    Delta(#[from] DeltaError),
    /// A transaction or an unfinished statement is open on the write connection.
    #[error("a transaction is open on the write connection")]
    InTransaction,
    /// An earlier failure has latched the database, which must be closed and recovered.
    #[error("the database has failed and must be recovered")]
    Latched,
    /// A checkpoint record without an overlay was requested while frames remain to be copied.
    #[error("the checkpoint is not complete")]
    NotCheckpointed,
    /// A checkpoint was requested for frames that the durable checkpoint record does not cover.
    #[error("the checkpoint record does not cover the WAL frames yet")]
    NotRecorded,
    /// The WAL that the checkpoint record's overlay refers to is missing or has different content.
    #[error("{} does not match the checkpoint record: {reason}", file.display())]
    WalMismatch {
        /// The path of the WAL.
        file: PathBuf,
        /// How the WAL differs from the overlay.
        reason: OverlayError,
    },
    /// Another process is using the database.
    #[error(
        "{} is in use by {}; stop that process, or end its transaction",
        file.display(),
        process(*pid)
    )]
    InUse {
        /// The main file.
        file: PathBuf,
        /// The process that holds a lock on the file, if the kernel reports it.
        pid: Option<u32>,
    },
    /// Setting a connection's limits or loading its extensions failed, with SQLite's message.
    #[error("SQLite: {0}")]
    ConnectionSetup(String),
    /// The linked SQLite library is too old.
    #[error("SQLite {found} is too old; version 3.54.0 or later is required")]
    Version {
        /// The version of the linked library.
        found: String,
    },
}

impl Error {
    /// Creates an `Io` error. `what` is the failed operation as a verb, such as "write".
    pub fn io(what: &'static str, file: &Path, source: io::Error) -> Self {
        Self::Io {
            what,
            file: file.to_owned(),
            source,
        }
    }

    pub(super) fn corrupt(what: &'static str, file: &Path, offset: u64) -> Self {
        Self::Corrupt {
            what,
            file: file.to_owned(),
            offset,
        }
    }

    pub(super) const fn change(what: &'static str, page: PageNumber) -> Self {
        Self::InvalidChange {
            what,
            page: page.number(),
        }
    }
}

fn process(pid: Option<u32>) -> String {
    pid.map_or_else(
        || "another process".to_owned(),
        |pid| format!("process {pid}"),
    )
}

/// Why the WAL does not contain the frames of an [`Overlay`](crate::Overlay).
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum OverlayError {
    /// The WAL file does not exist.
    #[error("the file does not exist")]
    Missing,
    /// The file is shorter than a WAL header.
    #[error("the file has no WAL header")]
    NoHeader,
    /// The WAL header is invalid.
    #[error(transparent)]
    InvalidHeader(wallaby_wal::WalError),
    /// The salts or the page size differ from those in the checkpoint record.
    #[error("the WAL was restarted")]
    Restarted,
    /// The file ends before this frame is complete.
    #[error("the WAL ends before frame {0}")]
    Truncated(u32),
    /// This frame is invalid, for this reason.
    #[error("frame {0} is invalid: {1:?}")]
    InvalidFrame(u32, wallaby_wal::Stop),
    /// This frame, the last of the overlay, is not a commit frame with the recorded checksum.
    #[error("frame {0} is not the recorded commit frame")]
    WrongCommit(u32),
}

/// Why the VFS failed a transaction with `SQLITE_FULL`. The message is meant for the client.
///
/// `Deferred`, `NoSpace` and `Rejected` mean that space is lacking now, so a retry may succeed.
#[derive(Debug, thiserror::Error)]
pub enum FullReason {
    /// The transaction exceeds the size limit.
    #[error(
        "transaction too large: it changes more than {bytes_max} bytes of pages \
         (--max-transaction-bytes) and was rolled back; split it into smaller transactions"
    )]
    TooLarge {
        /// The limit, in bytes of WAL frames.
        bytes_max: u64,
    },
    /// The transaction grows the database beyond [`Gate::size_limit`](crate::Gate::size_limit).
    #[error(
        "database is full: the transaction would exceed its size limit of {bytes_max} bytes, and \
         was rolled back; delete rows, or have the size limit raised"
    )]
    SizeLimit {
        /// The limit.
        bytes_max: u64,
    },
    /// See [`Database::defer_above`](crate::Database::defer_above).
    #[error("the transaction must wait for a checkpoint")]
    Deferred,
    /// A local file cannot grow.
    #[error(
        "no space for the {file} on the leader ({cause}): nothing was changed; free disk space \
         on the leader and retry"
    )]
    NoSpace {
        /// The kind of file: the spool file, the WAL or the WAL-index.
        file: &'static str,
        /// The error from the operating system or from SQLite.
        cause: io::Error,
    },
    /// [`Gate::check_space`](crate::Gate::check_space) rejected the transaction.
    #[error("{0}")]
    Rejected(SpaceError),
}

impl FullReason {
    pub(crate) fn no_space(file: &'static str, cause: io::Error) -> Self {
        tracing::warn!(error = %cause, "no space for the {file}");
        Self::NoSpace { file, cause }
    }
}

/// A [`Gate`](crate::Gate)'s reason for rejecting a transaction for lack of disk space. The layer
/// that implements the gate defines the concrete type, and the client receives its message.
pub type SpaceError = Box<dyn std::error::Error + Send + Sync>;
