//! Starts and ends the recording of each transaction, and records what the preupdate hook misses.
//!
//! The tracker runs queries of its own, so the guard must be in server mode when it is called.

use std::sync::Arc;

use rusqlite::{Connection, ffi};

use super::record::{RecordWriter, ResetReason};
use super::recorder::{Capture, Recording};
use super::schema_copy::{SchemaCopy, Table, borrow};
use crate::failure::Failure;
use crate::raw::{self, Prepared};
use crate::schema::{each_row, identifier, prepare, strings};
use crate::statement::cache::StatementCache;
use crate::text::tokens::Keyword;
use crate::values::Value;

/// The change capture of one connection. It does nothing while capture is disabled.
#[derive(Debug, Default)]
pub(crate) struct Tracker {
    capture: Arc<Capture>,
    /// Set while the hooks are installed.
    statements: Option<Statements>,
    /// A schema that has been committed, but perhaps not the latest one.
    schema: Arc<SchemaCopy>,
    /// While this is set, nothing is recorded, so each commit is a reset.
    pub(crate) is_suspended: bool,
}

#[derive(Debug)]
struct Statements {
    /// Adds the virtual table that observes rollbacks to the transaction.
    enlist: Prepared,
    schema_version: Prepared,
}

impl Tracker {
    pub(crate) fn new(capture: &Arc<Capture>) -> Self {
        Self {
            capture: Arc::clone(capture),
            ..Self::default()
        }
    }

    /// Whether the hooks are installed.
    pub(crate) const fn is_active(&self) -> bool {
        self.statements.is_some()
    }

    /// Makes the next transaction read the schema, whatever its cookie.
    pub(crate) fn forget_schema(&mut self) {
        self.schema = Arc::default();
    }

    /// Installs or removes the hooks if the setting has changed.
    pub(crate) fn configure(
        &mut self,
        connection: &Connection,
        cache: &mut StatementCache,
    ) -> Result<(), Failure> {
        if (self.capture.is_enabled() && !self.is_suspended) == self.is_active() {
            return Ok(());
        }
        self.discard();
        // Without the hook, SQLite compiles DELETE to a truncation that would bypass it.
        cache.clear();
        if self.statements.take().is_some() {
            raw::stop_capture(connection);
            return Ok(());
        }
        let table = raw::start_capture(connection, &self.capture)?;
        let enlist = prepare(connection, format!("DELETE FROM main.{table} WHERE 0"));
        self.statements = Some(Statements {
            enlist: enlist.inspect_err(|_| raw::stop_capture(connection))?,
            schema_version: prepare(connection, "PRAGMA main.schema_version")?,
        });
        Ok(())
    }

    /// Starts recording the transaction that has just begun, or else the next statement.
    pub(crate) fn begin(&mut self, connection: &Connection) -> Result<(), Failure> {
        let Some(statements) = &mut self.statements else {
            return Ok(());
        };
        let version = statements.schema_version()?;
        if self.schema.version != Some(version) {
            self.schema = Arc::new(self.schema.reload(connection, version)?);
        }
        self.capture.recorder().begin(Arc::clone(&self.schema));
        if connection.is_autocommit() {
            return Ok(());
        }
        let enlisted = statements.enlist.step();
        statements.enlist.reset();
        enlisted?;
        if self.with(|transaction| transaction.is_enlisted) != Some(true) {
            // A loaded database has a table that hides the virtual one. Each commit is a reset.
            self.discard();
        }
        Ok(())
    }

    /// Notes that the following statements belong to another transaction of a client.
    pub(crate) fn divide(&self) {
        self.with(|transaction| transaction.state.starts_transaction |= !transaction.is_undivided);
    }

    /// Notes that the whole SQLite transaction is one transaction of a client.
    pub(crate) fn keep_undivided(&self) {
        self.with(|transaction| transaction.is_undivided = true);
    }

    /// Records that a load replaces `tables`, or the whole database if there are none. Nothing else
    /// is recorded until the commit.
    pub(crate) fn record_load(&self, tables: &[String]) {
        if self.capture.is_enabled() {
            let mut recorder = self.capture.recorder();
            let recording = recorder.begin(Arc::default());
            RecordWriter::reset(recording.output(), ResetReason::Load, tables);
            recording.is_paused = true;
        }
    }

    /// Records that the next commit changes no row.
    pub(crate) fn record_nothing(&self) {
        if self.capture.is_enabled() {
            self.capture.recorder().begin(Arc::default());
        }
    }

