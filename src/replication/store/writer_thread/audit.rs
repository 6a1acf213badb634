//! Writes the schema changes and loads that the writer thread has committed to the audit log and
//! the recent events, and the commit of each write to the statement statistics.

use super::storage::Open;
use crate::commit::gate::{BatchOutcome, GateState};
use crate::commit::promise::{Discard, ProposalOutcome};
use wallaby_pages::Wait;
use wallaby_runtime::auth::audit::{AuditEvent, AuditKind};
use wallaby_runtime::auth::client::Client;
use wallaby_runtime::status::events::EventKind;

/// Closes the gate, and logs the schema changes of its batch, unless it is known that they did not
/// commit. `client` returns the client of the request with a given number.
pub(super) fn close_batch<'a>(
    gate_state: &GateState,
    open: &mut Open,
    client: impl Fn(usize) -> Option<&'a Client>,
) -> BatchOutcome {
    let changes = open.writer.take_schema_changes();
    // The audit log needs the outcome of the commit. A schema change is normally an exclusive
    // commit, which is decided by now. A DDL statement that changed nothing does not make the
    // commit exclusive, so its batch may still be pending.
    if !changes.recorded.is_empty() {
        open.database.settle(Wait::FOR_ALL);
    }
    let outcome = gate_state.close();
    if let Some(writes) = open.writer.take_writes() {
        let record = writes.with_users(|request| Some(client(request)?.user()?.to_owned()));
        match (&outcome.pending, outcome.committed) {
            (Some(promise), _) => promise.then(|outcome| {
                if let ProposalOutcome::Release(position) = outcome {
                    record(position.index);
                }
            }),
            (None, Some(position)) => record(position.index),
            (None, None) => {}
        }
    }
    for change in &changes.recorded {
        let kind = if change.is_destructive {
            AuditKind::Destruction
        } else {
            AuditKind::Definition
        };
        record(client(change.request), kind, &change.summary, &outcome);
    }
    if let (count @ 1.., Some(last)) = (changes.omitted, changes.recorded.last()) {
        let action = format!("{count} more changes of this commit were suppressed");
        record(
            client(last.request),
            AuditKind::Destruction,
            &action,
            &outcome,
        );
    }
    outcome
}

/// Logs one action of a batch, unless it is known that the batch did not commit. The node's own
/// writes have no client, and are not logged.
pub(super) fn record(client: Option<&Client>, kind: AuditKind, action: &str, batch: &BatchOutcome) {
    let outcome = match (batch.committed, &batch.discarded) {
        (Some(_), None) => "committed",
        // Log the action although its outcome is unknown. The next leader may commit the entry, but
        // cannot log it, because it does not know which client sent it.
        (Some(_), Some(_)) | (None, Some(Discard::Unknown(_))) => "unknown",
        (None, Some(Discard::NotCommitted(_)) | None) => return,
    };
    let raft_index = batch.committed.map(|position| position.index);
    if let Some(client) = client {
        client.audit(AuditEvent {
            kind,
            action,
            outcome,
            raft_index,
        });
        let kind = match kind {
            AuditKind::Load => EventKind::Load,
            _ => EventKind::Schema,
        };
        match batch.discarded {
            None => client.record_event(kind, action),
            Some(_) => client.record_event(kind, &format!("outcome unknown: {action}")),
        }
    }
}
