//! Lets a connection be configured although SQLite cannot load the schema of its database.
//!
//! Several pragmas load the schema without using it. A node must open such a database all the same,
//! because it has to replicate, and to accept the load that replaces the database.

use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode};

use super::heap::HeapLimitExemption;

/// Runs `configure`, with the part of the schema that can be loaded. Later statements that need an
/// unreadable schema fail as usual, including those that `configure` prepares.
///
/// # Errors
///
/// The error of `configure`, or of SQLite if the schema's pages cannot be read.
pub fn with_any_schema<T, E: From<rusqlite::Error>>(
    connection: &Connection,
    configure: impl FnOnce() -> Result<T, E>,
) -> Result<T, E> {
    match connection.prepare("SELECT 0 FROM sqlite_schema") {
        Ok(_) => return configure(),
        // The caller can repair a page that fails verification.
        Err(error) if error.sqlite_error_code() == Some(ErrorCode::SystemIoFailure) => {
            return Err(error.into());
        }
        Err(_) => {}
    }
    let _exempt = HeapLimitExemption::new();
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_WRITABLE_SCHEMA, true)?;
    let configured = configure();
    // This turns the option off, and discards the partial schema.
    connection.execute_batch("PRAGMA writable_schema=RESET")?;
    configured
}
