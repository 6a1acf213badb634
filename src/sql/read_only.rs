//! Read-only connections to the live database.

use std::path::Path;
use std::sync::Arc;

use pages::PageCheck;
use rusqlite::{Connection, OpenFlags, ffi};

use super::failure::Failure;

/// Opens a connection. With `page_check`, every page is verified against its hash.
pub(crate) fn connect(
    path: &Path,
    page_check: Option<&Arc<PageCheck>>,
) -> Result<Connection, Failure> {
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let Some(page_check) = page_check else {
        return Ok(Connection::open_with_flags(path, flags)?);
    };
    let connection = Connection::open_with_flags_and_vfs(path, flags, pages::VFS)?;
    pages::enable_verification(&connection, page_check)
        .map_err(|error| Failure::new(ffi::SQLITE_ERROR, error.to_string()))?;
    Ok(connection)
}
