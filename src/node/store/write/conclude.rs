//! Decides what the clients of a finished batch are told.

use std::sync::Arc;

use super::{WriteQueue, not_committed, unknown};
use crate::api::LeaderError;
use crate::store::in_flight::Discard;
use crate::store::waiters::{Waiter, deliver, respond, unknown_outcome};
use crate::store::writer_thread::BatchResult;
use mutants::{self, Bug};
use raft::LeaderId;
use sql::SqlCommit;

impl WriteQueue {
    /// Converts the result of a batch into results for its waiters.
    pub(super) fn conclude(&self, leader: LeaderId, waiters: Vec<Waiter>, end: BatchResult) {
        if let Some(rejection) = end.rejection {
            return respond(waiters, || Err(LeaderError::Rejected(rejection.clone())));
        }
        let outcome = end.batch_outcome;
        match (end.sql_commit, outcome.discarded, outcome.committed) {
            (SqlCommit::Done, None, Some(position)) if !end.is_stepwise => {
                let index = Some(position.index);
                deliver(waiters, end.replies, index);
            }
            // Nothing was replicated, so nothing proves that this node is still the leader, and the
            // replies may be stale. Hold them until a new heartbeat round confirms the leadership.
            // The leader ID must be unchanged, since the node may have been deposed and re-elected.
            // The same applies to a stepwise request, which may end with reads after a committed
            // write.
            (SqlCommit::Done, None, committed) => {
                let index = committed.map(|position| position.index);
                let Some(runtime) = waiters.first().map(|waiter| waiter.runtime().clone()) else {
                    return;
                };
                let (leadership, timeout) =
                    (Arc::clone(&self.leadership), self.election_timeout * 2);
                runtime.spawn(async move {
                    if mutants::is(Bug::EmptyBatchUnconfirmed) {
                        return deliver(waiters, end.replies, index);
                    }
                    match leadership.confirm(timeout).await {
                        true if leadership.leading() == Some(leader) => {
                            deliver(waiters, end.replies, index);
                        }
                        _ if index.is_some() => {
                            let reason = "leadership could not be confirmed after a partial commit";
                            respond(waiters, || Err(unknown(reason)));
                        }
                        _ => respond(waiters, || Err(LeaderError::NotLeader)),
                    }
                });
            }
            // The batch was partly committed. This is possible only for a request that contains
            // VACUUM.
            (_, Some(_), Some(_)) => {
                let reason = "leadership was lost between two statements of the request";
                respond(waiters, || Err(unknown(reason)));
            }
            (_, Some(Discard::NotCommitted(reason)), None) => {
                tracing::debug!(reason, "batch was not committed; rerouting its requests");
                respond(waiters, || Err(LeaderError::NotLeader));
            }
            (_, Some(Discard::Unknown(reason)), None) => {
                respond(waiters, || {
                    Err(LeaderError::Rejected(unknown_outcome(&reason)))
                });
            }
            (SqlCommit::Rejected { .. }, None, Some(_)) => {
                let reason = "only part of the request was committed";
                respond(waiters, || Err(unknown(reason)));
            }
            (SqlCommit::Rejected { .. }, None, None) => {
                let reason = "SQLite rolled back the batch";
                respond(waiters, || Err(not_committed(reason)));
            }
        }
    }
}
