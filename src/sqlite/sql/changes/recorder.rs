//! Records the changes of the open transaction, and hands them to the commit gate.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};
use rusqlite::ffi;
use rusqlite::types::ValueRef;
use wallaby_mutants::Bug;

use super::record::{RecordWriter, ResetReason};
use super::schema_copy::{SchemaCopy, Table};
use super::spool::{CaptureLimits, RowSpool};
use crate::failure::Failure;

/// The change capture of one database. The writer records, and the commit gate takes the result.
#[derive(Debug)]
pub struct Capture {
    is_enabled: AtomicBool,
    recorder: Mutex<Recorder>,
}

impl Default for Capture {
    fn default() -> Self {
        Self::new(std::env::temp_dir(), CaptureLimits::default())
    }
}

impl Capture {
    /// Creates a disabled capture that keeps the changes of large transactions in `dir`.
    #[must_use]
    pub fn new(dir: PathBuf, limits: CaptureLimits) -> Self {
        let recorder = Recorder {
            dir,
            limits,
            transaction: None,
            deleted_bytes_surplus: 0,
        };
        Self {
            is_enabled: false.into(),
            recorder: Mutex::new(recorder),
        }
    }

    /// Enables or disables capture, starting with the next transaction.
    pub fn set_enabled(&self, is_enabled: bool) {
        self.is_enabled.store(is_enabled, Ordering::Release);
    }

    /// Whether changes are captured.
    pub fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Acquire)
    }

    /// The size in bytes of the changes that have been recorded and not yet taken.
    pub fn pending_bytes(&self) -> u64 {
        let recorder = self.recorder();
        recorder
            .transaction
            .as_ref()
            .map_or(0, |transaction| transaction.spool.len())
    }

    /// Takes the changes of the transaction that is committing, or returns `None` if capture is
    /// disabled. A transaction that was not recorded completely becomes a reset.
    pub fn take(&self) -> Option<RowSpool> {
        if !self.is_enabled() {
            return None;
        }
        let recorded = self.recorder().transaction.take();
        let recorded = recorded.filter(|transaction| transaction.state.failure.is_none());
        Some(recorded.map_or_else(
            || {
                let mut reset = Recording::new(Arc::default(), RowSpool::default(), 0);
                RecordWriter::reset(reset.output(), ResetReason::Other, &[]);
                reset.spool
            },
            |transaction| transaction.spool,
        ))
    }

    /// The lock must not be held while SQLite runs, because its callbacks take it.
    pub(crate) fn recorder(&self) -> MutexGuard<'_, Recorder> {
        self.recorder.lock()
    }
}

/// The state that SQLite's callbacks update.
#[derive(Debug)]
pub(crate) struct Recorder {
    dir: PathBuf,
    limits: CaptureLimits,
    /// `None` unless a transaction is being recorded.
    pub(super) transaction: Option<Recording>,
    /// The size of the latest transaction's deleted rows, less twice that of its other rows. A
    /// rollback does not change it.
    pub(super) deleted_bytes_surplus: i128,
}

/// One version of a row. The function returns the value of a column, given SQLite's number for it,
/// or `None` if the stored row ends before the column.
pub(crate) type Image<'a, 'v> = (
    i64,
    &'a dyn Fn(i32) -> Result<Option<ValueRef<'v>>, Failure>,
);

impl Recorder {
    /// Starts the recording of a transaction.
    pub(super) fn begin(&mut self, schema: Arc<SchemaCopy>) -> &mut Recording {
        let spool = RowSpool::new(&self.dir, self.limits);
        let recording = Recording::new(schema, spool, self.limits.change_bytes_max);
        self.deleted_bytes_surplus = 0;
        self.transaction.insert(recording)
    }

    /// Records a row change in the main schema.
    pub(crate) fn row(
        &mut self,
        table: &str,
        old: Option<Image<'_, '_>>,
        new: Option<Image<'_, '_>>,
    ) {
        let bytes = |recorder: &Self| {
            recorder
                .transaction
                .as_ref()
                .map_or(0, |transaction| transaction.spool.len())
        };
        let before = bytes(self);
        let weight = if new.is_none() { 1 } else { -2 };
        self.write(|recording| {
            match recording.state.schema.table(table) {
                Some(Some(table)) => return recording.row(&Arc::clone(table), old, new),
                // The statement that creates a virtual table also fills its shadow tables.
                None if !recording.is_changing_schema => {
                    RecordWriter::reset(recording.output(), ResetReason::Other, &[table.into()]);
                }
                None | Some(None) => {}
            }
            Ok(())
        });
        self.deleted_bytes_surplus += weight * i128::from(bytes(self) - before);
    }

    /// Appends records. A failure stops the recording, unless it is rolled back.
    pub(super) fn write(&mut self, append: impl FnOnce(&mut Recording) -> Result<(), Failure>) {
        if let Some(recording) = &mut self.transaction
            && recording.state.failure.is_none()
            && !recording.is_paused
        {
            let appended = append(recording);
            let stored = appended.and_then(|()| recording.spool.enforce(self.limits.bytes_max));
            recording.state.failure = stored.err();
        }
    }

