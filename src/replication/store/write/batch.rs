//! What the writer thread takes from the queue, and what it reports back.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Instant;

use super::submit_lock::Grantee;
use crate::commit::promise::{Discard, Promise, ProposalOutcome};
use crate::reply_cache::{CacheLookup, ReplyCache};
use crate::transaction::TransactionJob;
use crate::transaction::hold_timer::HoldTimer;
use crate::write::waiters::{Waiter, Waiters};
use wallaby_raft_log::LeaderId;
use wallaby_runtime::auth::client::ClientKey;
use wallaby_runtime::memory::pool::Permit;
use wallaby_runtime::requests::LeaderError;
use wallaby_runtime::requests::session::TransactionId;
use wallaby_sql::{Program, Reply, Savepoints};
use wallaby_wal::Position;

/// The next use of the writer.
pub(crate) enum Turn {
    Batch(WriteBatch),
    Begin(LeaderId, Box<Begin>),
    /// The turn must be passed to [`WriteQueue::grant`](super::WriteQueue::grant).
    Submit(LeaderId, ClientKey, Grantee),
}

/// A write request, with all that is needed to run it and to respond to it.
pub(crate) struct Pending {
    pub(crate) program: Program,
    /// [`Program::runs_alone`], which is too slow to call while the queue is locked.
    pub(crate) runs_alone: bool,
    pub(crate) waiter: Arc<Waiter>,
    pub(super) client: ClientKey,
    pub(super) since: Instant,
    /// Its share of the queue's capacity, in bytes.
    pub(super) permit: Permit,
}

/// A request to have the writer for longer than one batch.
pub enum LockRequest {
    /// A session begins an interactive transaction.
    Transaction(Box<Begin>),
    /// A mount or a load of this client has pages to commit.
    Submit(ClientKey, Grantee),
}

impl LockRequest {
    pub(super) fn client(&self) -> ClientKey {
        match self {
            Self::Transaction(begin) => begin.job.guard.transaction.client_key(),
            Self::Submit(client, _) => *client,
        }
    }

    /// The memory that it holds while it waits, in bytes.
    pub(super) fn weight(&self) -> usize {
        match self {
            Self::Transaction(begin) => begin.job.segment.weight(),
            Self::Submit(..) => 0,
        }
    }

    pub(super) fn is_cancelled(&self) -> bool {
        match self {
            Self::Transaction(begin) => begin.job.guard.cancel_token.is_cancelled(),
            Self::Submit(_, grantee) => grantee.is_closed(),
        }
    }

    pub(super) fn fail(self, error: LeaderError) {
        match self {
            Self::Transaction(begin) => begin.job.finish(Err(error)),
            Self::Submit(_, grantee) => drop(grantee.send(Err(error))),
        }
    }
}

/// A transaction that waits for the write lock, with the steps to run once it has the lock.
pub struct Begin {
    /// The transaction's first steps under the lock.
    pub job: TransactionJob,
    /// Set if the transaction was demoted to a read connection and now wants to write: its open
    /// savepoints, and the position of the last data entry in its snapshot.
    pub resumed: Option<(Savepoints, Position)>,
    /// Limits the transaction's pauses once it has the lock.
    pub timer: HoldTimer,
}

/// Requests that share one SQLite transaction, as far as its time budget allows.
pub(crate) struct WriteBatch {
    /// The leader ID under which the batch started. Raft rejects its commit under any other.
    pub(crate) leader: LeaderId,
    /// The requests that have no outcome yet.
    pub(crate) requests: Vec<Pending>,
    pub(super) since: Instant,
    /// Until when its time has been charged to clients.
    pub(super) charged_until: Instant,
    /// The number of writes that have an outcome. A pipeline counts as one.
    pub(super) completed: usize,
}

/// What became of a transaction.
#[derive(Debug)]
pub(crate) enum Outcome {
    /// A quorum has committed it at this log index.
    Committed(u64),
    /// It ran and changed nothing, so it has no log entry.
    NothingWritten,
    /// It has had no effect, and never will.
    NotCommitted(LeaderError),
    /// It may have had an effect, or may still have one, for this reason.
    Unknown(String),
    /// Its commit is pending.
    Proposed(Promise),
    /// It changed nothing, but its replies may show this pending commit.
    DependsOn(Promise),
}

impl Outcome {
    /// The proposal that must be decided before the outcome is final.
    const fn promise(&self) -> Option<&Promise> {
        match self {
            Self::Proposed(promise) | Self::DependsOn(promise) => Some(promise),
            _ => None,
        }
    }