    /// Call this before a client's statement that may change the database.
    pub(crate) fn before_write(
        &mut self,
        connection: &Connection,
        keyword: Keyword,
    ) -> Result<(), Failure> {
        if !connection.is_autocommit() {
            if keyword.is_definition() {
                self.with(|transaction| transaction.is_changing_schema = true);
            }
            return Ok(());
        }
        // Only a VACUUM runs outside a transaction.
        self.begin(connection)?;
        let tables = self.schema.renumbered_by_vacuum(connection)?;
        if !tables.is_empty() {
            self.with(|transaction| {
                RecordWriter::reset(transaction.output(), ResetReason::Vacuum, &tables);
            });
        }
        Ok(())
    }

    /// Call this after each statement that [`Self::before_write`] announced, even if it failed.
    pub(crate) fn after_write(&mut self, connection: &Connection, statement: &Prepared) {
        if connection.is_autocommit() {
            return self.discard();
        }
        let schema = self.with(|transaction| {
            std::mem::take(&mut transaction.is_changing_schema)
                .then(|| Arc::clone(&transaction.state.schema))
        });
        if let Some(before) = schema.flatten()
            && let Err(failure) = self.record_schema_change(connection, statement, &before)
        {
            self.capture.recorder().write(|_| Err(failure));
        }
    }

    fn record_schema_change(
        &mut self,
        connection: &Connection,
        statement: &Prepared,
        before: &SchemaCopy,
    ) -> Result<(), Failure> {
        let version = self.statements.as_mut().map(Statements::schema_version);
        let Some(version) = version
            .transpose()?
            .filter(|version| Some(*version) != before.version)
        else {
            return Ok(());
        };
        let after = Arc::new(before.reload(connection, version)?);
        let difference = after.difference(before);
        self.with(|transaction| transaction.state.schema = after);
        let Some(difference) = difference else {
            return Ok(());
        };
        let (ddl, table) = difference
            .created
            .unwrap_or_else(|| (statement.sql(), None));
        self.capture.recorder().write(|transaction| {
            RecordWriter::schema(
                transaction.output(),
                difference.object,
                &difference.tables,
                ddl.trim(),
            );
            Ok(())
        });
        table.map_or(Ok(()), |table| self.record_rows(connection, &table))
    }

    /// Records the rows of a new table. CREATE TABLE AS inserts them without calling the hook, with
    /// rowids from 1 and without generated columns.
    fn record_rows(&self, connection: &Connection, table: &Arc<Table>) -> Result<(), Failure> {
        let name = identifier(&table.layout.name);
        let mut rowid = 0;
        // ORDER BY would need a name for the rowid, and the columns can have all of them.
        let is_reversed = strings(connection, "PRAGMA reverse_unordered_selects", &[])? == ["1"];
        connection.execute_batch("PRAGMA reverse_unordered_selects=OFF")?;
        let recorded = each_row(connection, format!("SELECT * FROM main.{name}"), |row| {
            let values: Vec<_> = (0..row.column_count())
                .map(|column| borrow(row.value_ref(column)))
                .collect();
            let value = |column: i32| {
                let value = usize::try_from(column)
                    .ok()
                    .and_then(|index| values.get(index));
                Ok(value.copied())
            };
            rowid += 1;
            self.capture
                .recorder()
                .write(|transaction| transaction.row(table, None, Some((rowid, &value))));
            self.check()
        });
        connection.pragma_update(None, "reverse_unordered_selects", is_reversed)?;
        recorded
    }

    /// Fails if the open transaction must not commit, because some of its changes are missing.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        let failure = self.with(|transaction| transaction.state.failure.clone());
        failure.flatten().map_or(Ok(()), Err)
    }

    /// Whether there are changes that no commit has carried. SQLite commits nothing if each row was
    /// overwritten with identical content.
    pub(crate) fn has_changes(&self) -> bool {
        self.with(|transaction| !transaction.spool.is_empty()) == Some(true)
    }

    /// Whether the latest transaction has recorded many deleted rows, and little else.
    pub(crate) fn is_large_delete(&self) -> bool {
        self.is_active() && self.capture.recorder().deleted_bytes_surplus >= LARGE_DELETE_BYTES
    }

    /// Ends the recording. Call this whenever a transaction has ended.
    pub(crate) fn discard(&self) {
        self.capture.recorder().discard();
    }

    fn with<T>(&self, change: impl FnOnce(&mut Recording) -> T) -> Option<T> {
        self.statements.as_ref()?;
        self.capture.recorder().transaction.as_mut().map(change)
    }
}

impl Statements {
    fn schema_version(&mut self) -> Result<i64, Failure> {
        let stepped = self.schema_version.step();
        let version = self.schema_version.value(0);
        self.schema_version.reset();
        match (stepped?, version) {
            (true, Value::Integer(version)) => Ok(version),
            _ => Err(Failure::new(
                ffi::SQLITE_ERROR,
                "cannot read the schema version",
            )),
        }
    }
}

/// Fewer rows fit into the space that a full disk keeps for deleting, at the latest on a retry.
const LARGE_DELETE_BYTES: i128 = 1 << 20;
