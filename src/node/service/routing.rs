//! Routes a request to the leader, and retries it while that is safe: if the request is known to
//! have had no effect, or has an idempotency key.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use openraft::async_runtime::WatchReceiver as _;

use super::node::{Inner, Node};
use crate::api::LeaderError;
use crate::api::RequestError;
use crate::api::active_requests;
use crate::api::idempotency_key::{IdempotencyKey, KeyGenerator};
use crate::cluster::monitor::LeaderView;
use crate::cluster::resignation::known_leader;

/// Where a request must be executed.
pub(crate) enum Route {
    /// This node is the leader.
    Local,
    /// Another node is the leader.
    Remote { node: u64, addr: String },
}

/// How a request behaves while no leader is known.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum NoLeaderPolicy {
    /// Wait until the deadline.
    Wait,
    /// Wait for one election. For reads, which the client can safely retry on any node.
    WaitBriefly,
    /// Wait while the leader may only be stalled, or is transferring its leadership, and otherwise
    /// reject the request. The request may be a client's retry of a write that the previous leader
    /// committed just before it failed; holding it until the next election would execute it twice.
    /// A request that the previous leader had already accepted waits instead.
    Reject,
}

/// The idempotency key of a write that is being routed. It is stable across retries.
#[derive(Debug)]
pub(crate) struct RequestKey(OnceLock<IdempotencyKey>);

impl RequestKey {
    /// Starts with the client's key, if there is one.
    pub(crate) fn new(key: Option<IdempotencyKey>) -> Self {
        Self(key.map_or_else(OnceLock::new, OnceLock::from))
    }

    /// The key, if the client supplied one or one has been generated.
    pub(crate) fn known(&self) -> Option<IdempotencyKey> {
        self.0.get().copied()
    }

    /// Chooses the error for the client. An unknown outcome of an earlier attempt takes precedence
    /// over the last error. A client that supplied its own key is told to retry with it.
    fn end(&self, unknown_outcome: Option<&RequestError>, error: RequestError) -> RequestError {
        match unknown_outcome {
            None => error,
            Some(unknown_outcome) if self.known().is_some_and(|key| !key.is_generated()) => {
                let what =
                    format!("{unknown_outcome}; send it again with the same Idempotency-Key");
                RequestError::TimedOut(what)
            }
            Some(unknown_outcome) => unknown_outcome.clone(),
        }
    }

    /// Returns the key, generating one if necessary.
    pub(crate) fn get_or_generate(&self, keys: &KeyGenerator) -> IdempotencyKey {
        *self
            .0
            .get_or_init(|| keys.generate(active_requests::is_traced()))
    }
}

impl Node {
    /// Calls `attempt` with the route to the leader. Retries on [`LeaderError::NotLeader`] until
    /// the deadline, or as `policy` allows. A request with an idempotency key is also retried after
    /// an unknown outcome, which the next leader resolves from its reply cache.
    ///
    /// # Errors
    ///
    /// The error of the attempt, or [`RequestError::LeaderNotFound`] if no leader was found in
    /// time.
    pub(crate) async fn route_to_leader<T, F>(
        &self,
        deadline: Instant,
        policy: NoLeaderPolicy,
        key: &RequestKey,
        attempt: impl Fn(Arc<Inner>, Route, Duration) -> F,
    ) -> Result<T, RequestError>
    where
        F: Future<Output = Result<T, LeaderError>>,
    {
        let (mut leaderless_since, mut was_accepted) = (None, false);
        // Set once an attempt may have committed.
        let mut unknown_outcome = None;
        // The vote for the silent leader that the request is waiting for.
        let mut awaited_vote = None;
        loop {
            let inner = self.inner();
            let inner = inner.map_err(|error| key.end(unknown_outcome.as_ref(), error))?;
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(key.end(unknown_outcome.as_ref(), RequestError::LeaderNotFound));
            }
            let route = inner.route();
            if awaited_vote.is_some_and(|vote| vote != LeaderView::now(&inner.cluster.raft).vote) {
                return Err(RequestError::LeaderNotFound);
            }
            let attempted = match route {
                Some(route) => {
                    was_accepted |= matches!(route, Route::Local);
                    attempt(Arc::clone(&inner), route, left).await
                }
                None => Err(LeaderError::NotLeader),
            };
            match attempted {
                Ok(done) => return Ok(done),
                Err(LeaderError::Rejected(error @ RequestError::Unknown(_)))
                    if key.known().is_some() =>
                {
                    unknown_outcome = Some(error);
                }
                Err(LeaderError::Rejected(error @ RequestError::ReplyNotCached(_))) => {
                    return Err(error);
                }
                // No later attempt could learn the outcome either.
                Err(LeaderError::Rejected(error @ RequestError::NotPermitted(_))) => {
                    return Err(key.end(unknown_outcome.as_ref(), error));
                }
                // After an unknown outcome, a rejection does not prove that the write did not
                // commit.
                Err(LeaderError::Rejected(error)) if unknown_outcome.is_none() => {
                    return Err(error);
                }
                Err(_) => {}
            }
            // A leader whose disk hangs returns the requests that it has held when it resigns.
            let took = left.saturating_sub(deadline.saturating_duration_since(Instant::now()));
            was_accepted |= took > inner.cluster.options.election_timeout();
            let since = *leaderless_since.get_or_insert_with(Instant::now);
            awaited_vote = None;
            let is_over = match policy {
                _ if unknown_outcome.is_some() => false,
                NoLeaderPolicy::Wait => false,
                NoLeaderPolicy::WaitBriefly => since.elapsed() > ELECTION_WAIT,
                NoLeaderPolicy::Reject if was_accepted || inner.expects_leader() => false,
                NoLeaderPolicy::Reject => {
                    awaited_vote = inner.stalled_leader_vote();
                    awaited_vote.is_none()
                }
            };
            if is_over {
                return Err(RequestError::LeaderNotFound);
            }
            Box::pin(inner.wait_before_retry(left)).await;
        }
    }
}

