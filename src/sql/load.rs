//! Replaces the whole live database with an uploaded one.

use std::path::Path;
use std::time::Duration;

use rusqlite::backup::{Backup, StepResult};
use rusqlite::{Connection, ffi};

use super::extensions::Extensions;
use super::failure::Failure;
use super::private::{self, Origin};
use super::schema::strings;

/// Effectively unlimited: the copy is bound by disk speed, and runs none of the file's SQL.
const COPY_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

/// Copies pages through the write connection's pager, so that the VFS shim captures them like the
/// pages of any other transaction.
pub(crate) fn copy(
    source: &Path,
    connection: &mut Connection,
    only_if_empty: bool,
) -> Result<(), Failure> {
    let objects = "SELECT name FROM sqlite_schema WHERE name NOT GLOB 'sqlite_*' LIMIT 1";
    if only_if_empty && let [name] = &strings(connection, objects, &[])?[..] {
        let message =
            format!("the database is no longer empty (it has {name}); nothing was loaded");
        return Err(Failure::new(ffi::SQLITE_ERROR, message));
    }
    // No extensions are needed, because only pages are read.
    let extensions = Extensions::default();
    let source = private::open(source, Origin::Received, &extensions, COPY_TIMEOUT)
        .map_err(|error| Failure::new(ffi::SQLITE_ERROR, error.to_string()))?;
    let backup = Backup::new(&source, connection)?;
    match backup.step(-1)? {
        StepResult::Done => Ok(()),
        other => Err(Failure::new(
            ffi::SQLITE_BUSY,
            format!("the database cannot be replaced now ({other:?}); nothing was changed"),
        )),
    }
}
