//! Executes loads on the writer thread. Each load is a separate transaction.

use std::path::PathBuf;
use std::sync::Arc;

use tokio::sync::OwnedSemaphorePermit;

use super::super::gate::BatchOutcome;
use super::super::proposer::Ticket;
use super::super::repair::wait_for_repair;
use super::super::reply_cache::{CacheLookup, batch_metadata};
use super::super::scratch::Scratch;
use super::super::upload::Upload;
use super::batches::{REPAIR_ATTEMPTS_MAX, nothing_proposed};
use super::{BatchResult, DatabaseState, WriterThread, audit};
use crate::api::RequestError;
use crate::api::audit::AuditKind;
use pages::CorruptPage;
use sql::{CancelToken, Import, Reply, SqlCommit};

/// A load that is ready to be applied.
pub(crate) struct Load {
    pub(crate) kind: LoadKind,
    /// The files that it reads. They are deleted when it is dropped.
    pub(crate) _files: (Arc<Upload>, Vec<Scratch>),
    /// Keeps other loads out until this one has ended, even if its client has disconnected.
    pub(crate) _permit: OwnedSemaphorePermit,
}

/// How a load changes the database.
pub(crate) enum LoadKind {
    /// A validated SQLite file replaces the database.
    Database { path: PathBuf, only_if_empty: bool },
    /// SQL or tables are added, unless the load is cancelled first.
    Import(Import, CancelToken),
}

impl LoadKind {
    /// Describes the load for the audit log.
    const fn action(&self) -> &'static str {
        match self {
            Self::Database { .. } => "replace the database",
            Self::Import(Import::Script(_), _) => "run an SQL script",
            Self::Import(Import::Tables(_), _) => "load tables",
        }
    }
}

impl WriterThread {
    /// Runs a load, and runs it again after each corrupt page that it needs has been repaired.
    pub(super) fn run_load(&mut self, load: &Load, ticket: &Ticket) -> Option<BatchResult> {
        // An earlier attempt may have committed while this one was being prepared.
        let key = ticket.waiters.keys().first().copied().flatten();
        if let Some(CacheLookup::Hit(reply, _)) =
            key.map(|key| self.context.reply_cache.lookup(key))
        {
            return Some(batch_result(
                vec![reply],
                SqlCommit::Done,
                BatchOutcome::default(),
            ));
        }
        let mut attempts = 0;
        loop {
            let (end, corruption) = self.attempt_load(&load.kind, ticket)?;
            let Some(corruption) = corruption.filter(|_| nothing_proposed(&end.batch_outcome))
            else {
                return Some(end);
            };
            attempts += 1;
            if attempts == REPAIR_ATTEMPTS_MAX
                || !wait_for_repair(&self.context.repairs, corruption)
            {
                let rejection = Some(RequestError::Corrupt(
                    self.context.repairs.explain(corruption),
                ));
                return Some(BatchResult { rejection, ..end });
            }
        }
    }

    fn attempt_load(
        &mut self,
        kind: &LoadKind,
        ticket: &Ticket,
    ) -> Option<(BatchResult, Option<CorruptPage>)> {
        let DatabaseState::Open(open) = &mut self.state else {
            return None;
        };
        let _ = open.database.take_corruption();
        let (gate_state, keys) = (&self.context.gate_state, ticket.waiters.keys());
        let client = ticket.waiters.clients().pop().flatten();
        gate_state.open(ticket.clone());
        let annotate = |replies: &[Reply]| {
            let mut metadata = batch_metadata(&keys, &[], replies);
            self.context.reply_cache.add_load_marker(&mut metadata);
            gate_state.annotate(metadata);
        };
        let (end, corruption) = match kind {
            LoadKind::Database {
                path,
                only_if_empty,
            } => {
                annotate(&[Reply::default()]);
                // SQLite reads each page before it replaces it. The old content does not matter.
                open.database.set_ignore_corruption(true);
                let connection = open.database.connection_mut();
                let end = open.writer.replace(connection, path, *only_if_empty);
                open.database.set_ignore_corruption(false);
                (end, None)
            }
            LoadKind::Import(import, cancel_token) => {
                let connection = open.database.connection();
                let mut end = open
                    .writer
                    .import(connection, import, cancel_token, &annotate);
                // A load that changed nothing must still record its idempotency key.
                let is_named = keys.iter().flatten().any(|key| !key.is_generated());
                let is_done = end.sql_commit == SqlCommit::Done
                    && end.replies.iter().all(|reply| reply.error.is_none());
                if is_named && is_done && gate_state.has_metadata() {
                    end.sql_commit = open.writer.touch(connection);
                }
                (end, open.database.take_corruption())
            }
        };
        let mut end = batch_result(end.replies, end.sql_commit, gate_state.close());
        let outcome = &end.batch_outcome;
        audit::record(client.as_ref(), AuditKind::Load, kind.action(), outcome);
        audit::schema_changes(&open.writer.take_schema_changes(), &[client], outcome);
        if matches!(kind, LoadKind::Import(..)) && open.writer.ran_out_of_space() {
            let error = end.replies.first().and_then(|reply| reply.error.clone());
            end.rejection = error.map(RequestError::Busy);
        }
        Some((end, corruption))
    }
}

fn batch_result(
    replies: Vec<Reply>,
    sql_commit: SqlCommit,
    batch_outcome: BatchOutcome,
) -> BatchResult {
    BatchResult {
        replies,
        rest: Vec::new(),
        sql_commit,
        batch_outcome,
        is_stepwise: false,
        rejection: None,
    }
}
