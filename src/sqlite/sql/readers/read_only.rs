//! Read-only connections to the live database.

use std::path::Path;
use std::sync::Arc;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, OpenFlags, ffi};
use wallaby_pages::PageCheck;

use crate::failure::Failure;

/// Opens a connection. With `page_check`, every page is verified against its hash.
///
/// With `SQLITE_OPEN_READ_ONLY`, SQLite would leave the CHECK constraints out of the schema, and
/// `PRAGMA integrity_check` would skip them. The VFS also rejects this connection's writes.
pub(crate) fn connect(
    path: &Path,
    page_check: Option<&Arc<PageCheck>>,
) -> Result<Connection, Failure> {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = match page_check {
        Some(page_check) => {
            let connection = Connection::open_with_flags_and_vfs(path, flags, wallaby_pages::VFS)?;
            wallaby_pages::enable_verification(&connection, page_check)
                .map_err(|error| Failure::new(ffi::SQLITE_ERROR, error.to_string()))?;
            connection
        }
        None => Connection::open_with_flags(path, flags)?,
    };
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
    connection.execute_batch("PRAGMA query_only=ON")?;
    Ok(connection)
}
