//! The server's own BEGIN, COMMIT and savepoint statements, which wrap client statements.

use std::ffi::CStr;
use std::sync::Arc;

use rusqlite::{Connection, ffi};
use wallaby_mutants::Bug;

use crate::failure::Failure;
use crate::guard::authorizer::{Guard, Mode};
use crate::raw::Prepared;
use crate::schema::schema_log::SchemaLog;
use crate::schema::strings;
use wallaby_pages::HeapLimitExemption;

/// Prepared transaction control statements. SQLite recompiles them after some schema changes and
/// then calls the authorizer, so each execution switches to [`Mode::Server`].
#[derive(Debug)]
pub(crate) struct Control {
    guard: Arc<Guard>,
    begin_immediate: Prepared,
    begin_deferred: Prepared,
    commit: Prepared,
    rollback: Prepared,
    savepoint: Prepared,
    release: Prepared,
    rollback_to: Prepared,
    read_schema: Prepared,
    /// Follows the transactions and savepoints below.
    pub(crate) schema_log: SchemaLog,
    pub(crate) parsed_schema: ParsedSchema,
    /// Whether the schema has been discarded since the flag was cleared.
    pub(crate) has_discarded_schema: bool,
}

/// How the schema and the statistics in the connection's memory relate to those of the database.
///
/// SQLite compares only the schema cookie, which does not identify a schema: after a change that
/// was undone, another node can commit a different one with the same cookie. A parsed schema
/// that is not committed is therefore discarded at each rollback, and before the next transaction.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum ParsedSchema {
    /// The parsed schema has no uncommitted change.
    Committed,
    /// A statement or another node may have changed the schema since it was parsed.
    Changed,
    /// The open transaction has changed the schema, and the parsed copy was discarded since.
    Reloaded,
}

impl Control {
    /// Prepares the statements.
    ///
    /// # Errors
    ///
    /// SQLite is out of memory.
    pub(crate) fn new(connection: &Connection, guard: &Arc<Guard>) -> Result<Self, Failure> {
        let prepare = |sql: &CStr| {
            let (prepared, _) = Prepared::new(connection, sql, 0)?;
            Ok::<_, Failure>(prepared.expect("a control statement is not blank"))
        };
        Ok(Self {
            guard: Arc::clone(guard),
            begin_immediate: prepare(c"BEGIN IMMEDIATE")?,
            begin_deferred: prepare(c"BEGIN")?,
            commit: prepare(c"COMMIT")?,
            rollback: prepare(c"ROLLBACK")?,
            savepoint: prepare(c"SAVEPOINT wallaby")?,
            release: prepare(c"RELEASE wallaby")?,
            rollback_to: prepare(c"ROLLBACK TO wallaby")?,
            read_schema: prepare(c"SELECT 0 FROM sqlite_schema LIMIT 0")?,
            schema_log: SchemaLog::default(),
            parsed_schema: ParsedSchema::Committed,
            has_discarded_schema: false,
        })
    }

    /// Makes SQLite reload the schema if another connection changed it. Otherwise a pragma about a
    /// new table would return no rows.
    pub(crate) fn refresh_schema(&mut self) -> Result<(), Failure> {
        let guard = &self.guard;
        guard.reading_schema(|| run(guard, &mut self.read_schema))
    }

    /// Makes the next statement load the schema, and reopen the virtual tables.
    pub(crate) fn discard_schema(&mut self, connection: &Connection) -> Result<(), Failure> {
        if wallaby_mutants::is(Bug::UncommittedSchemaKept) {
            return Ok(());
        }
        let _exempt = HeapLimitExemption::new();
        if !connection.is_autocommit() {
            self.sync_virtual_tables()?;
        }
        self.guard.set_mode(Mode::Server);
        let reset = connection.execute_batch("PRAGMA writable_schema=RESET");
        reset.inspect_err(|_| self.abort())?;
        self.has_discarded_schema = true;
        if self.parsed_schema == ParsedSchema::Changed {
            self.parsed_schema = ParsedSchema::Reloaded;
        }
        Ok(())
    }

    /// Makes the next statement load the schema. A write transaction must be open.
    pub(crate) fn expire_schema(&self, connection: &Connection) -> Result<(), Failure> {
        self.guard.set_mode(Mode::Server);
        let version = strings(connection, "PRAGMA main.schema_version", &[])?.concat();
        // Any assignment has that effect. Unlike `writable_schema=RESET`, it does not make SQLite
        // forget that a rollback must discard the schema again.
        Ok(connection.execute_batch(&format!("PRAGMA main.schema_version={version}"))?)
    }

