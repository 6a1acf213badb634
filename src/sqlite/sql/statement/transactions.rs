//! The executor's handling of client transaction control statements and request boundaries.

use rusqlite::{Connection, ffi};

use super::{Executor, Scope};
use crate::failure::Failure;
use crate::guard::authorizer::{Mode, SavepointAction};
use crate::results::reply::Outcome;
use crate::session::control::BeginMode;
use crate::session::progress::SessionState;
use crate::statement::client_transaction::Savepoints;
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
            self.tracker.divide();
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
            _ => self.transaction.rollback(connection, control, counters),
        }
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
            (Some(level), SavepointAction::RollBackTo(_)) => self
                .transaction
                .rollback_to(connection, control, counters, level),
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
    fn check_commit(&self, connection: &Connection) -> Result<(), Failure> {
        let keys = self.transaction.deferred_keys.as_ref();
        if let Some(keys) = keys.filter(|_| self.has_open_transaction()) {
            // Only statements that run on behalf of a client can be cancelled.
            self.guard.set_running(Mode::Write);
            keys.check(connection, self.page_check.as_ref())?;
        }
        self.settings.check_foreign_keys(connection)
    }

    /// Returns whether the client has an explicit transaction open.
    pub(crate) fn has_open_transaction(&self) -> bool {
        self.transaction.is_open()
    }

    /// Returns whether SQLite has rolled back a transaction that should still be open.
    pub(super) fn is_aborted(&self, connection: &Connection) -> bool {
        (self.in_batch || self.has_open_transaction()) && connection.is_autocommit()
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
