//! Why a node could not be opened, or has to stop.

use std::io;
use std::path::PathBuf;

use raft::log::LogError;
use transport::TransportError;

/// A failure of the node itself; requests have [`crate::api::Refusal`].
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The options contradict each other or the data directory.
    #[error("{0}")]
    Configuration(String),
    /// A file of ours does not read as we wrote it.
    #[error("{file} is damaged: {what}; {advice}")]
    Corrupt {
        /// What is wrong.
        what: String,
        /// Which file.
        file: PathBuf,
        /// What the operator can do.
        advice: &'static str,
    },
    /// The operating system refused something.
    #[error("{context}: {source}")]
    Io {
        /// What was attempted.
        context: String,
        /// The refusal.
        source: io::Error,
    },
    /// The log could not be opened or has failed.
    #[error(transparent)]
    Log(#[from] LogError),
    /// Raft stopped.
    #[error("Raft: {0}")]
    Raft(String),
    /// A connection could not be set up.
    #[error(transparent)]
    Setup(#[from] sql::SetupError),
    /// The database could not be opened or has failed.
    #[error(transparent)]
    Sqlite(#[from] pages::Error),
    /// The network could not be set up.
    #[error(transparent)]
    Transport(#[from] TransportError),
}

impl Error {
    /// Whether a disk was full. What failed then may be tried again once it is not.
    pub(crate) fn is_for_room(&self) -> bool {
        let mut cause = std::error::Error::source(self);
        while let Some(error) = cause {
            let refusal = error.downcast_ref().map(io::Error::kind);
            if matches!(
                refusal,
                Some(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
            ) {
                return true;
            }
            cause = error.source();
        }
        false
    }

    /// An I/O error with what was attempted.
    pub(crate) fn io(context: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let context = context.into();
        move |source| Self::Io { context, source }
    }
}

/// What to do about a damaged node: its peers have everything.
pub(crate) const REBUILD: &str = "rebuild the node from its peers: stop it, move its data \
     directory away, and start it again with -join and the address of a peer";
