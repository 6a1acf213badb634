//! Errors that prevent a node from starting or force it to stop.

use std::io;
use std::path::PathBuf;

use wallaby_raft_log::log::LogError;
use wallaby_transport::TransportError;

/// A failure of the node itself. Failed requests return [`crate::requests::RequestError`] instead.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The options contradict each other or the data directory.
    #[error("{0}")]
    Configuration(String),
    /// A file in the data directory is corrupt.
    #[error("{file} is corrupt: {what}; {advice}")]
    Corrupt {
        /// What is wrong.
        what: String,
        /// The corrupt file.
        file: PathBuf,
        /// What the operator should do.
        advice: &'static str,
    },
    /// An I/O operation failed.
    #[error("{context}: {source}")]
    Io {
        /// The operation that failed.
        context: String,
        /// The underlying error.
        source: io::Error,
    },
    /// The log could not be opened or has failed.
    #[error(transparent)]
    Log(#[from] LogError),
    /// Raft stopped.
    #[error("Raft: {0}")]
    Raft(String),
    /// A SQLite connection could not be set up.
    #[error(transparent)]
    Setup(#[from] wallaby_sql::SetupError),
    /// The database could not be opened or has failed.
    #[error(transparent)]
    Sqlite(#[from] wallaby_pages::Error),
    /// The network could not be set up.
    #[error(transparent)]
    Transport(#[from] TransportError),
}

impl Error {
    /// Whether the cause is a full disk or an exceeded quota. The operation can be retried once
    /// space is available.
    pub fn is_disk_full(&self) -> bool {
        let mut cause = std::error::Error::source(self);
        while let Some(error) = cause {
            let kind = error.downcast_ref().map(io::Error::kind);
            if matches!(
                kind,
                Some(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
            ) {
                return true;
            }
            cause = error.source();
        }
        false
    }

    /// Returns a function that wraps an I/O error with a description of the failed operation.
    pub fn io(context: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let context = context.into();
        move |source| Self::Io { context, source }
    }
}

/// The advice for a node with corrupt files. Its peers have a complete copy of the data.
pub const REBUILD: &str = "rebuild the node from its peers: stop it, move its data \
     directory away, and start it again with --join and the address of a peer";
