//! Gives up leadership while this node's disk hangs.
//!
//! A leadership transfer cannot be used. It waits for the in-flight proposal, which waits for the
//! disk, and it needs Raft's core, which blocks whenever it saves a vote. Instead the leader
//! *resigns*: it sends no more heartbeats or entries in its term. To the other nodes that is a
//! network partition, so their leases expire and they hold an ordinary election. Nothing is written
//! or acknowledged for it, and no lease is shortened, so it cannot affect safety.
//!
//! The leader resigns only if the voters with a working disk are a majority without it, because it
//! cannot store a vote. If they elect no successor, it resumes, so that it can still serve reads.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver as _;
use serde::{Deserialize, Serialize};

use crate::consensus::Consensus;
use crate::error::StepDownError;
use crate::members::progress::MembersProgress;
use crate::raft::membership;
use wallaby_runtime::environment::Environment;
use wallaby_runtime::health::Health;
use wallaby_runtime::peers::call::call;
use wallaby_runtime::request;
use wallaby_store::apply::members::is_quorum;

/// Asks for a member's latest sync.
#[derive(Debug, Deserialize, Serialize)]
pub struct SyncTimeRequest;
request!(SyncTime, Control, SyncTimeRequest => LatestSync);

/// The last sync that has ended on a node.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct LatestSync {
    took: Duration,
    since_start: Duration,
}

impl LatestSync {
    /// Returns that of this node.
    pub fn of(health: &Health) -> Self {
        let latency = health.disk.calls.sync_latency();
        Self {
            took: latency.latest(),
            since_start: latency.latest() + latency.age(),
        }
    }

    /// Whether this sync took less than half as long as `other`, and began no earlier. An earlier
    /// sync is no evidence, because both disks may have slowed down since.
    fn is_clearly_faster_than(self, other: Self) -> bool {
        self.since_start <= other.since_start && self.took < other.took / 2
    }
}

/// Gives up the leadership of one replica without using its disk.
pub(crate) struct Resignation {
    consensus: Arc<Consensus>,
    progress: Arc<MembersProgress>,
    health: Arc<Health>,
}

impl Resignation {
    pub(crate) fn new(
        env: &Environment,
        consensus: &Arc<Consensus>,
        progress: &Arc<MembersProgress>,
    ) -> Arc<Self> {
        Arc::new(Self {
            consensus: Arc::clone(consensus),
            progress: Arc::clone(progress),
            health: Arc::clone(&env.health),
        })
    }

    /// Resigns whenever this node leads and its disk is hung, or slow disk calls have together kept
    /// the writer thread waiting for too long (the writer is *late*). Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            self.health.disk.wait_stuck().await;
            let pause = match self.resign().await {
                Err(StepDownError::ElectionTimeout) => self.election_wait(),
                _ => RETRY_INTERVAL,
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Resigns because the disk is stalled, and returns the Raft ID of the next leader. Must not be
    /// cancelled.
    ///
    /// # Errors
    ///
    /// `NotLeader` if this node does not lead or its disk has recovered, `NoHealthySuccessor`, or
    /// `ElectionTimeout`. The node then remains what it was.
    pub(crate) async fn resign(&self) -> Result<u64, StepDownError> {
        let disk = &self.health.disk;
        let term = {
            let metrics = self.consensus.raft().metrics();
            let metrics = metrics.borrow_watched();
            let term = metrics.vote.leader_id.term;
            metrics.state.is_leader().then_some(term)
        };
        let term = term.ok_or(StepDownError::NotLeader)?;
        if !disk.has_resigned(term) {
            self.progress.poll_all_progress(POLL_TIMEOUT).await;
            let has_healthy_majority = self.has_healthy_majority().await;
            if !disk.is_stalled() {
                return Err(StepDownError::NotLeader);
            }
            if !has_healthy_majority {
                return Err(StepDownError::NoHealthySuccessor);
            }
            tracing::warn!(term, "giving up leadership because the disk hangs");
        }
        let deadline = Instant::now() + self.election_wait();
        while Instant::now() < deadline {
            // Each call wakes only the requests that are already waiting for the writer. Repeat it
            // for those that have begun to wait since the previous call.
            disk.resign(term);
            if let Some(leader) = self.consensus.next_leader(term) {
                return Ok(leader);
            }
            tokio::time::sleep(ELECTION_POLL_INTERVAL).await;
        }
        tracing::warn!(term, "no other node has taken over; resuming leadership");
        disk.resume();
        Err(StepDownError::ElectionTimeout)
    }

    /// Whether the other voters that have just reported a working disk are a majority of each set.
    ///
    /// A voter that this node cannot reach counts if a healthy peer reaches it. The two can hold an
    /// election, but not while this node's heartbeats renew the lease of that peer.
    async fn has_healthy_majority(&self) -> bool {
        let progress = &self.progress;
        let direct = progress.healthy_peers();
        let reports = direct.iter().filter_map(|id| progress.health(*id).report);
        let indirect = reports
            .flat_map(|report| report.healthy_peers)
            .filter(|id| progress.health(*id).is_unreachable);
        let healthy: BTreeSet<u64> = indirect.chain(direct.iter().copied()).collect();
        // If the disk is slow rather than hung, a successor with an equally slow disk would not
        // help. A peer that reports a slow disk then counts only if its syncs are clearly faster.
        let is_hung = self.health.disk.hung().is_some();
        let (mut faster, slow): (BTreeSet<_>, BTreeSet<_>) = healthy
            .iter()
            .partition(|id| is_hung || !progress.is_disk_slow(**id));
        let config = membership(self.consensus.raft());
        if is_quorum(&config, &healthy) && !is_quorum(&config, &faster) {
            faster.extend(self.clearly_faster(&slow).await);
        }
        is_quorum(&config, &faster)
    }

    /// Returns those `peers` whose disk is now clearly faster than this node's. Each is asked for
    /// its latest sync, because the blocked writer sends no entries whose acknowledgements could be
    /// timed.
    async fn clearly_faster(&self, peers: &BTreeSet<u64>) -> Vec<u64> {
        let own = LatestSync::of(&self.health);
        let mut members = self.consensus.known_members();
        members.retain(|member| peers.contains(&member.raft_id));
        let calls = members.into_iter().map(|member| async move {
            let peer = self.consensus.peer(&member);
            let sync = call(&peer, &SyncTimeRequest, POLL_TIMEOUT).await.ok()?;
            sync.is_clearly_faster_than(own).then_some(member.raft_id)
        });
        join_all(calls).await.into_iter().flatten().collect()
    }

    /// Allows for the lease and several rounds of voting.
    fn election_wait(&self) -> Duration {
        ELECTION_WAIT_MIN.max(self.consensus.election_timeout() * 8)
    }
}

const ELECTION_WAIT_MIN: Duration = Duration::from_secs(5);
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(20);
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
