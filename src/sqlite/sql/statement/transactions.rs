//! The executor's handling of client transaction control statements and request boundaries.

use rusqlite::{Connection, ffi};

use super::{Executor, MayAbort, Scope};
use crate::failure::Failure;
use crate::guard::authorizer::{Mode, SavepointAction};
use crate::results::reply::Outcome;
use crate::session::control::BeginMode;
use crate::session::progress::SessionState;
use crate::statement::client_transaction::Savepoints;
use crate::statement::counters::{self, CounterTracker};
use crate::statement::settings::check_deferred_keys;
use crate::text::tokens::Keyword;

/// The error for COMMIT or ROLLBACK in a request with `transaction`.
const EXPLICIT_END: &str = "the `transaction` parameter ends the transaction automatically: remove \
    COMMIT and ROLLBACK";

impl Executor {
    /// Emulates a client's transaction control statement with server savepoints. The statement
    /// itself never runs. The authorizer recorded the savepoint name, if any, during compilation.
    pub(super) fn run_control(
        &mut self,
        connection: &Connection,
        keyword: Keyword,
        scope: Scope,
    ) -> Result<(), Failure> {
        if !scope.is_transaction && !self.has_open_transaction() {
            self.begin_transaction();
        }
        let control = &mut self.control;
        let counters = &mut self.counters;
        if keyword == Keyword::Savepoint {
            return self.run_savepoint(connection, scope);
        }
        match keyword {
            Keyword::Begin if scope.is_transaction => Err(Failure::new(
                ffi::SQLITE_ERROR,
                "cannot start a transaction within a transaction",
            )),
            _ if scope.is_transaction => Err(Failure::new(ffi::SQLITE_ERROR, EXPLICIT_END)),
            Keyword::Begin => self.transaction.begin(control, counters),
            Keyword::Commit => {
                self.check_commit(connection)?;
                self.transaction.commit(&mut self.control)
            }
            _ => {
                self.schema_check.forget_refusals();
                self.transaction.rollback(connection, control, counters)
            }
        }
    }

    /// Prepares for a transaction of the client, or a request with `transaction`.
    pub(crate) fn begin_transaction(&mut self) {
        self.tracker.divide();
        self.transaction.deferred_keys = None;
    }

    fn run_savepoint(&mut self, connection: &Connection, scope: Scope) -> Result<(), Failure> {
        let control = &mut self.control;
        let counters = &mut self.counters;
        let action = self.guard.take_savepoint();
        let action = action.expect("SQLite names the savepoint when it compiles the statement");
        match (self.transaction.find(&action)?, action) {
            (None, SavepointAction::Open(name)) => {
                self.transaction.open(control, Some(name), counters)
            }
            (Some(level), SavepointAction::RollBackTo(_)) => {
                self.schema_check.forget_refusals();
                self.transaction
                    .rollback_to(connection, control, counters, level)
            }
            (level, _) => {
                let level = level.unwrap_or(0);
                // Releasing the outermost savepoint is a COMMIT, unless a transaction encloses it.
                if level == 0 && !scope.is_transaction {
                    self.check_commit(connection)?;
                }
                self.transaction.release(&mut self.control, level)
            }
        }
    }

    /// Checks the deferred foreign keys of the client's transaction.
    pub(crate) fn check_commit(&self, connection: &Connection) -> Result<(), Failure> {
        if let Some(keys) = &self.transaction.deferred_keys {
            // Only statements that run on behalf of a client can be cancelled.
            self.guard.set_running(Mode::Write);
            let checked = keys.check(connection, self.page_check.as_ref());
            self.guard.set_mode(Mode::Server);
            checked?;
        }
        check_deferred_keys(connection)
    }

    /// Rolls back the client's transaction after `failure`, unless the client is a session, which
    /// can react to the error. Returns the error to report.
    pub(super) fn end_failed_text(
        &mut self,
        connection: &Connection,
        (sql, scope): (&str, Scope),
        failure: Failure,
    ) -> Failure {
        if self.is_aborted(connection) {
            self.undone.get_or_insert(self.counters.current());
        }
        // The caller of a load rolls back, which unlike a savepoint needs no memory.
        let stays_open = scope.rows.is_session() || matches!(self.may_abort, MayAbort::Always);
        if stays_open && !connection.is_autocommit() {
            return failure;
        }
        let may_lose_row = self.has_open_transaction() || counters::is_insert(sql);
        let undone = self
            .transaction
            .abandon(connection, &mut self.control, &mut self.counters);
        // Later statements would take an earlier row for the one that is missing.
        if may_lose_row && !scope.rows.is_session() {
            self.counters.forget_rowid();
        }
        // If that has failed, the whole batch was rolled back instead.
        undone
            .err()
            .filter(|_| !connection.is_autocommit())
            .unwrap_or(failure)
    }

    /// Returns whether the client has an explicit transaction open.
    pub(crate) fn has_open_transaction(&self) -> bool {
        self.transaction.is_open()
    }

    /// Returns whether SQLite has rolled back a transaction that should still be open.
    pub(super) fn is_aborted(&self, connection: &Connection) -> bool {
        (self.in_batch || self.has_open_transaction()) && connection.is_autocommit()
    }

    /// Starts a request of rqlite's API, which sees no counter of an earlier one.
    pub(crate) fn begin_request(&mut self) {
        self.counters = CounterTracker::new();
    }

    /// Releases the savepoints that a request with `transaction` left open, keeping their changes.
    pub(crate) fn release_request(&mut self) -> Result<(), Failure> {
        self.transaction.release(&mut self.control, 0)
    }

    /// Ends a request and restores the connection settings. If the request left a transaction open,
    /// rolls it back and marks the affected `outcomes` as failed.
    pub(crate) fn end_request(
        &mut self,
        connection: &Connection,
        outcomes: &mut [Outcome],
    ) -> Result<(), Failure> {
        self.abandon_transaction(connection, outcomes)?;
        self.settings.restore(connection)
    }

    /// Rolls back the client's transaction, if any, and marks the affected `outcomes` as failed.
    pub(crate) fn abandon_transaction(
        &mut self,
        connection: &Connection,
        outcomes: &mut [Outcome],
    ) -> Result<(), Failure> {
        let control = &mut self.control;
        let counters = &mut self.counters;
        self.transaction
            .abandon_request(connection, control, counters, outcomes)
    }

    /// Takes over a deferred transaction that has not written from another connection.
    pub(crate) fn adopt_transaction(
        &mut self,
        connection: &Connection,
        savepoints: Savepoints,
        state: &SessionState,
    ) -> Result<(), Failure> {
        self.settings.use_session(connection, state)?;
        self.begin_mode = BeginMode::Deferred;
        self.transaction
            .reopen(&mut self.control, savepoints, &self.counters)?;
        // A deferred transaction takes its snapshot when it first reads.
        self.control.refresh_schema()
    }

    /// Resets the per-request state when no transaction is open, for example after a rollback.
    pub(crate) fn reset_request(&mut self, connection: &Connection) -> Result<(), Failure> {
        self.transaction.forget();
        self.settings.restore(connection)
    }
}
