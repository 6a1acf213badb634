//! Opens private databases: files that are not in use elsewhere, such as uploads under validation
//! and copies under conversion. They use SQLite's default VFS, not the replication shim.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rusqlite::config::DbConfig;
use rusqlite::limits::Limit;
use rusqlite::{Connection, OpenFlags};

use crate::functions;
use crate::functions::builtins;
use crate::functions::extensions::Extensions;
use crate::guard::authorizer::Guard;
use crate::guard::limits::{Limits, USUAL_CACHE_KIB};
use crate::guard::value_limit::VALUE_BYTES_MAX;
use crate::guard::watchdog;
use crate::raw;
use wallaby_pages::{Error, LargeCachePermit};

/// The approximate number of VDBE instructions between calls of the progress handler.
const PROGRESS_INSTRUCTIONS: std::ffi::c_int = 10_000;

/// "File format write version" and "read version" in SQLite's header (SQLite: "Database File
/// Format", section 1.3).
const VERSIONS_OFFSET: usize = 18;

/// The journal mode recorded in a database header.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum JournalMode {
    /// Rollback journal (`PRAGMA journal_mode=DELETE`).
    Delete = 1,
    /// Write-ahead log.
    Wal = 2,
}

impl JournalMode {
    /// Writes this mode into the first page of a database.
    pub fn set_in(self, page: &mut [u8]) {
        page[VERSIONS_OFFSET..][..2].fill(self as u8);
    }
}

/// Writes the journal mode into the header of a database that is not open.
///
/// # Errors
///
/// `Io` if the file cannot be opened or written.
pub(crate) fn set_journal_mode(path: &Path, mode: JournalMode) -> Result<(), Error> {
    let fail = |source| Error::io("write", path, source);
    let file = OpenOptions::new().write(true).open(path).map_err(fail)?;
    file.write_all_at(&[mode as u8; 2], VERSIONS_OFFSET as u64)
        .map_err(fail)
}

/// The origin of a private database, which determines whether its schema is trusted.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Origin {
    /// A copy of the live database, whose schema the writer already executes.
    Copied,
    /// A client's upload. Its schema may call only innocuous functions.
    Received,
}

/// Opens a private database that is in rollback journal mode. Statements are interrupted once
/// `timeout` has elapsed. There is no journal file, so the caller must discard the database after a
/// failure.
pub(crate) fn open(
    path: &Path,
    origin: Origin,
    extensions: &Extensions,
    timeout: Duration,
) -> Result<Connection, Error> {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = Connection::open_with_flags(path, flags)?;
    configure(connection, origin, extensions, timeout)
}

/// Like [`open`], for a new connection.
pub(crate) fn configure(
    mut connection: Connection,
    origin: Origin,
    extensions: &Extensions,
    timeout: Duration,
) -> Result<Connection, Error> {
    for (option, is_on) in [
        (
            DbConfig::SQLITE_DBCONFIG_TRUSTED_SCHEMA,
            origin == Origin::Copied,
        ),
        // Accept every schema that the writer accepts.
        (DbConfig::SQLITE_DBCONFIG_DQS_DDL, true),
        (DbConfig::SQLITE_DBCONFIG_DQS_DML, true),
    ] {
        connection.set_db_config(option, is_on)?;
    }
    let deadline = Instant::now() + timeout;
    restrict(&mut connection, move || Instant::now() >= deadline)?;
    let limited = Limits::default().set_all(&connection);
    let ready = limited.and_then(|()| extensions.load(&connection));
    ready.map_err(|failure| Error::ConnectionSetup(failure.message))?;
    // Allow values of any size, because no other request waits for this connection.
    connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, VALUE_BYTES_MAX)?;

    connection.execute_batch("PRAGMA cell_size_check = ON; PRAGMA mmap_size = 0;")?;
    connection.execute_batch("PRAGMA locking_mode = EXCLUSIVE; PRAGMA journal_mode = MEMORY;")?;
    connection.execute_batch("PRAGMA synchronous = OFF;")?;
    Ok(connection)
}

/// Gives a private connection a large page cache. Keep the permit until the connection closes.
pub(crate) fn enlarge_cache(
    connection: &Connection,
    _permit: &LargeCachePermit,
) -> Result<(), Error> {
    if let Some(bytes) = wallaby_pages::large_cache_bytes() {
        connection.execute_batch(&format!("PRAGMA cache_size = -{USUAL_CACHE_KIB}"))?;
        raw::set_page_cache(connection, bytes);
    }
    Ok(())
}

/// Gives a private connection the functions of the live ones, and interrupts its statements once
/// `is_over`, or once [`watchdog::isolate`] must stop.
pub(crate) fn restrict(
    connection: &mut Connection,
    is_over: impl Fn() -> bool + Clone + Send + 'static,
) -> rusqlite::Result<()> {
    let is_over = move || is_over() || watchdog::interrupts();
    functions::install(connection, &Guard::new(Arc::default()))?;
    builtins::install(connection, is_over.clone())?;
    connection.progress_handler(PROGRESS_INSTRUCTIONS, Some(is_over))
}

/// Writes a compacted copy of a database in rollback journal mode, with pages of `page_bytes`.
///
/// # Errors
///
/// The source cannot be read, the copy cannot be written, or `timeout` elapses.
pub fn compact(
    from: &Path,
    into: &Path,
    page_bytes: u32,
    extensions: &Extensions,
    timeout: Duration,
) -> Result<(), Error> {
    let connection = open(from, Origin::Copied, extensions, timeout)?;
    vacuum_into(&connection, into, page_bytes)
}

pub(crate) fn vacuum_into(
    connection: &Connection,
    into: &Path,
    page_bytes: u32,
) -> Result<(), Error> {
    connection.pragma_update(None, "page_size", page_bytes)?;
    let into = into.to_string_lossy();
    connection.execute("VACUUM INTO ?1", [into.as_ref()])?;
    Ok(())
}
