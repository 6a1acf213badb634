//! Loads that add to the live database: one transaction, with foreign keys checked at the end.
//!
//! If foreign keys are enforced, a load that adds violations is rolled back. Violations that
//! existed before do not block it. They can only be counted after a rollback, so in that rare case
//! the load runs twice. Violations that do not block a load are reported with its result.

use std::time::{Duration, Instant};

use rusqlite::limits::Limit;
use rusqlite::{Connection, ffi};

use super::{Attempt, BatchResult, SqlCommit, Writer};
use crate::authorizer::Mode;
use crate::cancellation::{CancelToken, Transition};
use crate::failure::{Failure, NO_SPACE, explain_full};
use crate::patterns;
use crate::result_rows::RowFormat;
use crate::schema::table_names;
use crate::schema_size;
use crate::script::{Script, Summary};
use crate::shadow_dependents;
use crate::statement::{Scope, no_statement, protection, terminate};
use crate::tables::Tables;
use crate::temporary;
use crate::tokens::{self, Keyword};
use crate::values::{Outcome, Reply, RequestKind, StatementResult};
use crate::violations::Violations;

/// The content that a load adds to the database.
#[derive(Debug)]
pub enum Import {
    /// SQL statements. Their own transactions become savepoints.
    Script(Script),
    /// Tables of another database.
    Tables(Tables),
}

const SCOPE: Scope = Scope {
    kind: RequestKind::Execute,
    timeout: None,
    is_transaction: false,
    statements_max: usize::MAX,
    rows: RowFormat::Rqlite {
        qualify_columns: false,
    },
};

impl Writer {
    /// Applies all of `import` or none of it. `before_commit` receives the reply before the COMMIT.
    pub fn import(
        &mut self,
        connection: &Connection,
        import: &Import,
        cancel_token: &CancelToken,
        before_commit: &dyn Fn(&[Reply]),
    ) -> BatchResult {
        self.ran_out_of_space = false;
        let counters = self.executor.counters.current();
        let mut reply = Reply::default();
        let attempt = if matches!(import, Import::Script(it) if it.has_disallowed_pragma) {
            Attempt::Failed(Failure::new(ffi::SQLITE_AUTH, "disallowed pragma"))
        } else {
            self.executor.set_cancel_token(Some(cancel_token));
            let applied = self.apply_checked(connection, import);
            self.executor.set_cancel_token(None);
            self.executor.guard.set_mode(Mode::Server);
            let applied = self.executor.time_limit_failure().map_or(applied, Err);
            match applied.map_err(|failure| explain_full(connection, failure)) {
                Ok(_) if cancel_token.make_uncancellable() == Transition::Cancelled => {
                    self.abandon(connection, cancelled())
                }
                Ok(reply) => {
                    let replies = vec![reply];
                    before_commit(&replies);
                    self.commit(connection, replies)
                }
                Err(failure) if failure.code == NO_SPACE => self.abandon(connection, failure),
                Err(failure) => {
                    // rqlite reports a failed load as the result of its only statement.
                    let result = StatementResult::Failed(failure.clone().into());
                    let elapsed = Duration::ZERO;
                    reply.outcomes.push(Outcome { result, elapsed });
                    self.roll_back(connection, Attempt::Failed(failure))
                }
            }
        };
        // After a failure, the next transaction discards the temporary objects of a script.
        let _ = temporary::discard_objects(connection);
        let mut sql_commit = SqlCommit::Done;
        match attempt {
            Attempt::Committed(replies) => {
                return BatchResult {
                    replies,
                    sql_commit,
                };
            }
            Attempt::Rejected => sql_commit = SqlCommit::Rejected { partial: false },
            Attempt::Failed(failure) if reply.outcomes.is_empty() => {
                reply.error = Some(failure.into());
            }
            _ => {}
        }
        self.executor.counters.restore(counters);
        let replies = vec![reply];
        BatchResult {
            replies,
            sql_commit,
        }
    }

