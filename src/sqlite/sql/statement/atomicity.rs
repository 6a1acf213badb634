//! Runs one compiled statement, and takes back its changes where SQLite would not.
//!
//! SQLite keeps a journal for a statement only if it foresees an abort. After any other failure it
//! relies on rolling back the transaction, but a batch has only one transaction for all its
//! statements. Hence two rules:
//!
//! 1. Outside a client's transaction, a failed write is undone, unless it has failed an ordinary
//!    constraint. Inside a client's transaction, a failed write keeps the rows that SQLite keeps.
//!    If it has a savepoint there and exceeds a size limit, it is undone too.
//! 2. No write runs again with [other limits](Lengths) before its failed attempt has been undone.

use std::ffi::CString;
use std::sync::atomic::Ordering;
use std::time::Instant;

use rusqlite::{Connection, ffi};
use wallaby_mutants::Bug;

use super::{Executor, Scope, SubStatement, prepare_mode, run_mode};
use crate::failure::{Failure, RESULT_TOO_LARGE};
use crate::functions;
use crate::guard::authorizer::Mode;
use crate::guard::patterns::{self, Lengths};
use crate::raw::Prepared;
use crate::results::reply::StatementResult;
use crate::results::result_rows::{self, RowFormat};
use crate::results::result_space::ResultSpace;
use crate::statement::control::ParsedSchema;
use crate::statement::counters::{ChangeCounters, Changes, SessionChanges};
use crate::statement::parameters;
use crate::text::tokens::Keyword;
use crate::values::Statement;

/// How the changes of a statement can be taken back.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Undo {
    /// The statement only reads, or has SQLite's transaction to itself.
    Needless,
    /// The statement has a savepoint. It costs a copy of each changed page, and makes full-text
    /// indexes write their pending terms.
    Savepoint,
    /// By rolling back the batch, which the writer then runs again without the statement.
    Batch,
    /// Only together with the client's transaction.
    Transaction,
}

/// When a simple write needs no savepoint, because a rollback of the whole transaction is cheap.
#[derive(Clone, Copy, Debug)]
pub(crate) enum MayAbort {
    Never,
    /// For writes that start before this time, which bounds the work that runs again.
    Until(Instant),
    /// Any failure rolls back the transaction anyway.
    Always,
}

/// One statement while it runs.
struct Run<'a> {
    executor: &'a mut Executor,
    connection: &'a Connection,
    prepared: &'a mut Prepared,
    single: SubStatement,
    statement: &'a Statement,
    scope: Scope,
}

/// Binds the parameters, runs the statement, and updates the change counters.
pub(super) fn run(
    executor: &mut Executor,
    connection: &Connection,
    prepared: &mut Prepared,
    single: SubStatement,
    (statement, scope): (&Statement, Scope),
    rows: RowFormat,
    space: &mut ResultSpace,
) -> Result<StatementResult, Failure> {
    let mut run = Run {
        executor,
        connection,
        prepared,
        single,
        statement,
        scope,
    };
    run.bind()?;
    let undo = run.choose_undo(rows);
    if undo == Undo::Savepoint {
        let opened = run.executor.control.open_savepoint();
        opened.inspect_err(|_| run.prepared.reset())?;
    }
    let before = run.executor.counters.current();
    let total_changes = connection.total_changes();
    let result = run.attempts(undo, rows, space);
    // If this statement has not set the connection's counters, they still hold the values of
    // another request, or of work that was rolled back.
    let has_set_counters = match single.keyword {
        _ if run.executor.was_read => false,
        // A cached statement that no longer compiles has not run.
        Keyword::Change | Keyword::With => result.is_ok() || !single.is_cached || run.compiles(),
        // rqlite reports the counters of the statements that a module runs.
        Keyword::DefineVirtual => connection.total_changes() != total_changes,
        _ => false,
    };
    if has_set_counters {
        run.executor.counters.record(connection);
    }
    run.executor.guard.set_mode(Mode::Server);
    if matches!(undo, Undo::Needless | Undo::Transaction) || connection.is_autocommit() {
        return result;
    }
    run.conclude(undo, before, result)
}

