//! Lets a connection be configured although SQLite cannot load the schema of its database.
//!
//! Several pragmas load the schema without using it. A node must open such a database all the same,
//! because it has to replicate, and to accept the load that replaces the database.
//!
//! The schema that a mount submits may also exceed the memory, or never end: a few b-tree pages
//! whose children are all the same page have more rows than can ever be read.

use std::time::{Duration, Instant};

use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode};

use crate::resources::heap::{HeapLimitExemption, heap_bytes, heap_bytes_max};
use crate::vfs::ffi;

/// Giving up early is harmless, because the first statement then loads the schema.
const LOAD_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs `configure`, with an empty schema if the real one cannot be loaded. Later statements that
/// need an unreadable schema fail as usual, including those that `configure` prepares. Removes any
/// progress handler before `configure` runs.
///
/// # Errors
///
/// The error of `configure`, or of SQLite if the schema's pages cannot be read.
pub fn with_any_schema<T, E: From<rusqlite::Error>>(
    connection: &Connection,
    configure: impl FnOnce() -> Result<T, E>,
) -> Result<T, E> {
    match load(connection, LOAD_TIMEOUT) {
        Ok(()) if heap_bytes_max().is_none_or(|max| heap_bytes() < max / 2) => return configure(),
        // The caller can repair a page that fails verification.
        Err(error) if error.sqlite_error_code() == Some(ErrorCode::SystemIoFailure) => {
            return Err(error.into());
        }
        _ => {}
    }
    with_empty_schema(connection, configure)
}

/// Runs `configure` without loading the schema.
pub(crate) fn with_empty_schema<T, E: From<rusqlite::Error>>(
    connection: &Connection,
    configure: impl FnOnce() -> Result<T, E>,
) -> Result<T, E> {
    let _exempt = HeapLimitExemption::new();
    // With this option, SQLite takes an interrupted load for a complete one.
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_WRITABLE_SCHEMA, true)?;
    let _ = load(connection, Duration::ZERO);
    let configured = configure();
    // This turns the option off, and discards the schema.
    connection.execute_batch("PRAGMA writable_schema=RESET")?;
    configured
}

fn load(connection: &Connection, timeout: Duration) -> rusqlite::Result<()> {
    let deadline = Instant::now() + timeout;
    ffi::compile_until(connection, "SELECT 0 FROM sqlite_schema", deadline)
}
