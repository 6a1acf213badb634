//! Executes batches on the writer thread, and retries them after corrupt pages are repaired.

use std::cell::Cell;

use super::super::gate::BatchOutcome;
use super::super::proposer::Ticket;
use super::super::repair::wait_for_repair;
use super::super::reply_cache::batch_metadata;
use super::{BatchResult, DatabaseState, WriterThread, audit};
use crate::api::RequestError;
use pages::CorruptPage;
use sql::{CancelToken, Reply, SqlCommit, Write};

impl WriterThread {
    /// Executes a batch.
    ///
    /// A batch that hits a corrupt page is not committed, and runs again once the page is repaired.
    /// If repair fails, the requests run one by one, so that only those that need the page are
    /// rejected.
    pub(super) fn run_batch(
        &mut self,
        mut requests: Vec<Write>,
        cancel_tokens: &[CancelToken],
        ticket: &Ticket,
    ) -> Option<BatchResult> {
        let mut rest = Vec::new();
        for _ in 0..REPAIR_ATTEMPTS_MAX {
            let (end, corruption) = self.attempt(&requests, cancel_tokens, ticket)?;
            let Some(corruption) = corruption.filter(|_| nothing_proposed(&end.batch_outcome))
            else {
                return Some(with_rest(end, requests, rest));
            };
            if wait_for_repair(&self.context.repairs, corruption) {
                continue;
            }
            if requests.len() == 1 {
                let end = BatchResult {
                    replies: vec![Reply::default()],
                    sql_commit: SqlCommit::Done,
                    rejection: Some(RequestError::Corrupt(
                        self.context.repairs.explain(corruption),
                    )),
                    ..end
                };
                return Some(with_rest(end, requests, rest));
            }
            rest.splice(0..0, requests.split_off(1));
        }
        let end = BatchResult {
            replies: vec![Reply::default(); requests.len()],
            rest: Vec::new(),
            sql_commit: SqlCommit::Done,
            batch_outcome: BatchOutcome::default(),
            is_stepwise: false,
            rejection: Some(RequestError::Corrupt(
                "the leader keeps finding corrupt pages".to_owned(),
            )),
        };
        Some(with_rest(end, requests, rest))
    }

    fn attempt(
        &mut self,
        requests: &[Write],
        cancel_tokens: &[CancelToken],
        ticket: &Ticket,
    ) -> Option<(BatchResult, Option<CorruptPage>)> {
        let DatabaseState::Open(open) = &mut self.state else {
            return None;
        };
        let is_stepwise = matches!(requests, [request] if request.runs_alone());
        // Clear any corruption that earlier work found on this connection.
        let _ = open.database.take_corruption();
        self.context.gate_state.open(ticket.clone());
        let connection = open.database.connection();
        let cancel_tokens = &cancel_tokens[..cancel_tokens.len().min(requests.len())];
        // The waiters may be gone by the end of the batch.
        let (keys, clients) = (ticket.waiters.keys(), ticket.waiters.clients());
        let is_set = Cell::new(false);
        let annotate = |replies: &[Reply], foreign_keys| {
            let mut metadata = batch_metadata(&keys, requests, replies);
            let reply_cache = &self.context.reply_cache;
            is_set.set(
                reply_cache.add_session_secret(&mut metadata)
                    | reply_cache.add_capture_settings(&mut metadata)
                    | reply_cache.add_foreign_keys_setting(&mut metadata, foreign_keys),
            );
            self.context.gate_state.annotate(metadata);
        };
        let writer = &mut open.writer;
        let mut end = writer.run_cancellable(connection, requests, cancel_tokens, &annotate);
        let no_space = end
            .replies
            .first()
            .filter(|_| writer.ran_out_of_space() && !is_stepwise);
        let rejection = no_space
            .and_then(|reply| reply.error.clone())
            .map(RequestError::Busy);
        if is_stepwise || self.context.gate_state.has_metadata() {
            // After a failed COMMIT the metadata still reports the rolled-back requests as
            // successful. A stepwise request has no metadata yet.
            annotate(&end.replies, writer.foreign_keys_requested());
        }
        // A write that changed nothing could change something when retried, so its idempotency key
        // must be committed anyway.
        let is_named = keys.iter().flatten().any(|key| !key.is_generated());
        if (is_named || is_set.get())
            && end.sql_commit == SqlCommit::Done
            && self.context.gate_state.has_metadata()
        {
            end.sql_commit = writer.touch(connection);
        }
        let changes = writer.take_schema_changes();
        let corruption = open.database.take_corruption();
        let end = BatchResult {
            replies: end.replies,
            rest: Vec::new(),
            sql_commit: end.sql_commit,
            batch_outcome: self.context.gate_state.close(),
            is_stepwise,
            rejection,
        };
        audit::schema_changes(&changes, &clients, &end.batch_outcome);
        Some((end, corruption))
    }
}

/// Whether the batch made no proposal.
pub(super) fn nothing_proposed(batch_outcome: &BatchOutcome) -> bool {
    batch_outcome.committed.is_none() && batch_outcome.discarded.is_none()
}

/// Fills `end.rest` with the requests that have no reply, followed by those in `left_out`.
fn with_rest(end: BatchResult, mut requests: Vec<Write>, left_out: Vec<Write>) -> BatchResult {
    let mut rest = match end.sql_commit {
        SqlCommit::Done => requests.split_off(end.replies.len().min(requests.len())),
        // Every waiter receives the error, so no request remains to be run.
        SqlCommit::Rejected { .. } => return end,
    };
    rest.extend(left_out);
    BatchResult { rest, ..end }
}

/// Maximum number of page repairs that one batch waits for.
pub(super) const REPAIR_ATTEMPTS_MAX: usize = 16;
