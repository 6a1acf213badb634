//! SQLite's temporary storage: temporary tables, sorts, and the copy that VACUUM makes.
//!
//! Temporary files are kept next to the database, because the system's temporary directory may be
//! smaller or writable by other users.

use std::path::Path;
use std::sync::Once;

use rusqlite::Connection;

static SET: Once = Once::new();

/// Sets the directory for SQLite's temporary files. The setting is process-wide and not
/// synchronized, so call this before opening any connection. Only the first call has an effect.
pub fn set_temp_directory(dir: &Path) {
    SET.call_once(|| {
        if let Err(error) = set(dir) {
            let dir = dir.display();
            tracing::warn!(%dir, %error, "cannot set SQLite's temp directory; using the default");
        }
    });
}

#[derive(Debug, thiserror::Error)]
enum TempDirectoryError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("the path is not valid UTF-8")]
    NotUtf8,
    #[error(transparent)]
    Sqlite(#[from] rusqlite::Error),
}

fn set(dir: &Path) -> Result<(), TempDirectoryError> {
    let dir = dir.canonicalize()?;
    let dir = dir.to_str().ok_or(TempDirectoryError::NotUtf8)?;
    let connection = Connection::open_in_memory()?;
    Ok(connection.pragma_update(None, "temp_store_directory", dir)?)
}

/// Runs `work` with temporary storage in files, for operations that need space proportional to a
/// table or the database. Memory is the default, because only in-memory savepoint journals shrink
/// when savepoints are released. Must not be called inside a transaction. Each change of
/// `temp_store` also makes SQLite discard all temporary objects.
pub(crate) fn with_files<T>(
    connection: &Connection,
    work: impl FnOnce() -> T,
) -> rusqlite::Result<T> {
    use_files(connection)?;
    let done = work();
    if let Err(error) = use_memory(connection) {
        tracing::warn!(%error, "cannot reset temp_store; savepoint journals will use files");
    }
    Ok(done)
}

/// Moves temporary storage to files; see [`with_files`].
pub(crate) fn use_files(connection: &Connection) -> rusqlite::Result<()> {
    connection.execute_batch("PRAGMA temp_store=FILE")
}

/// Moves temporary storage back to memory.
pub(crate) fn use_memory(connection: &Connection) -> rusqlite::Result<()> {
    connection.execute_batch("PRAGMA temp_store=MEMORY")
}
