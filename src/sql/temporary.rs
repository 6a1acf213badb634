//! SQLite's temporary storage: temporary tables, sorts, and the copy that VACUUM makes.
//!
//! The connections that serve clients use [`pages::SpillFile`] for it. The files of all other
//! connections are kept next to the database too, because the system's temporary directory may be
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

/// Discards all temporary objects, which SQLite does when `temp_store` changes. Must not be called
/// inside a transaction.
pub(crate) fn discard_objects(connection: &Connection) -> rusqlite::Result<()> {
    connection.execute_batch("PRAGMA temp_store=MEMORY; PRAGMA temp_store=FILE")
}
