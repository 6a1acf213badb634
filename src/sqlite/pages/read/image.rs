//! Lets SQLite read a database that is not a file, such as a snapshot.

use std::cell::Cell;
use std::io;
use std::path::Path;
use std::sync::Arc;

use rusqlite::{Connection, OpenFlags};

use crate::error::Error;
use crate::vfs;

/// The content of a database file that never changes.
pub trait DatabaseImage {
    /// Returns the size of the file.
    fn bytes(&self) -> u64;

    /// Reads the bytes at `offset`. The part of `buffer` beyond the end of the file is unchanged.
    ///
    /// # Errors
    ///
    /// The content is corrupt, or no longer available.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
}

thread_local! {
    /// Passes the image to the VFS, because xOpen has no argument for it.
    pub(crate) static OPENING: Cell<Option<Arc<dyn DatabaseImage>>> = const { Cell::new(None) };
}

/// Opens an image in rollback journal mode. SQLite looks for journals beside `unused_path`. A write
/// transaction can start, as the checks of full-text indexes require, but cannot change a page.
///
/// # Errors
///
/// Returns `Sqlite` if the header cannot be read, and `Vfs` if the VFS cannot be registered.
pub fn open_image(unused_path: &Path, image: Arc<dyn DatabaseImage>) -> Result<Connection, Error> {
    vfs::register()?;
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    OPENING.set(Some(image));
    let connection = Connection::open_with_flags_and_vfs(unused_path, flags, vfs::NAME);
    OPENING.set(None);
    Ok(connection?)
}
