//! The client requests that wait for a batch, and the delivery of their results.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use crate::api::LeaderError;
use crate::api::RequestError;
use crate::api::client::Client;
use crate::api::idempotency_key::IdempotencyKey;
use mutants::{self, Bug};
use sql::{CancelToken, Reply};

/// The result of one write in a batch.
pub(crate) struct WriteResult {
    pub(crate) reply: Reply,
    pub(crate) raft_index: Option<u64>,
}

/// The sending side of one request's result.
pub(crate) struct Waiter {
    done: oneshot::Sender<Result<WriteResult, LeaderError>>,
    /// `None` if the request cannot be cancelled.
    cancel_token: Option<CancelToken>,
    key: Option<IdempotencyKey>,
    client: Option<Client>,
    _permit: Option<Arc<OwnedSemaphorePermit>>,
    /// The runtime on which the client awaits the result.
    runtime: Handle,
}

impl Waiter {
    /// Creates a waiter bound to the current runtime, and the receiver for its result.
    pub(crate) fn new(
        cancel_token: Option<CancelToken>,
        key: Option<IdempotencyKey>,
        permit: Option<Arc<OwnedSemaphorePermit>>,
    ) -> (Self, oneshot::Receiver<Result<WriteResult, LeaderError>>) {
        let (done, receiver) = oneshot::channel();
        let waiter = Self {
            done,
            cancel_token,
            key,
            client: Client::current(),
            _permit: permit,
            runtime: Handle::current(),
        };
        (waiter, receiver)
    }

    /// The runtime on which the client awaits the result.
    pub(crate) fn runtime(&self) -> &Handle {
        &self.runtime
    }
}

/// The waiters of a running batch, in request order.
///
/// The caller that removes a waiter must deliver its result. That is the writer thread when the
/// batch ends, or the proposer if the outcome becomes unknown while the proposal is still in
/// flight.
#[derive(Clone, Default)]
pub(crate) struct Waiters(Arc<Mutex<Vec<Waiter>>>);

impl Waiters {
    pub(crate) fn new(waiters: Vec<Waiter>) -> Self {
        Self(Arc::new(Mutex::new(waiters)))
    }

    /// The cancellation tokens of the requests, up to the first request that has none.
    pub(crate) fn cancel_tokens(&self) -> Vec<CancelToken> {
        self.with(|waiters| {
            let cancel_tokens = waiters
                .iter()
                .map_while(|waiter| waiter.cancel_token.clone());
            cancel_tokens.collect()
        })
    }

    /// The idempotency keys of the requests.
    pub(crate) fn keys(&self) -> Vec<Option<IdempotencyKey>> {
        self.with(|waiters| waiters.iter().map(|waiter| waiter.key).collect())
    }

    /// The clients of the requests.
    pub(crate) fn clients(&self) -> Vec<Option<Client>> {
        self.with(|waiters| waiters.iter().map(|waiter| waiter.client.clone()).collect())
    }

    /// Removes the waiter at offset `number`.
    pub(crate) fn take_one(&self, number: usize) -> Vec<Waiter> {
        self.with(|waiters| waiters.drain(number..=number).collect())
    }

    /// Removes the first `count` waiters.
    pub(crate) fn take(&self, count: usize) -> Vec<Waiter> {
        self.with(|waiters| {
            let later = waiters.split_off(count.min(waiters.len()));
            std::mem::replace(waiters, later)
        })
    }

    /// Removes the leading waiters that were submitted together with `one`. Pipelined writes must
    /// commit in order, so none of them may run after an earlier one was rejected.
    pub(crate) fn take_same_client(&self, one: Option<&Waiter>) -> Vec<Waiter> {
        let Some(cancel_token) = one.and_then(|waiter| waiter.cancel_token.as_ref()) else {
            return Vec::new();
        };
        let cancel_tokens = self.cancel_tokens();
        let together = cancel_tokens
            .iter()
            .take_while(|other| other.is_same(cancel_token));
        self.take(together.count())
    }

    /// Removes all waiters.
    pub(crate) fn take_all(&self) -> Vec<Waiter> {
        self.with(std::mem::take)
    }

    /// Tells all waiters that the outcome of the batch is unknown.
    pub(crate) fn report_unknown(&self, reason: &str) {
        respond(self.take_all(), || {
            Err(LeaderError::Rejected(unknown_outcome(reason)))
        });
    }

    fn with<T>(&self, work: impl FnOnce(&mut Vec<Waiter>) -> T) -> T {
        work(&mut self.0.lock())
    }
}

/// Sends each waiter its reply.
pub(crate) fn deliver(waiters: Vec<Waiter>, replies: Vec<Reply>, raft_index: Option<u64>) {
    let written = |reply| Ok(WriteResult { reply, raft_index });
    send(
        waiters
            .into_iter()
            .zip(replies.into_iter().map(written))
            .collect(),
    );
}

/// Sends the same result to all waiters.
pub(crate) fn respond(waiters: Vec<Waiter>, result: impl Fn() -> Result<WriteResult, LeaderError>) {
    send(
        waiters
            .into_iter()
            .map(|waiter| (waiter, result()))
            .collect(),
    );
}

/// Delivers results with one task per runtime. Sent from outside a runtime, every result would wake
/// a runtime thread, which costs more than the delivery itself.
fn send(mut results: Vec<(Waiter, Result<WriteResult, LeaderError>)>) {
    while results.len() > 1 {
        let runtime = results[0].0.runtime.clone();
        let (here, elsewhere) = results
            .into_iter()
            .partition(|(waiter, _)| waiter.runtime.id() == runtime.id());
        results = elsewhere;
        runtime.spawn(async move { send_now(here) });
    }
    send_now(results);
}

/// A failed send means that the client has disconnected, and is ignored.
fn send_now(results: Vec<(Waiter, Result<WriteResult, LeaderError>)>) {
    for (waiter, result) in results {
        let _ = waiter.done.send(result);
    }
}

/// The error for a batch that may or may not have committed.
pub(crate) fn unknown_outcome(reason: &str) -> RequestError {
    if mutants::is(Bug::UnknownReportedAsRejected) {
        return RequestError::NotCommitted(reason.to_owned());
    }
    RequestError::Unknown(reason.to_owned())
}
