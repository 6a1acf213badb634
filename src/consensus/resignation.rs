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

use openraft::async_runtime::WatchReceiver as _;

use crate::consensus::Consensus;
use crate::error::StepDownError;
use crate::progress::MembersProgress;
use crate::raft::membership;
use runtime::environment::Environment;
use runtime::health::Health;
use store::members::is_quorum;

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

    /// Resigns whenever this node leads with a hung disk or a late writer. Never returns.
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
            if !disk.is_stalled() {
                return Err(StepDownError::NotLeader);
            }
            if !self.has_healthy_majority() {
                return Err(StepDownError::NoHealthySuccessor);
            }
            tracing::warn!(term, "giving up leadership because the disk hangs");
        }
        let deadline = Instant::now() + self.election_wait();
        while Instant::now() < deadline {
            // Repeated, because a request may have been queued just after the last time.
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
    fn has_healthy_majority(&self) -> bool {
        let progress = &self.progress;
        let direct = progress.healthy_peers();
        let reports = direct.iter().filter_map(|id| progress.health(*id).report);
        let indirect = reports
            .flat_map(|report| report.healthy_peers)
            .filter(|id| progress.health(*id).is_unreachable);
        let mut healthy: BTreeSet<u64> = indirect.chain(direct.iter().copied()).collect();
        if self.health.disk.hung().is_none() {
            // The writer is only late, as that of an equally slow successor would be.
            healthy
                .retain(|id| !progress.is_disk_slow(*id) || self.progress.is_clearly_faster(*id));
        }
        is_quorum(&membership(self.consensus.raft()), &healthy)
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
