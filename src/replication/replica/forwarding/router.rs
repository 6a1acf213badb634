//! Finds the leader, and forwards requests to it.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;

use crate::forwarding::large_results::LargeResults;
use crate::forwarding::messages::{ForwardedReply, ForwardedRequest, Operation};
use crate::forwarding::stream::WriteForwarder;
use wallaby_consensus::Consensus;
use wallaby_runtime::config::DatabaseConfig;
use wallaby_runtime::environment::Environment;
use wallaby_runtime::health::Health;
use wallaby_runtime::peers::call::{CallError, Rejection, call};
use wallaby_runtime::requests::active_requests;
use wallaby_runtime::requests::idempotency_key::KeyGenerator;
use wallaby_runtime::requests::{LeaderError, RequestError};
use wallaby_runtime::status::counters::{Counters, NodeCounter};
use wallaby_sql::RequestKind;
use wallaby_transport::{Endpoint, TransportError};

/// Where a request must be executed.
pub(crate) enum Route {
    /// This node is the leader.
    Local,
    /// Another node is the leader.
    Remote { node: u64, addr: String },
}

/// Reaches the leader on behalf of this node's clients.
pub(crate) struct Router {
    consensus: Arc<Consensus>,
    options: Arc<DatabaseConfig>,
    health: Arc<Health>,
    counters: Arc<Counters<NodeCounter>>,
    endpoint: Endpoint,
    /// Generates idempotency keys for forwarded writes.
    pub(crate) keys: KeyGenerator,
    pub(crate) large_results: LargeResults,
    forwarder: WriteForwarder,
    /// Forwards the steps of open transactions. Writes that wait for such a transaction could fill
    /// the other stream.
    transaction_forwarder: WriteForwarder,
}

impl Router {
    pub(crate) fn new(
        env: &Environment,
        consensus: &Arc<Consensus>,
        keys: KeyGenerator,
    ) -> Arc<Self> {
        let pieces = Arc::clone(&env.budgets.result_pieces);
        Arc::new(Self {
            keys,
            large_results: LargeResults::new(&env.tasks, pieces, env.health.tenant.clone()),
            forwarder: WriteForwarder::new(&env.tasks),
            transaction_forwarder: WriteForwarder::new(&env.tasks),
            consensus: Arc::clone(consensus),
            options: Arc::clone(&env.options),
            health: Arc::clone(&env.health),
            counters: Arc::clone(&env.counters),
            endpoint: env.endpoint.clone(),
        })
    }

    /// The route to the leader, if one is known. A leader that has missed heartbeats is ignored: a
    /// write sent to a dead leader has an unknown outcome, whereas a short wait finds that leader
    /// again or its successor.
    pub(crate) fn route(&self) -> Option<Route> {
        let metrics = self.consensus.raft().metrics();
        let metrics = metrics.borrow_watched();
        let leader = self.consensus.known_leader(&metrics)?;
        if leader == metrics.id {
            return Some(Route::Local);
        }
        if !self.is_recent(self.consensus.contact().since_contact_with(leader)) {
            return None;
        }
        let member = metrics.membership_config.membership().get_node(&leader)?;
        Some(Route::Remote {
            node: leader,
            addr: member.raft_addr.clone(),
        })
    }

    /// Whether there was a leader a moment ago that is not known to have failed. The next leader is
    /// then expected shortly.
    pub(crate) fn expects_leader(&self) -> bool {
        let handed_over = self.consensus.paused_term();
        // This node transferred its own leadership, and the successor starts with the next term.
        let term = self.consensus.leader_view().vote.0;
        let is_own = handed_over > 0 && term <= handed_over + 1;
        let since_transfer = self.consensus.contact().since_transfer();
        is_own
            || self.health.disk.has_resigned(term)
            || since_transfer.is_some_and(|since| since < self.consensus.contact_timeout())
            || self.is_recent(self.consensus.contact().since_contact())
    }

    /// The vote for the leader, unless it has been silent long enough for an election to begin.
    pub(crate) fn stalled_leader_vote(&self) -> Option<(u64, u64)> {
        let view = self.consensus.leader_view();
        let silence = self.consensus.contact().since_contact_with(view.leader?)?;
        (silence < self.consensus.election_timeout() * 5 / 4).then_some(view.vote)
    }

    /// Whether a leader that has been silent for this long has not yet missed its heartbeats.
    fn is_recent(&self, since_contact: Option<Duration>) -> bool {
        since_contact.is_some_and(|since_contact| {
            since_contact <= self.options.heartbeat() * HEARTBEATS_MISSED
        })
    }

