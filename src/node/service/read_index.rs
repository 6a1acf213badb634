//! ReadIndex: finds the log index that a node must apply before it serves a linearizable read.
//!
//! A follower sends a request to the leader. The leader confirms its leadership with a quorum and
//! replies with an index that covers every write acknowledged so far. Concurrent reads on the
//! follower share one request, and concurrent requests on the leader share one confirmation round,
//! so a read costs the leader very little. A request carries the caller's credentials, because the
//! leader also authorizes it; only reads with equal credentials share a request.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::node::{Inner, Node};
use super::routing::{NoLeaderPolicy, RequestKey, Route};
use crate::api::LeaderError;
use crate::api::RequestError;
use crate::api::auth::Credentials;
use crate::api::counters::NodeCounter;
use crate::cluster::monitor::LeaderView;
use crate::cluster::rounds::{RoundRunner, Rounds};
use crate::peers::forward::{ForwardedRequest, Operation, OperationResult, ReadPurpose};
use mutants::{self, Bug};
use raft::position_of;
use wal::Position;

/// Identifies the reads that can share one ReadIndex request.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub(crate) struct ReadIndexKey {
    pub(crate) purpose: ReadPurpose,
    pub(crate) caller: Option<Credentials>,
}

/// Batches this node's ReadIndex requests to the leader.
pub(crate) type ReadIndexBatcher = Rounds<ReadIndexKey, Result<Position, LeaderError>>;
pub(super) type ReadIndexRunner = RoundRunner<ReadIndexKey, Result<Position, LeaderError>>;

/// Sends the requests that a [`ReadIndexBatcher`] has collected.
pub(super) async fn send_requests(inner: Arc<Inner>, runner: ReadIndexRunner) {
    runner.run(|key| inner.request_read_index(key)).await;
}

impl Node {
    /// Waits until this node has applied every write that was acknowledged before the call.
    ///
    /// # Errors
    ///
    /// [`RequestError::LeaderNotFound`] if no leader confirms a read index within
    /// `confirm_timeout`, [`RequestError::TimedOut`] if the index is not applied by the deadline,
    /// and [`RequestError::NotPermitted`] if the leader rejects the caller.
    pub(crate) async fn catch_up_with_leader(
        &self,
        index_key: &ReadIndexKey,
        confirm_timeout: Duration,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        loop {
            let confirmed_by = deadline.min(Instant::now() + confirm_timeout);
            let confirmed = self.read_index(index_key, confirmed_by).await?;
            if self.inner()?.reach(confirmed, deadline).await? {
                return Ok(());
            }
        }
    }

    /// Returns a log position that covers every write acknowledged before the call.
    pub(super) async fn read_index(
        &self,
        index_key: &ReadIndexKey,
        deadline: Instant,
    ) -> Result<Position, RequestError> {
        let policy = match index_key.purpose {
            ReadPurpose::Readiness => NoLeaderPolicy::Wait,
            _ => NoLeaderPolicy::WaitBriefly,
        };
        let key = &RequestKey::new(None);
        self.route_to_leader(deadline, policy, key, |inner, route, left| async move {
            match route {
                Route::Local => inner.confirmed().await,
                Route::Remote { .. } if mutants::is(Bug::LocalReadIndex) => inner
                    .cluster
                    .applied_state
                    .positions()
                    .applied
                    .ok_or(LeaderError::NotLeader),
                Route::Remote { .. } => {
                    let result = inner
                        .read_index_batcher
                        .submit(index_key.clone(), left)
                        .await;
                    result.unwrap_or(Err(LeaderError::NotLeader))
                }
            }
        })
        .await
    }
}

impl Inner {
    /// On the leader, confirms leadership with a quorum and returns the read index.
    pub(crate) async fn confirmed(&self) -> Result<Position, LeaderError> {
        if mutants::is(Bug::ReadIndexUnconfirmed) {
            return self
                .cluster
                .applied_state
                .positions()
                .applied
                .ok_or(LeaderError::NotLeader);
        }
        let timeout = self.cluster.options.election_timeout() * 2;
        self.cluster
            .confirmations
            .confirm(timeout)
            .await
            .ok_or(LeaderError::NotLeader)
    }

    /// Sends one ReadIndex request to the current leader, without retrying.
    async fn request_read_index(
        self: &Arc<Self>,
        index_key: ReadIndexKey,
    ) -> Result<Position, LeaderError> {
        let route = self.route().ok_or(LeaderError::NotLeader)?;
        self.cluster.counters.count(NodeCounter::ReadIndexRequests);
        let ReadIndexKey { purpose, caller } = index_key;
        let timeout = self.cluster.options.election_timeout() * 4;
        let forwarded = ForwardedRequest::new(Operation::ReadIndex(purpose), timeout, caller);
        match self.dispatch(route, forwarded).await? {
            OperationResult::Index(index) => Ok(position_of(&index.into())),
            other => Err(LeaderError::Rejected(other.unexpected())),
        }
    }

    /// Waits until a confirmed position is applied and visible to readers on this node. Returns
    /// `false` if the leader changed in the meantime: the new leader may never have that entry, so
    /// the caller must get a new read index.
    pub(crate) async fn reach(
        &self,
        confirmed: Position,
        deadline: Instant,
    ) -> Result<bool, RequestError> {
        let leadership = (confirmed.term, confirmed.node);
        let mut led = self.cluster.leader_view.subscribe();
        let awaited = !mutants::is(Bug::ReadIndexNotAwaited);
        if awaited && self.cluster.applied_state.positions().index() < confirmed.index {
            tokio::select! {
                applied = self.applied(confirmed.index, deadline) => applied?,
                _ = led.wait_for(|led| led.vote > leadership) => return Ok(false),
            }
        }
        Ok(LeaderView::now(&self.cluster.raft).vote <= leadership)
    }
}
