//! The clients that wait for a write, and the delivery of their results.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use wallaby_mutants::Bug;
use wallaby_runtime::auth::client::Client;
use wallaby_runtime::requests::idempotency_key::IdempotencyKey;
use wallaby_runtime::requests::{LeaderError, RequestError};
use wallaby_sql::{CancelToken, Reply};

/// The reply to a write, with the index of its log entry if it has one.
pub type WriteResult = Result<(Reply, Option<u64>), LeaderError>;

/// The client's side of one write.
pub struct Waiter {
    pub key: Option<IdempotencyKey>,
    /// The writes of a pipeline share one token.
    pub cancel_token: CancelToken,
    pub client: Option<Client>,
    pub(crate) timeout: Duration,
    /// The runtime on which the client awaits the result.
    pub(crate) runtime: Handle,
    /// The first result is the one that counts. It comes from the writer thread, or from the
    /// proposer if the outcome becomes unknown while the proposal is still in flight.
    done: Mutex<Option<oneshot::Sender<WriteResult>>>,
}

impl Waiter {
    /// Creates a waiter for the current client, and the receiver for its result.
    pub fn new(
        key: Option<IdempotencyKey>,
        cancel_token: &CancelToken,
        timeout: Duration,
    ) -> (Arc<Self>, oneshot::Receiver<WriteResult>) {
        let (done, receiver) = oneshot::channel();
        let waiter = Self {
            key,
            cancel_token: cancel_token.clone(),
            client: Client::current(),
            timeout,
            runtime: Handle::current(),
            done: Mutex::new(Some(done)),
        };
        (Arc::new(waiter), receiver)
    }

    pub(crate) fn has_result(&self) -> bool {
        self.done.lock().is_none()
    }

    /// Whether both belong to one pipeline.
    pub(crate) fn is_pipelined_with(&self, other: &Self) -> bool {
        self.cancel_token.is_same(&other.cancel_token)
    }

    pub(crate) fn respond(&self, result: WriteResult) {
        if let Some(done) = self.done.lock().take() {
            // The client may have disconnected.
            let _ = done.send(result);
        }
    }
}

/// The waiters of one transaction, in request order.
#[derive(Clone, Default)]
pub struct Waiters(pub Arc<[Arc<Waiter>]>);

impl Waiters {
    /// Sends each waiter its reply, with one task per runtime. Sent from outside a runtime, every
    /// reply would wake a runtime thread, which costs more than the delivery itself.
    pub(crate) fn deliver(&self, replies: Vec<Reply>, raft_index: Option<u64>) {
        let send = move |results: Vec<(Arc<Waiter>, Reply)>| {
            for (waiter, reply) in results {
                waiter.respond(Ok((reply, raft_index)));
            }
        };
        let mut results: Vec<_> = self.0.iter().cloned().zip(replies).collect();
        while results.len() > 1 {
            let runtime = results[0].0.runtime.clone();
            let (here, elsewhere) = results
                .into_iter()
                .partition(|(waiter, _)| waiter.runtime.id() == runtime.id());
            results = elsewhere;
            runtime.spawn(async move { send(here) });
        }
        send(results);
    }

    /// Sends the same error to all waiters.
    pub fn fail(&self, error: &LeaderError) {
        for waiter in self.0.iter() {
            waiter.respond(Err(error.clone()));
        }
    }

    /// Tells all waiters that the transaction may or may not have committed.
    pub(crate) fn report_unknown(&self, reason: &str) {
        self.fail(&if wallaby_mutants::is(Bug::UnknownReportedAsRejected) {
            RequestError::NotCommitted(reason.to_owned()).into()
        } else {
            RequestError::Unknown(reason.to_owned()).into()
        });
    }
}
