//! Runs one request inside the transaction of its batch.

use rusqlite::Connection;

use super::failed_transaction::FailedTransaction;
use super::skips::{Skip, SkippedStatement, Skips};
use super::{reject_request, run_texts, scope_of, temporary_loss};
use crate::failure::{Failure, check_space};
use crate::program::RqliteProgram;
use crate::results::reply::{Reply, StatementResult};
use crate::statement::counters::ChangeCounters;
use crate::statement::settings::RequestPragmas;
use crate::statement::{Executor, TextPosition};

/// One run of a request of rqlite's API.
pub(super) struct RequestRun<'a> {
    pub(super) executor: &'a mut Executor,
    pub(super) connection: &'a Connection,
    pub(super) request: &'a RqliteProgram,
    /// Set if `request` is the rest of a request that runs alone.
    pub(super) parts: Option<&'a mut Parts>,
}

/// The progress of a request that runs alone. Each VACUUM outside a transaction of the client
/// divides it into parts, and each part is a batch.
#[derive(Debug, Default)]
pub(super) struct Parts {
    /// The pragmas with which the current part starts, unless it is the first.
    pub(super) pragmas: Option<RequestPragmas>,
    /// Where the last run of that part has stopped, in its first text without an outcome, and its
    /// pragmas there.
    pub(super) stop: Option<(TextPosition, RequestPragmas)>,
    /// What the first text of the current part has changed in earlier parts.
    pub(super) written: Option<ChangeCounters>,
}

impl RequestRun<'_> {
    /// Runs one request inside the batch transaction. The inner error means that the request
    /// aborted the transaction. The outer error means that a server statement failed or the disk is
    /// full.
    pub(super) fn run(
        mut self,
        number: usize,
        skips: &Skips,
    ) -> Result<Result<Reply, Skip>, Failure> {
        let connection = self.connection;
        let request = self.request;
        self.executor.settings.restore(connection)?;
        if let Some(reply) = reject_request(self.executor, request) {
            return Ok(Ok(reply));
        }
        let resumed = self.parts.as_mut().and_then(|parts| {
            parts.stop = None;
            parts.pragmas
        });
        match resumed {
            Some(pragmas) => self.executor.settings.resume(connection, pragmas)?,
            None => self.executor.begin_request(),
        }
        if request.transaction {
            self.run_transaction()
        } else {
            self.run_each_text(number, skips)
        }
    }

    /// Runs a request without `transaction`, whose texts succeed and fail separately, except
    /// within an explicit transaction.
    fn run_each_text(
        mut self,
        number: usize,
        skips: &Skips,
    ) -> Result<Result<Reply, Skip>, Failure> {
        let connection = self.connection;
        let request = self.request;
        // The texts of the open explicit transaction, which must all be skipped if it is aborted.
        let mut open = Vec::new();
        let mut failed = FailedTransaction::new(&request.statements);
        let mut space = self.executor.result_space();
        let mut reply = Reply::default();
        let mut request_scope = scope_of(request);
        request_scope.stops_at_vacuum = self.parts.is_some();
        for (index, statement) in request.statements.iter().enumerate() {
            if self.executor.is_cancelled() {
                break;
            }
            if statement.sql.is_empty() {
                continue;
            }
            if let Some(outcome) = failed.not_run(index) {
                reply.outcomes.push(outcome);
                continue;
            }
            let skipped = skips.statements.get(&(number, index));
            let mut scope = request_scope;
            if let Some(parts) = self.parts.as_ref().filter(|_| index == 0) {
                scope.written_before = parts.written;
            }
            if let Some(skipped) = skipped {
                scope.statements_max = skipped.statements_kept;
            }
            let (mut outcome, failure) =
                self.executor.run(connection, statement, scope, &mut space);
            check_space(failure.as_ref())?;
            if let Some((parts, position)) = self.parts.as_mut().zip(self.executor.stopped_at) {
                parts.stop = Some((position, self.executor.settings.request_pragmas()));
                break;
            }
            let is_aborted = connection.is_autocommit();
            if self.executor.statements_kept.is_some() {
                open.clear();
            }
            if is_aborted || self.executor.has_open_transaction() {
                let skipped = SkippedStatement {
                    outcome: outcome.clone(),
                    counters: self.executor.counters.current(),
                    statements_kept: self.executor.statements_kept.unwrap_or(0),
                };
                open.push((index, skipped));
            } else {
                open.clear();
            }
            if is_aborted {
                return Ok(Err(Skip::Statements(open)));
            }
            if let Some(skipped) = skipped {
                outcome = skipped.outcome.clone();
                self.executor.counters.restore(skipped.counters);
            }
            failed.record(index, &outcome);
            reply.outcomes.push(outcome);
        }
        self.executor.end_request(connection, &mut reply.outcomes)?;
        self.check_temporary_objects(reply)
    }

    /// Fails every statement of a request that ends with a temporary object that must not be lost.
    /// Some clients ignore the error of a whole request.
    fn check_temporary_objects(&self, mut reply: Reply) -> Result<Result<Reply, Skip>, Failure> {
        if self.parts.is_some() {
            return Ok(Ok(reply));
        }
        let Some(loss) = temporary_loss(&self.executor.guard, self.connection, &[])? else {
            return Ok(Ok(reply));
        };
        let failed = StatementResult::Failed(Failure::from(loss).into());
        for outcome in &mut reply.outcomes {
            if !matches!(outcome.result, StatementResult::Failed(_)) {
                outcome.result = failed.clone();
            }
        }
        Ok(Err(Skip::Request(reply)))
    }

    /// Runs a request with `transaction` atomically, inside a savepoint.
    fn run_transaction(self) -> Result<Result<Reply, Skip>, Failure> {
        let connection = self.connection;
        let request = self.request;
        self.executor.begin_transaction();
        self.executor.control.open_savepoint()?;
        let (mut reply, failure) = run_texts(self.executor, connection, request, request.kind);
        check_space(failure.as_ref())?;
        if connection.is_autocommit() {
            return Ok(Err(Skip::Request(reply)));
        }
        let mut has_failed = failure.is_some() || self.executor.is_cancelled();
        if !has_failed && let Err(failure) = self.executor.check_commit(connection) {
            has_failed = true;
            reply = Reply::failed(failure);
        }
        if has_failed {
            let ended = self.executor.end_request(connection, &mut []);
            match ended.and_then(|()| self.executor.control.undo_savepoint(connection)) {
                Err(_) if connection.is_autocommit() => return Ok(Err(Skip::Request(reply))),
                undone => undone?,
            }
        } else {
            self.executor.release_request()?;
            self.executor.end_request(connection, &mut [])?;
            self.executor.control.release_savepoint()?;
        }
        self.check_temporary_objects(reply)
    }
}
