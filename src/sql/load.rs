//! Replaces the whole live database with an uploaded one.

use std::path::Path;
use std::time::Duration;

use rusqlite::backup::{Backup, StepResult};
use rusqlite::{Connection, ffi};

use super::counters::CounterTracker;
use super::extensions::Extensions;
use super::failure::{Failure, explain_full};
use super::private::{self, Origin};
use super::schema::strings;
use super::values::Reply;
use super::writer::{BatchResult, SqlCommit, Writer};

/// Effectively unlimited: the copy is bound by disk speed, and runs none of the file's SQL.
const COPY_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

impl Writer {
    /// Atomically replaces the whole database with the one at `source`, which must have passed
    /// [`validate`](super::validate()). Readers see either the old or the new database. Memory use
    /// is a few bytes per page. The change counters are reset to zero. With `only_if_empty`, the
    /// load fails if the database has a schema.
    pub fn replace(
        &mut self,
        connection: &mut Connection,
        source: &Path,
        only_if_empty: bool,
    ) -> BatchResult {
        self.executor.tracker.record_load(&[]);
        let copied = copy(source, connection, only_if_empty);
        self.executor.tracker.discard();
        let (reply, sql_commit) = match copied {
            Ok(()) => {
                self.executor.counters = CounterTracker::new();
                (Reply::default(), SqlCommit::Done)
            }
            Err(failure) if failure.code == ffi::SQLITE_IOERR_FSYNC => {
                (Reply::default(), SqlCommit::Rejected { partial: false })
            }
            Err(failure) => (
                Reply::failed(explain_full(connection, failure)),
                SqlCommit::Done,
            ),
        };
        BatchResult {
            replies: vec![reply],
            sql_commit,
        }
    }
}

/// Copies pages through the write connection's pager, so that the VFS shim captures them like the
/// pages of any other transaction.
fn copy(source: &Path, connection: &mut Connection, only_if_empty: bool) -> Result<(), Failure> {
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