    /// Makes every connection, on all nodes and mounts, reload the planner's statistics after the
    /// commit. SQLite reads them only with the schema. A write transaction must be open.
    pub(crate) fn publish_statistics(&self, connection: &Connection) -> Result<(), Failure> {
        self.guard.set_mode(Mode::Server);
        let version: i32 =
            connection.query_row("PRAGMA main.schema_version", (), |row| row.get(0))?;
        Ok(connection.pragma_update(Some("main"), "schema_version", version.wrapping_add(1))?)
    }

    /// Begins the transaction of a batch.
    pub(crate) fn begin_immediate(&mut self) -> Result<(), Failure> {
        run(&self.guard, &mut self.begin_immediate)?;
        // SQLite may have rolled back the previous transaction by itself.
        self.schema_log.roll_back();
        self.schema_log.open();
        Ok(())
    }

    /// Begins a read transaction.
    pub(crate) fn begin_deferred(&mut self) -> Result<(), Failure> {
        run(&self.guard, &mut self.begin_deferred)
    }

    /// Commits. On the write connection, this passes the commit gate, and may block.
    pub(crate) fn commit(&mut self) -> Result<(), Failure> {
        let result = run(&self.guard, &mut self.commit);
        // A transaction that the commit gate gave up on may still be committed by the next leader.
        if !matches!(&result, Err(failure) if failure.code != ffi::SQLITE_IOERR_FSYNC) {
            self.schema_log.commit();
        }
        if result.is_ok() {
            self.parsed_schema = ParsedSchema::Committed;
        }
        result
    }

    /// Rewrites `user_version` with its current value, so that the open transaction has a page to
    /// commit.
    pub(crate) fn touch(&self, connection: &Connection) -> Result<(), Failure> {
        self.guard.set_mode(Mode::Server);
        let version =
            connection.query_row("PRAGMA user_version", (), |row| row.get::<_, i32>(0))?;
        Ok(connection.execute_batch(&format!("PRAGMA user_version={version}"))?)
    }

    /// Rolls back the whole transaction.
    pub(crate) fn rollback(&mut self) -> Result<(), Failure> {
        let _exempt = HeapLimitExemption::new();
        self.schema_log.roll_back();
        run(&self.guard, &mut self.rollback)
    }

    /// Opens a savepoint. Savepoints nest, and the methods below act on the innermost one. If any
    /// of them fails, the whole transaction is rolled back, because its content is unknown.
    pub(crate) fn open_savepoint(&mut self) -> Result<(), Failure> {
        run(&self.guard, &mut self.savepoint).inspect_err(|_| self.abort())?;
        self.schema_log.open();
        Ok(())
    }

    /// Releases the innermost savepoint and keeps its changes.
    pub(crate) fn release_savepoint(&mut self) -> Result<(), Failure> {
        run(&self.guard, &mut self.release).inspect_err(|_| self.abort())?;
        self.schema_log.release();
        Ok(())
    }

    /// Opens and releases a savepoint. Virtual tables then write what they hold in memory, and
    /// close their handles. SQLite also tells new ones about a later rollback to a savepoint,
    /// without which FTS5 would fail the COMMIT by writing terms to tables that no longer exist.
    pub(crate) fn sync_virtual_tables(&mut self) -> Result<(), Failure> {
        self.open_savepoint()?;
        self.release_savepoint()
    }

    /// Rolls back to the innermost savepoint, which stays open.
    ///
    /// # Errors
    ///
    /// SQLite holds all pages that it restores in memory, and they do not fit.
    pub(crate) fn rollback_to_savepoint(&mut self, connection: &Connection) -> Result<(), Failure> {
        if self.parsed_schema == ParsedSchema::Reloaded {
            self.parsed_schema = ParsedSchema::Changed;
        }
        let guard = &self.guard;
        let undone = guard.heap.charge(|| run(guard, &mut self.rollback_to));
        undone.inspect_err(|_| self.abort())?;
        self.schema_log.roll_back_level();
        if self.parsed_schema == ParsedSchema::Changed {
            self.discard_schema(connection)?;
        }
        Ok(())
    }

    /// Rolls back to the innermost savepoint and releases it.
    pub(crate) fn undo_savepoint(&mut self, connection: &Connection) -> Result<(), Failure> {
        self.rollback_to_savepoint(connection)?;
        let _exempt = HeapLimitExemption::new();
        self.release_savepoint()
    }

    fn abort(&mut self) {
        // Fails if SQLite has rolled back by itself.
        let _ = self.rollback();
    }
}

fn run(guard: &Guard, prepared: &mut Prepared) -> Result<(), Failure> {
    guard.set_mode(Mode::Server);
    let result = prepared.step();
    prepared.reset();
    result.map(|_| ())
}
