//! The writer's work that cannot share a batch: loads, requests with a VACUUM, and bare commits.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rusqlite::{Connection, ffi};

use super::{
    Attempt, BatchResult, Import, Member, SqlBatch, SqlCommit, Writer, cancelled_reply, import,
    reject_request, scope_of, temporary_loss,
};
use crate::authorizer::Mode;
use crate::cancellation::{CancelToken, Transition};
use crate::counters::CounterTracker;
use crate::failure::{Failure, NO_SPACE, explain_full};
use crate::program::{Program, RqliteProgram};
use crate::run_time::time_limit_exceeded;
use crate::values::{Outcome, Reply, Statement, StatementResult};
use crate::{temporary, tokens};
use pages::CommitDecision;

impl Writer {
    /// Commits a transaction that changes no data, so that the caller can replicate metadata with
    /// it.
    pub fn touch(&mut self, connection: &Connection) -> SqlCommit {
        let begin_result = self.executor.begin_write(connection);
        let attempt = match begin_result.and_then(|()| self.executor.control.touch(connection)) {
            Ok(()) => self.commit(connection, Vec::new()),
            Err(failure) => self.abandon(connection, failure),
        };
        match attempt {
            Attempt::Committed(_) => SqlCommit::Done,
            _ => SqlCommit::Rejected { partial: false },
        }
    }

    /// Turns `auto_vacuum` on in a database without tables. SQLite needs a VACUUM for that once the
    /// first page exists. If this fails, so does the client's own pragma.
    pub fn set_auto_vacuum(&mut self, connection: &Connection, mode: u8) {
        self.executor.guard.set_mode(Mode::Server);
        if connection.query_row("PRAGMA main.auto_vacuum", (), |row| row.get(0)) != Ok(0) {
            return;
        }
        self.executor.tracker.record_nothing();
        let _ = connection.execute_batch(&format!("PRAGMA main.auto_vacuum={mode}; VACUUM"));
        self.executor.tracker.discard();
    }

