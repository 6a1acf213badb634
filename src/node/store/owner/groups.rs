//! Groups on the owner thread, and what becomes of them when a page they need is damaged.

use std::cell::Cell;

use super::super::gate::Landed;
use super::super::proposer::Ticket;
use super::super::receipts::note;
use super::super::repair::wait_mended;
use super::{DatabaseState, GroupEnd, OwnerThread};
use crate::api::Refusal;
use pages::Damage;
use sql::{Interest, Reply, Request, SqlCommit, Writer};

impl OwnerThread {
    /// Runs a group. What met a damaged page was not committed, and is run again once the page is
    /// mended; without hope for that, request by request, so that only those who need the page are
    /// refused.
    pub(super) fn run_group(
        &mut self,
        mut requests: Vec<Request>,
        interests: &[Interest],
        ticket: &Ticket,
    ) -> Option<GroupEnd> {
        let mut rest = Vec::new();
        for _ in 0..MENDINGS_MAX {
            let (end, damage) = self.attempt(&requests, interests, ticket)?;
            let Some(damage) = damage.filter(|_| is_undone(&end.landed)) else {
                return Some(with_rest(end, requests, rest));
            };
            if wait_mended(&self.context.repairs, damage) {
                continue;
            }
            if requests.len() == 1 {
                let end = GroupEnd {
                    replies: vec![Reply::default()],
                    sql_commit: SqlCommit::Done,
                    refusal: Some(Refusal::Damaged(self.context.repairs.explain(damage))),
                    ..end
                };
                return Some(with_rest(end, requests, rest));
            }
            rest.splice(0..0, requests.split_off(1));
        }
        let end = GroupEnd {
            replies: vec![Reply::default(); requests.len()],
            rest: Vec::new(),
            sql_commit: SqlCommit::Done,
            landed: Landed::default(),
            is_stepwise: false,
            refusal: Some(Refusal::Damaged(
                "pages are damaged again and again on the leader".to_owned(),
            )),
        };
        Some(with_rest(end, requests, rest))
    }

    fn attempt(
        &mut self,
        requests: &[Request],
        interests: &[Interest],
        ticket: &Ticket,
    ) -> Option<(GroupEnd, Option<Damage>)> {
        let DatabaseState::Open(open) = &mut self.state else {
            return None;
        };
        let is_stepwise = matches!(requests, [request] if Writer::runs_alone(request));
        // What others met on this connection is no concern of this group.
        let _ = open.database.take_damage();
        self.context.desk.open(ticket.clone());
        let connection = open.database.connection();
        let interests = &interests[..interests.len().min(requests.len())];
        let keys = ticket.clients.keys();
        let is_set = Cell::new(false);
        let annotate = |replies: &[Reply], foreign_keys| {
            let mut note = note(&keys, requests, replies);
            let receipts = &self.context.receipts;
            is_set.set(receipts.note_foreign_keys(&mut note, foreign_keys));
            self.context.desk.annotate(note);
        };
        let writer = &mut open.writer;
        let mut end = writer.run_while(connection, requests, interests, &annotate);
        let no_space = end
            .replies
            .first()
            .filter(|_| writer.lacked_space() && !is_stepwise);
        let refusal = no_space
            .and_then(|reply| reply.error.clone())
            .map(Refusal::Busy);
        if is_stepwise || self.context.desk.has_note() {
            // After a failed COMMIT the note still reports the rolled-back requests as successful.
            // A stepwise request has no note yet.
            annotate(&end.replies, writer.foreign_keys_requested());
        }
        // What changes nothing now may change something when it is sent again.
        let is_named = keys.iter().flatten().any(|key| !key.is_drawn());
        if (is_named || is_set.get())
            && end.sql_commit == SqlCommit::Done
            && self.context.desk.has_note()
        {
            end.sql_commit = writer.touch(connection);
        }
        let damage = open.database.take_damage();
        let end = GroupEnd {
            replies: end.replies,
            rest: Vec::new(),
            sql_commit: end.sql_commit,
            landed: self.context.desk.close(),
            is_stepwise,
            refusal,
        };
        Some((end, damage))
    }
}

/// Whether nothing of a group was proposed.
pub(super) fn is_undone(landed: &Landed) -> bool {
    landed.committed.is_none() && landed.discarded.is_none()
}

/// Adds what was not run: behind the replies, and what was left out of the attempt.
fn with_rest(end: GroupEnd, mut requests: Vec<Request>, left_out: Vec<Request>) -> GroupEnd {
    let mut rest = match end.sql_commit {
        SqlCommit::Done => requests.split_off(end.replies.len().min(requests.len())),
        // All clients get the reason, so nothing more is run.
        SqlCommit::Refused { .. } => return end,
    };
    rest.extend(left_out);
    GroupEnd { rest, ..end }
}

/// How many damaged pages one group waits for.
pub(super) const MENDINGS_MAX: usize = 16;
