//! A load, which the writer thread runs as a transaction of its own.

use std::path::PathBuf;
use std::sync::Arc;

use tokio::sync::OwnedSemaphorePermit;

use super::super::scratch::Scratch;
use super::super::upload::Upload;
use sql::{CancelToken, Import};
use wal::Settings;

/// A load that is ready to be applied.
pub struct Load {
    /// How the data changes the database.
    pub kind: LoadKind,
    /// The settings of the archive that the data comes from.
    pub archived: Option<Settings>,
    /// The files that it reads. They are deleted when it is dropped.
    pub files: (Arc<Upload>, Vec<Scratch>),
    /// Keeps other loads out until this one has ended, even if its client has disconnected.
    pub _permit: OwnedSemaphorePermit,
}

/// How a load changes the database.
pub enum LoadKind {
    /// A validated SQLite file replaces the database.
    Database {
        /// The validated file.
        path: PathBuf,
        /// Whether to leave a database that is not empty as it is.
        only_if_empty: bool,
    },
    /// SQL or tables are added, unless the load is cancelled first.
    Import(Import, CancelToken),
}

impl LoadKind {
    /// Describes the load for the audit log.
    pub(super) const fn action(&self) -> &'static str {
        match self {
            Self::Database { .. } => "replace the database",
            Self::Import(Import::Script(_), _) => "run an SQL script",
            Self::Import(Import::Tables(_), _) => "load tables",
        }
    }
}
