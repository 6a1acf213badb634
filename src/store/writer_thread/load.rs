//! Executes loads on the writer thread. Each load is a separate transaction.

use std::path::PathBuf;
use std::sync::Arc;

use tokio::sync::OwnedSemaphorePermit;

use super::super::gate::GateState;
use super::super::proposer::Ticket;
use super::super::reply_cache::{CacheLookup, batch_metadata};
use super::super::scratch::Scratch;
use super::super::settings::Change;
use super::super::upload::Upload;
use super::audit;
use super::batches::{Attempt, judge, with_repairs};
use super::storage::{Open, Storage};
use crate::write::batch::{Executed, Outcome};
use runtime::audit::AuditKind;
use sql::{CancelToken, Import, Reply, SqlCommit};
use wal::Settings;

/// A load that is ready to be applied.
pub struct Load {
    pub kind: LoadKind,
    /// The settings of the archive that the data comes from.
    pub archived: Option<Settings>,
    /// The files that it reads. They are deleted when it is dropped.
    pub files: (Arc<Upload>, Vec<Scratch>),
    /// Keeps other loads out until this one has ended, even if its client has disconnected.
    pub _permit: OwnedSemaphorePermit,
}

/// How a load changes the database.
pub enum LoadKind {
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

/// Runs a load, and runs it again after each corrupt page that it needs has been repaired.
pub(super) fn run(storage: &mut Storage<'_>, load: &Load, ticket: &Ticket) -> Executed {
    // An earlier attempt may have committed while this one was being prepared.
    let key = ticket.waiters.0[0].key;
    let context = storage.context;
    match key.map(|key| context.reply_cache.lookup(key)) {
        Some(CacheLookup::Hit(reply, _)) => Executed {
            replies: vec![reply],
            outcome: Outcome::NothingWritten,
        },
        _ => with_repairs(storage, 1, |open, _| {
            attempt(&context.gate_state, open, load, ticket)
        }),
    }
}

fn attempt(gate_state: &GateState, open: &mut Open, load: &Load, ticket: &Ticket) -> Attempt {
    let _ = open.database.take_corruption();
    let waiter = &ticket.waiters.0[0];
    let kind = &load.kind;
    let change = Change::load(load.archived);
    let key = waiter.key;
    let client = waiter.client.as_ref();
    gate_state.open(ticket.clone());
    let annotate = |replies: &[Reply]| {
        let mut metadata = batch_metadata(replies.iter().map(|reply| (key, false, reply)));
        gate_state.settings.annotate(&mut metadata, Some(change));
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
            let has_client_key = key.is_some_and(|key| !key.is_generated());
            let is_done = end.sql_commit == SqlCommit::Done
                && end.replies.iter().all(|reply| reply.error.is_none());
            if has_client_key && is_done && gate_state.has_metadata() {
                end.sql_commit = open.writer.touch(connection);
            }
            (end, open.database.take_corruption())
        }
    };
    let proposals = gate_state.close();
    audit::record(client, AuditKind::Load, kind.action(), &proposals);
    audit::schema_changes(&open.writer.take_schema_changes(), |_| client, &proposals);
    let is_full = matches!(kind, LoadKind::Import(..)) && open.writer.ran_out_of_space();
    judge(end, proposals, corruption, is_full)
}
