//! Loads the SQLite extensions that the operator configured (SQLite: "Run-Time Loadable
//! Extensions").
//!
//! Every connection that serves clients loads them. Clients cannot load extensions: the authorizer
//! denies `load_extension()`, and only SQLite's C API is enabled, for the duration of the load.
//!
//! Only the leader executes writes, so an extension cannot make nodes diverge. All nodes should
//! still have the same extensions, because each serves reads and may become the leader.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rusqlite::Connection;

use crate::{failure::Failure, raw};

/// A list of extension files that are known to load.
#[derive(Clone, Debug, Default)]
pub struct Extensions {
    files: Arc<[PathBuf]>,
}

/// A file is not a SQLite extension, or is incompatible with the bundled SQLite.
#[derive(Debug, thiserror::Error)]
#[error("{} cannot be loaded as an SQLite extension: {reason}", path.display())]
pub struct ExtensionError {
    /// The file.
    pub path: PathBuf,
    /// The error message from SQLite or the operating system.
    pub reason: String,
}

impl Extensions {
    /// Loads each file into a temporary connection, to detect a bad file before the database is
    /// opened. Paths are made absolute, because the dynamic loader looks up relative ones in its
    /// search path.
    ///
    /// # Errors
    ///
    /// [`ExtensionError`] for the first file that cannot be loaded.
    pub fn check(files: &[PathBuf]) -> Result<Self, ExtensionError> {
        let mut absolute = Vec::with_capacity(files.len());
        for path in files {
            let failed = |reason: String| ExtensionError {
                path: path.clone(),
                reason,
            };
            let found = path
                .canonicalize()
                .map_err(|error| failed(error.to_string()))?;
            let connection =
                Connection::open_in_memory().map_err(|error| failed(error.to_string()))?;
            raw::load_extension(&connection, &found).map_err(|failure| failed(failure.message))?;
            absolute.push(found);
        }
        Ok(Self {
            files: absolute.into(),
        })
    }

    /// Returns the file names without their directories.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        let name = |path: &PathBuf| {
            let name = path.file_name().map_or(path.as_path(), Path::new);
            name.display().to_string()
        };
        self.files.iter().map(name).collect()
    }

    /// Loads all extensions into a connection that has no authorizer yet.
    pub(crate) fn load(&self, connection: &Connection) -> Result<(), Failure> {
        self.files
            .iter()
            .try_for_each(|path| raw::load_extension(connection, path))
    }
}