    /// Notes that SQLite will report the savepoints of the transaction.
    pub(crate) fn enlist(&mut self) {
        if let Some(recording) = &mut self.transaction {
            recording.is_enlisted = true;
        }
    }

    /// Notes that SQLite has opened the savepoint at this depth, and released any deeper ones.
    pub(crate) fn open_savepoint(&mut self, depth: usize) {
        if let Some(recording) = &mut self.transaction {
            recording.savepoints.truncate(depth);
            let savepoint = Savepoint {
                bytes: recording.spool.len(),
                tables: recording.tables.len(),
                state: recording.state.clone(),
            };
            recording.savepoints.resize(depth + 1, savepoint);
        }
    }

    /// Discards what was recorded since the savepoint at this depth was opened.
    pub(crate) fn roll_back_to(&mut self, depth: usize) {
        if let Some(recording) = &mut self.transaction
            && let Some(savepoint) = recording.savepoints.get(depth)
            && !wallaby_mutants::is(Bug::RolledBackRowsPublished)
        {
            recording.spool.0.truncate(savepoint.bytes);
            recording.tables.truncate(savepoint.tables);
            recording.state = savepoint.state.clone();
        }
    }

    /// Discards the recording.
    pub(crate) fn discard(&mut self) {
        self.transaction = None;
    }
}

/// The changes of one SQLite transaction.
#[derive(Debug)]
pub(super) struct Recording {
    pub(super) spool: RowSpool,
    /// The tables that the spool defines, by number.
    tables: Vec<Arc<Table>>,
    change_bytes_max: usize,
    savepoints: Vec<Savepoint>,
    pub(super) state: State,
    /// Whether SQLite reports rollbacks.
    pub(super) is_enlisted: bool,
    /// Whether everything belongs to one transaction of one client.
    pub(super) is_undivided: bool,
    /// Whether a reset already covers whatever happens next.
    pub(super) is_paused: bool,
    /// Whether the running statement may create tables that the copy of the schema lacks.
    pub(super) is_changing_schema: bool,
}

/// The part of a recording that a rollback restores.
#[derive(Clone, Debug)]
pub(super) struct State {
    pub(super) schema: Arc<SchemaCopy>,
    /// Whether the next change is the first of a client's transaction.
    pub(super) starts_transaction: bool,
    /// Why some changes are missing. The transaction must not commit.
    pub(super) failure: Option<Failure>,
}

#[derive(Clone, Debug)]
struct Savepoint {
    bytes: u64,
    tables: usize,
    state: State,
}

impl Recording {
    pub(super) fn new(schema: Arc<SchemaCopy>, spool: RowSpool, change_bytes_max: usize) -> Self {
        Self {
            spool,
            tables: Vec::new(),
            change_bytes_max,
            savepoints: Vec::new(),
            state: State {
                schema,
                starts_transaction: true,
                failure: None,
            },
            is_enlisted: false,
            is_undivided: false,
            is_paused: false,
            is_changing_schema: false,
        }
    }

    /// The buffer for the record of the next change.
    pub(super) fn output(&mut self) -> &mut Vec<u8> {
        if std::mem::take(&mut self.state.starts_transaction) {
            RecordWriter::begin(self.spool.0.tail_mut());
        }
        self.spool.0.tail_mut()
    }

    pub(super) fn row(
        &mut self,
        table: &Arc<Table>,
        old: Option<Image<'_, '_>>,
        new: Option<Image<'_, '_>>,
    ) -> Result<(), Failure> {
        let known = self
            .tables
            .iter()
            .rposition(|known| Arc::ptr_eq(known, table));
        let number = known.unwrap_or_else(|| {
            RecordWriter::table(self.output(), &table.layout);
            self.tables.push(Arc::clone(table));
            self.tables.len() - 1
        });
        let mut bytes = 0;
        let bytes_max = self.change_bytes_max;
        let mut record = RecordWriter::row(self.output(), number, old.is_some(), new.is_some());
        let mut add = |(rowid, value): Image<'_, '_>| {
            if table.layout.has_rowid {
                record.rowid(rowid);
            }
            for source in &table.sources {
                let value = value(source.number).map_err(|failure| match failure.code & 0xff {
                    ffi::SQLITE_NOMEM => too_large(
                        table,
                        failure.code,
                        "SQLite is out of memory for a copy of it",
                    ),
                    _ => failure,
                });
                let value = value?.map_or_else(|| source.default_value(), Ok)?;
                if let ValueRef::Blob(content) | ValueRef::Text(content) = value {
                    bytes += content.len();
                    if bytes > bytes_max {
                        let why = format!("its old and new values exceed {bytes_max} bytes");
                        return Err(too_large(table, ffi::SQLITE_TOOBIG, &why));
                    }
                }
                record.value(match value {
                    ValueRef::Integer(whole) if source.is_real => ValueRef::Real(whole as f64),
                    value => value,
                });
            }
            Ok(())
        };
        old.map_or(Ok(()), &mut add)?;
        new.map_or(Ok(()), &mut add)
    }
}

fn too_large(table: &Table, code: i32, why: &str) -> Failure {
    let message = format!(
        "a row of table {} is too large for change data capture: {why}; store smaller rows, raise \
         --memory-limit on all nodes, or run `wallaby changes disable`",
        table.layout.name
    );
    Failure::new(code, message)
}