    /// Replaces a proposal that has been decided with the final outcome.
    pub(crate) fn update(&mut self) {
        let Some(decided) = self.promise().and_then(Promise::outcome) else {
            return;
        };
        *self = match (&self, decided) {
            (Self::Proposed(_), ProposalOutcome::Release(at)) => Self::Committed(at.index),
            (Self::Proposed(_), ProposalOutcome::Discard(discard)) => discard.into(),
            (_, ProposalOutcome::Release(_)) => Self::NothingWritten,
            (_, ProposalOutcome::Discard(_)) => Self::NotCommitted(LeaderError::NotLeader),
        };
    }
}

impl From<Discard> for Outcome {
    fn from(discard: Discard) -> Self {
        match discard {
            Discard::NotCommitted(reason) => {
                tracing::debug!(reason, "batch was not committed; rerouting its requests");
                Self::NotCommitted(LeaderError::NotLeader)
            }
            Discard::Unknown(reason) => Self::Unknown(reason),
        }
    }
}

/// The result of running the first requests of a batch, or a load.
pub(crate) struct Executed {
    /// One for each request that `outcome` applies to. They are valid only if it succeeded.
    pub(crate) replies: Vec<Reply>,
    pub(crate) outcome: Outcome,
}

impl Executed {
    /// The result if `count` requests are not committed.
    pub(crate) fn rejected(count: usize, error: impl Into<LeaderError>) -> Self {
        Self {
            replies: vec![Reply::default(); count],
            outcome: Outcome::NotCommitted(error.into()),
        }
    }
}

impl WriteBatch {
    /// The IDs of the keys that [`Self::reply_from_cache`] looks up.
    pub(crate) fn key_ids(&self) -> impl Iterator<Item = u128> {
        self.requests.iter().flat_map(|request| {
            let replay = request.program.replay();
            let commit_key = replay.map(|replay| TransactionId(replay.id).commit_key());
            let keys = request.waiter.key.into_iter().chain(commit_key);
            keys.map(|key| key.id)
        })
    }

    /// Responds to the requests whose idempotency key is in the reply cache, and removes them.
    /// Returns how many of the remaining requests can run now. If two requests have the same key,
    /// the second one and all requests after it must wait until the first one is decided.
    pub(crate) fn reply_from_cache(&mut self, reply_cache: &ReplyCache) -> usize {
        let mut ready = 0;
        let mut is_repeated = false;
        let mut seen_keys = HashSet::new();
        self.requests.retain(|request| {
            if let Some(key) = request.waiter.key.filter(|_| !is_repeated) {
                let lookup = match request.program.replay() {
                    Some(_) => reply_cache.lookup_decision(key),
                    None => reply_cache.lookup_request(key, request.runs_alone),
                };
                match lookup {
                    CacheLookup::Miss => is_repeated = !seen_keys.insert(key.id),
                    CacheLookup::Hit(reply, index) => {
                        request.waiter.respond(Ok((reply, Some(index))));
                    }
                    CacheLookup::Rejected(error) => request.waiter.respond(Err(error.into())),
                }
            }
            if let Program::Session(segment) = &request.program
                && !is_repeated
                && let Err(error) = reply_cache.check_open(segment)
            {
                // `respond` delivers only the first result, so this error does not replace a cached
                // reply that was sent above.
                request.waiter.respond(Ok((Reply::failed(error), None)));
            }
            // Remove every request that has a result. That includes a request that has already been
            // told that the outcome of its batch is unknown.
            let is_pending = !request.waiter.has_result();
            ready += usize::from(is_pending && !is_repeated);
            is_pending
        });
        ready
    }

    /// Removes the first request, together with the later requests of its pipeline, which must not
    /// commit before it.
    pub(crate) fn take_pipeline(&mut self) -> Vec<Pending> {
        let mut pipelines = self
            .requests
            .chunk_by(|a, b| a.waiter.is_pipelined_with(&b.waiter));
        let count = pipelines.next().map_or(0, <[_]>::len);
        self.requests.drain(..count).collect()
    }

    /// Removes the first `count` requests, and returns their waiters.
    pub(super) fn take(&mut self, count: usize) -> Waiters {
        Waiters(
            self.requests
                .drain(..count)
                .map(|request| request.waiter)
                .collect(),
        )
    }
}

/// The waiters of `requests`.
pub(crate) fn waiters_of(requests: &[Pending]) -> Waiters {
    Waiters(
        requests
            .iter()
            .map(|request| Arc::clone(&request.waiter))
            .collect(),
    )
}