    /// Runs `commit`, which commits pages of a loaded file past the connection. The change feed
    /// gets a reset if they `replace` the database, and otherwise no event.
    pub fn with_loaded_pages<E>(
        &mut self,
        replace: bool,
        commit: impl FnOnce() -> Result<CommitDecision, E>,
    ) -> Result<(), E> {
        if replace {
            self.executor.tracker.record_load(&[]);
        } else {
            self.executor.tracker.record_nothing();
        }
        let decision = commit();
        self.executor.tracker.discard();
        if decision? == CommitDecision::Release && replace {
            self.executor.counters = CounterTracker::new();
        }
        Ok(())
    }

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
        let attempt = if matches!(import, Import::Script(script) if script.has_disallowed_pragma) {
            Attempt::Failed(Failure::new(ffi::SQLITE_AUTH, "disallowed pragma"))
        } else {
            self.executor.set_cancel_token(Some(cancel_token));
            // The statements of a load would displace those of the application.
            self.executor.meter.is_enabled.set(false);
            let applied = import::apply_checked(&mut self.executor, connection, import);
            self.executor.set_cancel_token(None);
            self.executor.guard.set_mode(Mode::Server);
            let applied = self.executor.time_limit_failure().map_or(applied, Err);
            match applied.map_err(|failure| explain_full(connection, failure)) {
                Ok(_) if cancel_token.make_uncancellable() == Transition::Cancelled => {
                    self.abandon(connection, import::cancelled())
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
        BatchResult::single(reply, sql_commit)
    }

    /// Runs a request whose temporary objects last through all of its transactions.
    pub(super) fn run_standalone(
        &mut self,
        connection: &Connection,
        member: Member<'_>,
        request: &RqliteProgram,
    ) -> BatchResult {
        if let Err(failure) = self.reset_connection(connection) {
            return BatchResult::failed(failure);
        }
        self.keeps_temporary_objects = true;
        let mut end = self.run_in_parts(connection, member, request);
        self.keeps_temporary_objects = false;
        let error = match temporary_loss(&self.executor.guard, connection, &[]) {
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
    /// batches. The caller's gate makes the request uncancellable when a VACUUM commits. A later
    /// cancellation still skips the texts that have not started.
    fn run_in_parts(
        &mut self,
        connection: &Connection,
        member: Member<'_>,
        request: &RqliteProgram,
    ) -> BatchResult {
        let cancel_token = member.cancel_token;
        let mut reply = Reply::default();
        let rejected = reject_request(&self.executor, request);
        if let Some(rejected) = rejected.or_else(|| member.is_cancelled().then(cancelled_reply)) {
            return BatchResult::single(rejected, SqlCommit::Done);
        }
        let mut is_first = true;
        let started = Instant::now();
        let limit = cancel_token.and_then(CancelToken::time_limit);
        let has_vacuum = |statement: &Statement| tokens::has_vacuum(&statement.sql);
        let both_lack_it = |a: &Statement, b: &Statement| !has_vacuum(a) && !has_vacuum(b);
        let exceeded = || limit.filter(|limit| started.elapsed() >= *limit);
        for statements in request.statements.chunk_by(both_lack_it) {
            let first = &statements[0];
            if member.is_cancelled() || exceeded().is_some() {
                reply.error = exceeded().map(|limit| time_limit_exceeded(limit).into());
                break;
            }
            let before = self.executor.counters.current();
            let (step_reply, is_rejected) = if has_vacuum(first) {
                self.executor.set_cancel_token(cancel_token);
                let (step_reply, is_rejected) = self.run_vacuum(connection, request, first);
                self.executor.set_cancel_token(None);
                is_first &= tokens::keyword(&first.sql) == tokens::Keyword::Vacuum;
                (step_reply, is_rejected)
            } else {
                let single = Program::Rqlite(RqliteProgram {
                    statements: statements.to_vec(),
                    ..*request
                });
                let single = SqlBatch {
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
                return BatchResult::single(Reply::default(), sql_commit);
            }
            is_first = false;
            reply.error = reply.error.or(step_reply.error);
            reply.outcomes.extend(step_reply.outcomes);
            // The failure may have undone a temporary table that hid one of the database.
            if reply.error.is_some() && self.executor.guard.has_used_temp.load(Ordering::Relaxed) {
                break;
            }
        }
        BatchResult::single(reply, SqlCommit::Done)
    }

    /// Runs a text that contains a VACUUM. Returns the reply and whether a commit was rejected.
    fn run_vacuum(
        &mut self,
        connection: &Connection,
        request: &RqliteProgram,
        statement: &Statement,
    ) -> (Reply, bool) {
        let mut space = self.executor.result_space();
        let configured = self.executor.configure_capture(connection);
        if let Err(failure) = configured.and_then(|()| self.executor.reset_request(connection)) {
            return (Reply::failed(failure), false);
        }
        let scope = scope_of(request);
        let (outcome, failure) = self.executor.run(connection, statement, scope, &mut space);
        self.executor.meter.publish();
        let mut reply = Reply {
            outcomes: vec![outcome],
            error: None,
        };
        self.executor.settings.persist_foreign_keys();
        self.foreign_keys_requested = self.executor.settings.foreign_keys_pending;
        let end_result = self.executor.end_request(connection, &mut reply.outcomes);
        let end_failure = self.executor.time_limit_failure().or(end_result.err());
        reply.error = end_failure.map(Into::into);
        let is_rejected = failure.is_some_and(|failure| failure.code == ffi::SQLITE_IOERR_FSYNC);
        // An ANALYZE in this text has committed by itself. If this fails, the next commit does it.
        if !is_rejected
            && self
                .executor
                .guard
                .has_changed_statistics
                .load(Ordering::Relaxed)
        {
            self.touch(connection);
        }
        (reply, is_rejected)
    }
}
