//! Loads on the owner thread. Each is a transaction of its own.

use std::path::PathBuf;
use std::sync::Arc;

use super::super::gate::Landed;
use super::super::proposer::Ticket;
use super::super::receipts::{Past, note};
use super::super::repair::wait_mended;
use super::super::scratch::Scratch;
use super::super::upload::Upload;
use super::groups::{MENDINGS_MAX, is_undone};
use super::{DatabaseState, GroupEnd, OwnerThread};
use crate::api::Refusal;
use pages::Damage;
use sql::{Import, Interest, Reply, SqlCommit};

/// A load that is ready to be applied.
pub(crate) struct Load {
    pub(crate) kind: LoadKind,
    /// The files that it reads. They are deleted when it is dropped.
    pub(crate) _files: (Arc<Upload>, Vec<Scratch>),
}

/// How a load changes the database.
pub(crate) enum LoadKind {
    /// A validated SQLite file replaces the database.
    Database { path: PathBuf, only_if_empty: bool },
    /// SQL or tables are added, unless the load is cancelled first.
    Import(Import, Interest),
}

impl OwnerThread {
    /// Runs a load, and runs it again after each corrupt page that it needs has been repaired.
    pub(super) fn run_load(&mut self, load: &Load, ticket: &Ticket) -> Option<GroupEnd> {
        // An earlier attempt may have been committed while this one was made ready.
        let key = ticket.clients.keys().first().copied().flatten();
        if let Some(Past::Done(reply, _)) = key.map(|key| self.context.receipts.past(key)) {
            return Some(ended(vec![reply], SqlCommit::Done, Landed::default()));
        }
        let mut attempts = 0;
        loop {
            let (end, damage) = self.attempt_load(&load.kind, ticket)?;
            let Some(damage) = damage.filter(|_| is_undone(&end.landed)) else {
                return Some(end);
            };
            attempts += 1;
            if attempts == MENDINGS_MAX || !wait_mended(&self.context.repairs, damage) {
                let refusal = Some(Refusal::Damaged(self.context.repairs.explain(damage)));
                return Some(GroupEnd { refusal, ..end });
            }
        }
    }

    fn attempt_load(
        &mut self,
        kind: &LoadKind,
        ticket: &Ticket,
    ) -> Option<(GroupEnd, Option<Damage>)> {
        let DatabaseState::Open(open) = &mut self.state else {
            return None;
        };
        let _ = open.database.take_damage();
        let (desk, keys) = (&self.context.desk, ticket.clients.keys());
        desk.open(ticket.clone());
        let annotate = |replies: &[Reply]| {
            let mut note = note(&keys, &[], replies);
            self.context.receipts.note_load(&mut note);
            desk.annotate(note);
        };
        let (end, damage) = match kind {
            LoadKind::Database {
                path,
                only_if_empty,
            } => {
                annotate(&[Reply::default()]);
                // SQLite reads each page before it replaces it. The old content does not matter.
                open.database.be_lenient(true);
                let connection = open.database.connection_mut();
                let end = open.writer.replace(connection, path, *only_if_empty);
                open.database.be_lenient(false);
                (end, None)
            }
            LoadKind::Import(import, interest) => {
                let connection = open.database.connection();
                let mut end = open.writer.import(connection, import, interest, &annotate);
                // A load that changed nothing must still record its idempotency key.
                let is_named = keys.iter().flatten().any(|key| !key.is_drawn());
                let is_done = end.sql_commit == SqlCommit::Done
                    && end.replies.iter().all(|reply| reply.error.is_none());
                if is_named && is_done && desk.has_note() {
                    end.sql_commit = open.writer.touch(connection);
                }
                (end, open.database.take_damage())
            }
        };
        let mut end = ended(end.replies, end.sql_commit, desk.close());
        if matches!(kind, LoadKind::Import(..)) && open.writer.lacked_space() {
            let error = end.replies.first().and_then(|reply| reply.error.clone());
            end.refusal = error.map(Refusal::Busy);
        }
        Some((end, damage))
    }
}

fn ended(replies: Vec<Reply>, sql_commit: SqlCommit, landed: Landed) -> GroupEnd {
    GroupEnd {
        replies,
        rest: Vec::new(),
        sql_commit,
        landed,
        is_stepwise: false,
        refusal: None,
    }
}