impl Inner {
    /// The route to the leader, if one is known. A leader that has missed heartbeats is ignored: a
    /// write sent to a dead leader has an unknown outcome, whereas a short wait finds that leader
    /// again or its successor.
    pub(crate) fn route(&self) -> Option<Route> {
        let metrics = self.cluster.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leader = known_leader(&self.cluster, &metrics)?;
        if leader == metrics.id {
            return Some(Route::Local);
        }
        if !self.is_recent(self.cluster.contact.since_contact_with(leader)) {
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
    fn expects_leader(&self) -> bool {
        let handed_over = self.cluster.transfer_term.load(Ordering::Acquire);
        // This node transferred its own leadership, and the successor starts with the next term.
        let term = LeaderView::now(&self.cluster.raft).vote.0;
        let is_own = handed_over > 0 && term <= handed_over + 1;
        let since_transfer = self.cluster.contact.since_transfer();
        is_own
            || self.cluster.health.disk.has_resigned(term)
            || since_transfer.is_some_and(|since| since < self.cluster.contact_timeout())
            || self.is_recent(self.cluster.contact.since_contact())
    }

    /// The vote for the leader, unless it has been silent long enough for an election to begin.
    fn stalled_leader_vote(&self) -> Option<(u64, u64)> {
        let view = LeaderView::now(&self.cluster.raft);
        let silence = self.cluster.contact.since_contact_with(view.leader?)?;
        (silence < self.cluster.options.election_timeout() * 5 / 4).then_some(view.vote)
    }

    /// Whether a leader that has been silent for this long has not yet missed its heartbeats.
    fn is_recent(&self, since_contact: Option<Duration>) -> bool {
        since_contact.is_some_and(|since_contact| {
            since_contact <= self.cluster.options.heartbeat() * HEARTBEATS_MISSED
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
        let mut led = self.cluster.leader_view.subscribe();
        // While Raft waits for the disk, its view is older than the route; see `known_leader`.
        let term = self.cluster.contact.last_sender().map_or(0, |it| it.term);
        let succeeded =
            led.wait_for(|led| led.vote.0 >= term && led.leader.is_some_and(|now| now != leader));
        let lost = async {
            let lease = self.cluster.options.election_timeout();
            while let Some(since_contact) = self
                .cluster
                .contact
                .since_contact_with(leader)
                .filter(|it| *it < lease)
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
    async fn wait_before_retry(&self, left: Duration) {
        let mut led = self.cluster.leader_view.subscribe();
        // A timeout or a shutdown is handled by the next attempt.
        drop(tokio::time::timeout(ROUTE_INTERVAL.min(left), led.changed()).await);
    }
}

/// The maximum delay between two attempts.
const ROUTE_INTERVAL: Duration = Duration::from_millis(10);

/// Long enough for an election if a quorum is available.
const ELECTION_WAIT: Duration = Duration::from_secs(1);

/// A single heartbeat may be late on a busy machine.
const HEARTBEATS_MISSED: u32 = 2;
