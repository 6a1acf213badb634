//! Runs requests that contain a VACUUM and therefore cannot share a transaction.

use std::sync::atomic::Ordering;
use std::time::Instant;

use rusqlite::{Connection, ffi};

use super::{
    Batch, BatchResult, Member, SqlCommit, Writer, cancelled_reply, reject_request, scope_of,
};
use crate::cancellation::{CancelToken, Transition};
use crate::program::Program;
use crate::run_time::time_limit_exceeded;
use crate::session::step::Step;
use crate::tokens;
use crate::values::{Reply, Statement};

impl Writer {
    /// Runs a request whose temporary objects last through all of its transactions.
    pub(super) fn run_standalone(
        &mut self,
        connection: &Connection,
        batch: Batch<'_>,
    ) -> BatchResult {
        if let Err(failure) = self.reset_connection(connection) {
            return BatchResult {
                replies: vec![Reply::failed(failure)],
                sql_commit: SqlCommit::Done,
            };
        }
        self.keeps_temporary_objects = true;
        let mut end = self.run_texts(connection, batch);
        self.keeps_temporary_objects = false;
        let error = match self.temporary_loss(connection, &[]) {
            Ok(loss) => {
                loss.map(|loss| format!("the statements were committed, but {loss}").into())
            }
            Err(failure) => Some(failure.into()),
        };
        if let Some(reply) = end.replies.first_mut() {
            reply.error = reply.error.take().or(error);
        }
        end
    }

    /// Runs each text that contains a VACUUM in autocommit mode, and the texts between them as
    /// batches. The request commits in steps, so it is uncancellable from the start. A cancellation
    /// still skips the texts that have not started.
    fn run_texts(&mut self, connection: &Connection, batch: Batch<'_>) -> BatchResult {
        let member = batch.requests[0];
        let (request, cancel_token) = (member.program, member.cancel_token);
        let mut reply = Reply::default();
        let rejected = reject_request(&self.executor, request);
        let is_cancelled =
            cancel_token.is_some_and(|it| it.make_uncancellable() == Transition::Cancelled);
        if let Some(rejected) = rejected.or_else(|| is_cancelled.then(cancelled_reply)) {
            return BatchResult {
                replies: vec![rejected],
                sql_commit: SqlCommit::Done,
            };
        }
        let (mut is_first, started) = (true, Instant::now());
        let limit = cancel_token.and_then(CancelToken::time_limit);
        let has_vacuum = |step: &Step| tokens::has_vacuum(&step.statement.sql);
        let both_lack_it = |a: &Step, b: &Step| !has_vacuum(a) && !has_vacuum(b);
        let exceeded = || limit.filter(|limit| started.elapsed() >= *limit);
        for steps in request.steps.chunk_by(both_lack_it) {
            let first = &steps[0].statement;
            if member.is_cancelled() || exceeded().is_some() {
                reply.error = exceeded().map(|limit| time_limit_exceeded(limit).into());
                break;
            }
            let before = self.executor.counters.current();
            let (step_reply, is_rejected) = if has_vacuum(&steps[0]) {
                self.executor.set_cancel_token(cancel_token);
                let (step_reply, is_rejected) = self.run_vacuum(connection, request, first);
                self.executor.set_cancel_token(None);
                is_first &= tokens::keyword(&first.sql) == tokens::Keyword::Vacuum;
                (step_reply, is_rejected)
            } else {
                let single = Program {
                    steps: steps.to_vec(),
                    ..request.clone()
                };
                let single = Batch {
                    requests: &[Member::new(&single, cancel_token)],
                    before_commit: &|_, _| {},
                };
                let mut end = self.run_batch(connection, single);
                let step_reply = end.replies.pop().unwrap_or_default();
                (step_reply, end.sql_commit != SqlCommit::Done)
            };
            if is_rejected {
                self.executor.counters.restore(before);
                let sql_commit = SqlCommit::Rejected { partial: !is_first };
                return BatchResult {
                    replies: vec![Reply::default()],
                    sql_commit,
                };
            }
            is_first = false;
            reply.error = reply.error.or(step_reply.error);
            reply.outcomes.extend(step_reply.outcomes);
            // The failure may have undone a temporary table that hid one of the database.
            if reply.error.is_some() && self.executor.guard.has_used_temp.load(Ordering::Relaxed) {
                break;
            }
        }
        BatchResult {
            replies: vec![reply],
            sql_commit: SqlCommit::Done,
        }
    }

    /// Runs a text that contains a VACUUM. Returns the reply and whether a commit was rejected.
    fn run_vacuum(
        &mut self,
        connection: &Connection,
        request: &Program,
        statement: &Statement,
    ) -> (Reply, bool) {
        let mut space = self.executor.result_space();
        let configured = self.executor.configure_capture(connection);
        if let Err(failure) = configured.and_then(|()| self.executor.reset_request(connection)) {
            return (Reply::failed(failure), false);
        }
        let scope = scope_of(request);
        let (outcome, failure) = self.executor.run(connection, statement, scope, &mut space);
        let mut reply = Reply {
            outcomes: vec![outcome],
            error: None,
        };
        self.executor.settings.persist_foreign_keys();
        self.foreign_keys_requested = self.executor.settings.foreign_keys_pending;
        let end_result = self.executor.end_request(connection, &mut reply.outcomes);
        let end_failure = self.executor.time_limit_failure().or(end_result.err());
        reply.error = end_failure.map(Into::into);
        let is_rejected = failure.is_some_and(|it| it.code == ffi::SQLITE_IOERR_FSYNC);
        (reply, is_rejected)
    }
}
