//! Executes batches on the writer thread, and retries them after corrupt pages are repaired.

use std::cell::Cell;
use std::sync::Arc;

use super::{DatabaseState, WriterThread, audit};
use crate::api::{LeaderError, RequestError};
use crate::store::gate::BatchOutcome;
use crate::store::in_flight::Discard;
use crate::store::proposer::Ticket;
use crate::store::repair::wait_for_repair;
use crate::store::reply_cache::batch_metadata;
use crate::store::write::batch::{Executed, Outcome, Pending, Turn, waiters_of};
use crate::store::write::{WriteQueue, not_committed};
use pages::CorruptPage;
use sql::{BatchResult, Member, Reply, SqlCommit};

/// The error is a corrupt page that a transaction has read before it proposed anything.
pub(super) type Attempt = Result<Executed, CorruptPage>;

impl WriterThread {
    /// Runs the next batch of `queue`, or begins its next transaction.
    pub(super) fn take_turn(&mut self, queue: Arc<WriteQueue>) {
        let mut batch = match queue.next_turn() {
            Some(Turn::Batch(batch)) => batch,
            Some(Turn::Begin(leader, begin)) => {
                return self.begin_transaction(queue, leader, *begin);
            }
            None => return,
        };
        while let ready @ 1.. = batch.reply_from_cache(&self.context.reply_cache) {
            let executed = self.with_repairs(ready, |thread, count| {
                let requests = &batch.requests[..count];
                thread.attempt(queue.ticket(batch.leader, waiters_of(requests)), requests)
            });
            self.publish_stats();
            queue.conclude(&mut batch, executed);
        }
        queue.end_batch(&batch);
    }

    /// Calls `attempt` for the first `count` requests, and again after each corrupt page that they
    /// need has been repaired. If a repair fails, only the first request runs, so that just those
    /// requests are rejected that need the page.
    pub(super) fn with_repairs(
        &mut self,
        mut count: usize,
        attempt: impl Fn(&mut Self, usize) -> Attempt,
    ) -> Executed {
        let mut reason = "the leader keeps finding corrupt pages".to_owned();
        for _ in 0..REPAIR_ATTEMPTS_MAX {
            match attempt(self, count) {
                Ok(executed) => return executed,
                Err(page) if wait_for_repair(&self.context.repairs, page) => {}
                Err(_) if count > 1 => count = 1,
                Err(page) => {
                    reason = self.context.repairs.explain(page);
                    break;
                }
            }
        }
        Executed::rejected(count, RequestError::Corrupt(reason))
    }

    /// Runs the first of `requests`, and as many more as fit, as one transaction.
    fn attempt(&mut self, ticket: Ticket, requests: &[Pending]) -> Attempt {
        let DatabaseState::Open(open) = &mut self.state else {
            return Ok(Executed::rejected(requests.len(), LeaderError::NotLeader));
        };
        let is_stepwise = matches!(requests, [request] if request.program.runs_alone());
        // Clear any corruption that earlier work found on this connection.
        let _ = open.database.take_corruption();
        self.context.gate_state.open(ticket);
        let connection = open.database.connection();
        let is_set = Cell::new(false);
        let annotate = |replies: &[Reply], foreign_keys: Option<bool>| {
            let cached = requests.iter().zip(replies);
            let cached = cached.map(|(it, reply)| (it.waiter.key, it.program.transaction, reply));
            let mut metadata = batch_metadata(cached);
            let settings = &self.context.gate_state.settings;
            let pragma = foreign_keys.and_then(|is_on| settings.pragma(is_on));
            is_set.set(settings.annotate(&mut metadata, pragma));
            self.context.gate_state.annotate(metadata);
        };
        let writer = &mut open.writer;
        let members = requests.iter();
        let members = members.map(|it| Member::new(&it.program, Some(&it.waiter.cancel_token)));
        let mut end = writer.run_cancellable(connection, &members.collect::<Vec<_>>(), &annotate);
        let is_full = writer.ran_out_of_space() && !is_stepwise;
        if is_stepwise || self.context.gate_state.has_metadata() {
            // After a failed COMMIT the metadata still reports the rolled-back requests as
            // successful. A stepwise request has no metadata yet.
            annotate(&end.replies, writer.foreign_keys_requested());
        }
        // A write that changed nothing could change something when retried, so its idempotency key
        // must be committed anyway.
        let mut keys = requests.iter().filter_map(|it| it.waiter.key);
        let is_named = keys.any(|key| !key.is_generated());
        if (is_named || is_set.get())
            && end.sql_commit == SqlCommit::Done
            && self.context.gate_state.has_metadata()
        {
            end.sql_commit = writer.touch(connection);
        }
        if end.sql_commit != SqlCommit::Done {
            end.replies.resize(requests.len(), Reply::default());
        }
        let (changes, corruption) = (
            writer.take_schema_changes(),
            open.database.take_corruption(),
        );
        let proposals = self.context.gate_state.close();
        let client = |number: usize| requests.get(number)?.waiter.client.as_ref();
        audit::schema_changes(&changes, client, &proposals);
        judge(end, proposals, corruption, is_full)
    }
}

/// Derives the outcome of a transaction from what SQLite and the gate report. `is_full` means that
/// it was rolled back for lack of disk space.
pub(super) fn judge(
    BatchResult {
        replies,
        sql_commit,
    }: BatchResult,
    proposals: BatchOutcome,
    corruption: Option<CorruptPage>,
    is_full: bool,
) -> Attempt {
    if let Some(page) = corruption.filter(|_| proposals == BatchOutcome::default()) {
        return Err(page);
    }
    let first = replies.first().filter(|_| is_full);
    if let Some(reason) = first.and_then(|reply| Some(reply.error.as_ref()?.message.clone())) {
        return Ok(Executed::rejected(
            replies.len(),
            RequestError::Busy(reason),
        ));
    }
    let unknown = |reason: &str| Outcome::Unknown(reason.to_owned());
    let outcome = match (sql_commit, proposals.committed, proposals.discarded) {
        (SqlCommit::Done, Some(position), None) => Outcome::Committed(position.index),
        (SqlCommit::Done, None, None) => Outcome::NothingWritten,
        (_, None, None) => Outcome::NotCommitted(not_committed("SQLite rolled back the batch")),
        (_, None, Some(Discard::NotCommitted(reason))) => {
            tracing::debug!(reason, "batch was not committed; rerouting its requests");
            Outcome::NotCommitted(LeaderError::NotLeader)
        }
        (_, None, Some(Discard::Unknown(reason))) => Outcome::Unknown(reason),
        // Only a request that contains VACUUM can be partly committed.
        (_, Some(_), None) => unknown("only part of the request was committed"),
        (_, Some(_), Some(_)) => {
            unknown("leadership was lost between two statements of the request")
        }
    };
    Ok(Executed { replies, outcome })
}

/// Maximum number of page repairs that one batch waits for.
const REPAIR_ATTEMPTS_MAX: usize = 16;