impl Run<'_> {
    fn bind(&mut self) -> Result<(), Failure> {
        let values = &self.statement.parameters;
        let bound = if self.scope.rows.is_session() {
            parameters::bind_exactly(self.prepared, values)
        } else {
            parameters::bind(self.prepared, values, self.single.first_parameter)
        };
        bound.inspect_err(|_| self.prepared.reset())
    }

    /// Returns whether the statement still compiles. The guard then knows if it calls functions.
    fn compiles(&self) -> bool {
        let mode = prepare_mode(self.single.keyword, self.scope.kind);
        self.executor.guard.set_mode(mode);
        let text = CString::new(self.prepared.sql());
        text.is_ok_and(|text| Prepared::new(self.connection, &text, 0).is_ok())
    }

    /// Whether the statement is a write that needs only one attempt. It calls no function and
    /// cannot evaluate LIKE or GLOB, so it can run with the highest limit on values from the start.
    fn only_copies(&self) -> bool {
        self.single.keyword.may_change_rows()
            && !self.executor.was_read
            && !self.single.calls_functions
            && !self.executor.protection.has_patterns()
    }

    fn checks_foreign_keys(&self) -> bool {
        self.executor.settings.foreign_keys && !self.single.is_protected
    }

    fn may_abort(&self) -> bool {
        match self.executor.may_abort {
            MayAbort::Never => false,
            // After an abort, a session continues in another batch, without its temporary objects.
            MayAbort::Until(end) => {
                !self.executor.guard.has_used_temp.load(Ordering::Relaxed) && Instant::now() < end
            }
            MayAbort::Always => true,
        }
    }

    fn choose_undo(&self, rows: RowFormat) -> Undo {
        let is_read = self.prepared.is_read_only() || self.prepared.is_explain();
        if is_read || self.connection.is_autocommit() {
            return Undo::Needless;
        }
        // SQLite has completed the write by the time its rows turn out to be too large.
        let returns_rows = rows != RowFormat::Discarded && !self.scope.is_transaction;
        if !self.only_copies() || returns_rows || self.checks_foreign_keys() {
            Undo::Savepoint
        } else if self.single.is_protected {
            Undo::Transaction
        } else if self.may_abort() {
            Undo::Batch
        } else {
            Undo::Savepoint
        }
    }

    /// Runs the statement until it succeeds, or no other limits can help.
    fn attempts(
        &mut self,
        undo: Undo,
        mut rows: RowFormat,
        space: &mut ResultSpace,
    ) -> Result<StatementResult, Failure> {
        let limits = self.executor.limits;
        if self.only_copies() {
            return self.attempt(Lengths::for_copying(&limits), rows, space);
        }
        let connection = self.connection;
        let bytes_before = space.bytes_left;
        let counts = self.executor.guard.visible_changes(Changes::of(connection));
        let mut lengths = Lengths::standard(&limits);
        let mut result = self.attempt(lengths, rows, space);
        while let Err(failure) = result {
            let calls_functions = || !self.compiles() || self.executor.guard.calls_functions();
            // A table-valued pragma, which ALTER TABLE also uses, hides the cause of its error.
            let is_opaque = self.single.checks_integrity && failure.message == "SQL logic error";
            lengths = match lengths.with_longer_patterns(&limits) {
                Some(next) if is_opaque => next,
                _ => lengths.after(&limits, failure, &self.statement.sql, calls_functions)?,
            };
            if undo == Undo::Savepoint && !wallaby_mutants::is(Bug::RetryNotUndone) {
                self.executor.control.restart_statement(connection)?;
                self.executor.reload_schema(connection)?;
            }
            self.executor.schema_check.has_used_longer_values |=
                lengths == Lengths::without_patterns(&limits);
            space.bytes_left = bytes_before;
            // Later pages would not run under the adjusted limits.
            rows = rows.unpaged();
            self.bind()?;
            // `changes()` and `total_changes()` must not show the failed attempt.
            let changes = SessionChanges::new(counts, connection);
            self.executor.guard.set_session_changes(Some(changes));
            result = self.attempt(lengths, rows, space);
            if !self.scope.rows.is_session() {
                self.executor.guard.set_session_changes(None);
            }
        }
        result
    }

    fn attempt(
        &mut self,
        lengths: Lengths,
        rows: RowFormat,
        space: &mut ResultSpace,
    ) -> Result<StatementResult, Failure> {
        let connection = self.connection;
        let mode = run_mode(self.single.keyword, self.scope.kind);
        self.executor.guard.set_running(mode);
        self.executor.counters.publish(connection);
        let mut run = || result_rows::run(self.prepared, rows, space);
        let result = lengths.apply(connection, &self.executor.limits, || {
            if self.single.compares_polygons {
                functions::with_polygons(connection, run)
            } else {
                run()
            }
        });
        if result.is_err() || !self.prepared.is_suspended() {
            self.prepared.reset();
        }
        let has_changed_statistics = &self.executor.guard.has_changed_statistics;
        if self.single.keyword.is_definition() || has_changed_statistics.load(Ordering::Relaxed) {
            self.executor.control.parsed_schema = ParsedSchema::Changed;
        }
        result
    }

    /// Whether the changes of the statement must be taken back after `failure`.
    fn must_undo(&self, failure: &Failure) -> bool {
        if self.single.is_protected || wallaby_mutants::is(Bug::FailedWriteKept) {
            matches!(failure.code, RESULT_TOO_LARGE | ffi::SQLITE_TOOBIG)
                || patterns::is_pattern_too_long(failure)
        } else {
            !(self.single.keyword.may_change_rows() && failure.is_ordinary_constraint())
        }
    }

    /// Keeps or undoes the changes. `before` has the counters from before the statement.
    fn conclude(
        mut self,
        undo: Undo,
        before: ChangeCounters,
        mut result: Result<StatementResult, Failure>,
    ) -> Result<StatementResult, Failure> {
        let mut is_undone = result.as_ref().is_err_and(|it| self.must_undo(it));
        // SQLite has counted the rows of a statement that it saw succeed.
        let mut is_counted = result.as_ref().is_err_and(|it| it.code == RESULT_TOO_LARGE);
        if !is_undone
            && self.checks_foreign_keys()
            && let Err(failure) = self.executor.settings.check_foreign_keys(self.connection)
        {
            result = Err(failure);
            is_undone = true;
            is_counted = true;
        }
        let executor = &mut self.executor;
        if is_counted {
            executor.undone = Some(executor.counters.current());
            executor.counters.restore(before);
        }
        match (undo, is_undone) {
            (Undo::Savepoint, false) => executor.control.release_savepoint()?,
            (Undo::Savepoint, true) => executor.control.undo_savepoint(self.connection)?,
            (_, true) => executor.control.rollback()?,
            (_, false) => {}
        }
        if result.is_err() && self.single.keyword.is_definition() && !is_undone {
            // SQLite has undone the pages, but not always the parsed schema.
            executor.control.discard_schema(self.connection)?;
        }
        result
    }
}