    /// Begins a transaction, applies the load and checks foreign keys. The caller ends it.
    fn apply_checked(
        &mut self,
        connection: &Connection,
        import: &Import,
    ) -> Result<Reply, Failure> {
        let started = Instant::now();
        let mut baseline = None;
        loop {
            self.executor.reset_request(connection)?;
            let foreign_keys = self.executor.settings.foreign_keys;
            self.executor
                .settings
                .enforce_foreign_keys(connection, false)?;
            self.executor.begin_write(connection)?;
            self.executor.tracker.keep_undivided();
            // Any flag pragma expires cached statements, so that the authorizer sees every write.
            connection.execute_batch("PRAGMA defer_foreign_keys=OFF")?;
            let existing = table_names(connection)?;
            self.executor.guard.record_written_tables();
            let mut result = StatementResult::Written {
                last_insert_id: 0,
                rows_affected: 0,
            };
            let summary = match import {
                Import::Script(script) => {
                    self.apply_script(connection, script, foreign_keys, &mut result)
                }
                Import::Tables(tables) => self.apply_tables(connection, tables, foreign_keys),
            };
            let written = self.executor.guard.take_written_tables();
            let mut summary = summary?;
            if let Some(loss) = self.temporary_loss(connection, &[])? {
                return Err(loss.into());
            }
            // A rename is recorded under the old name only.
            let is_changed = |table: &str| written.contains(table) || !existing.contains(table);
            // Only statements that run on behalf of a client can be cancelled.
            self.executor.guard.set_running(Mode::Write);
            let violations = Violations::find(connection, is_changed)?;
            let rejection =
                violations.rejection(baseline.as_ref().unwrap_or(&Violations::default()));
            let Some(rejection) = rejection.filter(|_| summary.enforces_foreign_keys) else {
                self.executor.reset_request(connection)?;
                let elapsed = started.elapsed();
                let mut reply = Reply {
                    outcomes: vec![Outcome { result, elapsed }],
                    error: None,
                };
                summary.notices.extend(violations.notices());
                reply.add_notices(summary.notices);
                return Ok(reply);
            };
            self.executor.control.rollback()?;
            self.executor.guard.set_running(Mode::Write);
            let before = Violations::find(connection, is_changed)?;
            if let Some(error) = violations
                .rejection(&before)
                .or(baseline.map(|_| rejection))
            {
                let message = error.to_string();
                return Err(Failure::new(ffi::SQLITE_CONSTRAINT_FOREIGNKEY, message));
            }
            baseline = Some(before);
        }
    }

    /// Runs a script, and leaves the result of its last statement in `result`.
    fn apply_script(
        &mut self,
        connection: &Connection,
        script: &Script,
        foreign_keys: bool,
        result: &mut StatementResult,
    ) -> Result<Summary, Failure> {
        script.run(connection, foreign_keys, |statement| {
            if self.executor.is_cancelled() {
                return Err(cancelled());
            }
            let sql = &statement.sql;
            let sql_bytes_max = self.executor.limits.sql_bytes_max;
            let is_long = i32::try_from(sql.len()).is_ok_and(|bytes| bytes > sql_bytes_max);
            if is_long && tokens::keyword(sql) == Keyword::Change {
                self.apply_long_statement(connection, sql)?;
                return Ok(self.executor.has_open_transaction());
            }
            let mut space = self.executor.result_space();
            let (outcome, failure) = self.executor.run(connection, statement, SCOPE, &mut space);
            // In case the statement set the pragma in a form that the script does not recognize.
            self.executor
                .settings
                .enforce_foreign_keys(connection, false)?;
            // The reply to a forwarded load cannot carry spilled rows.
            if !matches!(&outcome.result, StatementResult::Rows(it) if it.values.is_spilled()) {
                *result = outcome.result;
            }
            failure.map_or(Ok(self.executor.has_open_transaction()), Err)
        })
    }

    /// Runs a statement that is too long for a request: a dump has two characters per BLOB byte.
    fn apply_long_statement(&mut self, connection: &Connection, sql: &str) -> Result<(), Failure> {
        self.executor.update_protection(connection)?;
        let sql = terminate(sql)?;
        let (guard, limits) = (&self.executor.guard, &self.executor.limits);
        guard.set_mode(Mode::Write);
        let result = patterns::with_longer_values(connection, limits, || {
            // Not higher: SQLite silently reads a BLOB literal above the value limit as NULL.
            let value_bytes_max = connection.limit(Limit::SQLITE_LIMIT_LENGTH)?;
            connection.set_limit(Limit::SQLITE_LIMIT_SQL_LENGTH, value_bytes_max)?;
            let (prepared, _) = protection::compile(connection, guard, &sql, 0)?;
            let mut prepared = prepared.ok_or_else(no_statement)?;
            guard.set_running(Mode::Write);
            while prepared.step()? {}
            Ok(())
        });
        guard.set_mode(Mode::Server);
        limits.set_all(connection).and(result)
    }

    fn apply_tables(
        &self,
        connection: &Connection,
        tables: &Tables,
        foreign_keys: bool,
    ) -> Result<Summary, Failure> {
        let guard = &self.executor.guard;
        self.executor.tracker.record_load(tables.names());
        // The file's schema is untrusted client SQL. In this mode, it can write shadow tables.
        guard.set_running(Mode::Write);
        tables.copy(connection, self.executor.limits)?;
        // Virtual tables cache their shadow tables. Reloading the schema reopens them.
        guard.set_mode(Mode::Server);
        connection.execute_batch("PRAGMA writable_schema=RESET")?;
        schema_size::check(connection)?;
        shadow_dependents::check(connection, "main")?;
        guard.set_running(Mode::Write);
        Ok(Summary {
            enforces_foreign_keys: foreign_keys,
            notices: tables.rebuild_text_indexes(connection)?,
        })
    }
}

fn cancelled() -> Failure {
    Failure::new(ffi::SQLITE_INTERRUPT, "the load was cancelled")
}