    /// Awaits `work`, which runs on the remote `leader`. Returns `None` as soon as another leader
    /// is known, or `leader` has been silent for longer than its lease. Use only for idempotent
    /// work.
    pub(crate) async fn while_leader<T>(
        &self,
        leader: u64,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let mut led = self.consensus.watch_leader();
        // While Raft waits for the disk, its view is older than the route; see `known_leader`.
        let term = self
            .consensus
            .contact()
            .last_sender()
            .map_or(0, |sender| sender.term);
        let succeeded =
            led.wait_for(|led| led.vote.0 >= term && led.leader.is_some_and(|now| now != leader));
        let lost = async {
            let lease = self.consensus.election_timeout();
            while let Some(since_contact) = self
                .consensus
                .contact()
                .since_contact_with(leader)
                .filter(|silence| *silence < lease)
            {
                tokio::time::sleep(lease - since_contact).await;
            }
        };
        tokio::select! {
            biased;
            done = work => Some(done),
            _ = succeeded => None,
            () = lost => None,
        }
    }

    /// Waits briefly before a retry, or until the leader changes.
    pub(crate) async fn wait_before_retry(&self, left: Duration) {
        let mut led = self.consensus.watch_leader();
        // A timeout or a shutdown is handled by the next attempt.
        drop(tokio::time::timeout(ROUTE_INTERVAL.min(left), led.changed()).await);
    }

    /// Forwards a request to the leader and waits for its reply.
    pub(crate) async fn forward(
        &self,
        node: u64,
        addr: &str,
        forwarded: &ForwardedRequest,
    ) -> ForwardedReply {
        let peer = self.endpoint.peer(addr, Some(node));
        // The leader enforces the timeout. The margin lets its more specific error arrive first.
        let timeout = forwarded.timeout() + REPLY_MARGIN;
        let is_idempotent = forwarded.work.is_idempotent();
        active_requests::set_forwarded(forwarded.work.write_key());
        let (forwarder, has_key) = match &forwarded.work {
            Operation::Run(run) if !is_idempotent => (
                Some(&self.forwarder),
                run.key.is_some() || matches!(run.program, wallaby_sql::Program::Session(_)),
            ),
            Operation::Session(work) if work.waits_for_writer() => (Some(&self.forwarder), true),
            Operation::Session(_) => (Some(&self.transaction_forwarder), true),
            _ => (None, false),
        };
        let forwarding = async {
            match forwarder {
                Some(forwarder) => forwarder.call(&peer, node, forwarded, timeout).await,
                None => call(&peer, forwarded, timeout).await,
            }
        };
        let reply = if is_idempotent || has_key {
            let lost = || {
                let lost = RequestError::Unknown("lost contact with the leader".to_owned());
                if is_idempotent {
                    LeaderError::NotLeader
                } else {
                    lost.into()
                }
            };
            self.while_leader(node, forwarding).await.ok_or_else(lost)?
        } else {
            forwarding.await
        };
        let result = reply.map_err(|error| classify_call_error(error, is_idempotent))??;
        result
            .attach(&self.large_results, &peer, is_idempotent)
            .await
    }

    pub(crate) fn count_forwarded(&self, kind: RequestKind, succeeded: bool) {
        use NodeCounter as Of;
        let (all, failed) = match kind {
            RequestKind::Execute => (Of::RemoteExecutions, Of::RemoteExecutionsFailed),
            RequestKind::Query => (Of::RemoteQueries, Of::RemoteQueriesFailed),
            RequestKind::Unified => (Of::RemoteRequests, Of::RemoteRequestsFailed),
        };
        self.counters.count(all);
        if !succeeded {
            self.counters.count(failed);
        }
    }
}

/// Classifies a transport error: either the request can be routed again, or it fails as not
/// committed or with an unknown outcome.
fn classify_call_error(error: CallError, is_idempotent: bool) -> LeaderError {
    let error = match error {
        CallError::Transport(error) => error,
        CallError::Decode(error) if is_idempotent => {
            return RequestError::Failed(error.to_string()).into();
        }
        CallError::Decode(error) => return RequestError::Unknown(error.to_string()).into(),
        CallError::Rejected(Rejection::Malformed(reason)) => {
            return RequestError::InvalidInput(reason).into();
        }
        // The peer has not started the request.
        CallError::Rejected(_) => return LeaderError::NotLeader,
    };
    if let TransportError::TooLong { bytes_max, .. } = error {
        let what = format!(
            "requests over {bytes_max} bytes cannot be forwarded; send the request to the leader"
        );
        return RequestError::NotCommitted(what).into();
    }
    if error.nothing_was_delivered() || is_idempotent {
        tracing::debug!(%error, "cannot reach the leader; retrying");
        return LeaderError::NotLeader;
    }
    RequestError::Unknown(format!("the leader did not reply: {error}")).into()
}

const REPLY_MARGIN: Duration = Duration::from_millis(500);
/// The maximum delay between two attempts.
const ROUTE_INTERVAL: Duration = Duration::from_millis(10);
/// A single heartbeat may be late on a busy machine.
const HEARTBEATS_MISSED: u32 = 2;
