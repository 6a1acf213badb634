//! Runs one request inside the transaction of its batch.

use rusqlite::Connection;

use super::skips::{Skip, SkippedStatement, Skips};
use super::{Writer, refused_as_a_whole, scope_of};
use crate::failure::{Failure, check_space};
use crate::values::{Reply, Request};

impl Writer {
    /// Runs one request inside the group's transaction. The inner error is a kill; the outer one a
    /// failure of our own statements, or a full disk.
    pub(super) fn run_request(
        &mut self,
        connection: &Connection,
        request: &Request,
        number: usize,
        skips: &Skips,
    ) -> Result<Result<Reply, Skip>, Failure> {
        if let Some(reply) = skips.requests.get(&number) {
            return Ok(Ok(reply.clone()));
        }
        if let Some(reply) = refused_as_a_whole(&self.executor, request) {
            return Ok(Ok(reply));
        }
        // What a transaction of the client's takes with it if it is killed.
        let mut open = Vec::new();
        if request.transaction {
            return self.run_transaction(connection, request);
        }
        let mut bytes_left = self.result_bytes_max;
        let mut reply = Reply::default();
        for (index, statement) in request.statements.iter().enumerate() {
            if self.executor.is_abandoned() {
                break;
            }
            if statement.sql.is_empty() {
                continue;
            }
            let skipped = skips.statements.get(&(number, index));
            let mut scope = scope_of(request);
            if let Some(skipped) = skipped {
                scope.pieces_max = skipped.pieces_kept;
            }
            let (mut outcome, failure) =
                self.executor
                    .run(connection, statement, scope, &mut bytes_left);
            check_space(failure.as_ref())?;
            let is_killed = connection.is_autocommit();
            if self.executor.pieces_kept.is_some() {
                open.clear();
            }
            if is_killed || self.executor.has_open_transaction() {
                let skipped = SkippedStatement {
                    outcome: outcome.clone(),
                    counters: self.executor.counters.now(),
                    pieces_kept: self.executor.pieces_kept.unwrap_or(0),
                };
                open.push((index, skipped));
            } else {
                open.clear();
            }
            if is_killed {
                return Ok(Err(Skip::Statements(open)));
            }
            if let Some(skipped) = skipped {
                outcome = skipped.outcome.clone();
                self.executor.counters.restore(skipped.counters);
            }
            reply.outcomes.push(outcome);
        }
        self.executor.settings.persist_foreign_keys();
        self.executor.end_request(connection, &mut reply.outcomes)?;
        Ok(Ok(reply))
    }

    /// Runs a request whose statements stand or fall together.
    fn run_transaction(
        &mut self,
        connection: &Connection,
        request: &Request,
    ) -> Result<Result<Reply, Skip>, Failure> {
        let before = self.executor.counters.now();
        let mut bytes_left = self.result_bytes_max;
        let mut reply = Reply::default();
        let mut has_failed = false;
        self.executor.control.open_savepoint()?;
        for statement in request
            .statements
            .iter()
            .filter(|statement| !statement.sql.is_empty())
        {
            let scope = scope_of(request);
            let (outcome, failure) =
                self.executor
                    .run(connection, statement, scope, &mut bytes_left);
            check_space(failure.as_ref())?;
            reply.outcomes.push(outcome);
            if connection.is_autocommit() {
                return Ok(Err(Skip::Request(reply)));
            }
            if failure.is_some() || self.executor.is_abandoned() {
                has_failed = true;
                break;
            }
        }
        if !has_failed && let Err(failure) = self.executor.settings.check_foreign_keys(connection) {
            has_failed = true;
            reply = Reply {
                outcomes: Vec::new(),
                error: Some(failure.message),
            };
        }
        if has_failed {
            self.executor.end_request(connection, &mut [])?;
            self.executor.control.undo_savepoint()?;
            self.executor.counters.restore(before);
        } else {
            self.executor.keep_request()?;
            self.executor.end_request(connection, &mut [])?;
            self.executor.control.keep_savepoint()?;
        }
        Ok(Ok(reply))
    }
}
