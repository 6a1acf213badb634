//! Runs one compiled statement, and takes back its changes where SQLite would not.
//!
//! SQLite keeps a journal for a statement only if it foresees an abort. After any other failure it
//! relies on rolling back the transaction, but a batch has only one transaction for all its
//! statements. Hence two rules:
//!
//! 1. Outside a client's transaction, a failed write is undone, unless it has failed an ordinary
//!    constraint. Inside a client's transaction, a failed write keeps the rows that SQLite keeps.
//! 2. No limit of Wallaby leaves a part of a write. Each fails with `SQLITE_TOOBIG`, `SQLITE_FULL`,
//!    `SQLITE_NOMEM` or `SQLITE_INTERRUPT`, after which SQLite itself rolls back the statement, or
//!    else the transaction. Only a result is found too large afterwards, and has a savepoint.

use std::ffi::CString;
use std::sync::atomic::Ordering;
use std::time::Instant;

use rusqlite::Connection;
use wallaby_mutants::Bug;

use super::{Executor, Scope, SubStatement, prepare_mode, run_mode};
use crate::failure::{Failure, RESULT_TOO_LARGE};
use crate::guard::authorizer::Mode;
use crate::guard::value_limit::ValueLimit;
use crate::raw::Prepared;
use crate::results::reply::StatementResult;
use crate::results::result_rows::{self, RowFormat};
use crate::results::result_space::ResultSpace;
use crate::statement::control::ParsedSchema;
use crate::statement::counters::ChangeCounters;
use crate::statement::parameters;
use crate::statement::settings::check_deferred_keys;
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
    /// Not even a conflict that is resolved with ROLLBACK may, in a request of rqlite's API. That
    /// rolls back the client's transaction after any failure, so ABORT has the same result.
    NotForConflicts,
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
    let result = run.execute(rows, space);
    // If this statement has not set the connection's counters, they still hold the values of
    // another request, or of work that was rolled back.
    let has_set_counters = match single.keyword {
        _ if run.executor.was_read => false,
        // A cached statement that no longer compiles has not run.
        Keyword::Change | Keyword::With => result.is_ok() || !single.is_cached || run.compiles(),
        // As in SQLite, a session sees the counters of the statements that a module runs.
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

    /// Returns whether the statement still compiles.
    fn compiles(&self) -> bool {
        let mode = prepare_mode(self.single.keyword, self.scope.kind);
        self.executor.guard.set_mode(mode);
        let text = CString::new(self.prepared.sql());
        text.is_ok_and(|text| Prepared::new(self.connection, &text, 0).is_ok())
    }

    fn changes_rows(&self) -> bool {
        self.single.keyword.may_change_rows() && !self.executor.was_read
    }

    fn checks_foreign_keys(&self) -> bool {
        self.executor.settings.foreign_keys && !self.single.is_protected
    }

    fn may_abort(&self) -> bool {
        match self.executor.may_abort {
            MayAbort::Never | MayAbort::NotForConflicts => false,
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
        if !self.changes_rows() || returns_rows {
            Undo::Savepoint
        } else if self.single.is_protected {
            Undo::Transaction
        } else if self.single.value_limit == ValueLimit::Copying && self.may_abort() {
            // Without a function, it rarely fails.
            Undo::Batch
        } else {
            Undo::Savepoint
        }
    }

    fn execute(
        &mut self,
        rows: RowFormat,
        space: &mut ResultSpace,
    ) -> Result<StatementResult, Failure> {
        let connection = self.connection;
        let mode = run_mode(self.single.keyword, self.scope.kind);
        self.executor.guard.set_running(mode);
        self.executor.counters.publish(connection);
        let limit = self.single.value_limit;
        let demotes = matches!(self.executor.may_abort, MayAbort::NotForConflicts)
            && !self.scope.rows.is_session();
        let result = limit.apply(connection, &self.executor.limits, || {
            if demotes {
                self.prepared.demote_rollback();
            }
            result_rows::run(self.prepared, rows, space)
        });
        let guard = &self.executor.guard;
        self.executor.is_limit_outdated = self.prepared.take_recompilations() > 0
            && (ValueLimit::reported(guard) != limit || guard.may_hide_wide_call());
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
            failure.code == RESULT_TOO_LARGE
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
            && let Err(failure) = check_deferred_keys(self.connection)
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
