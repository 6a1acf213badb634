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

use openraft::RaftMetrics;
use openraft::async_runtime::WatchReceiver as _;

use crate::Cluster;
use crate::error::StepDownError;
use crate::slow_disk::is_clearly_faster;
use raft_log::TypeConfig;
use store::members::{is_quorum, membership};

/// Resigns whenever this node leads with a hung disk or a late writer. Never returns.
pub async fn run(cluster: Arc<Cluster>) {
    loop {
        cluster.health.disk.wait_stuck().await;
        let pause = match resign(&cluster).await {
            Err(StepDownError::ElectionTimeout) => election_wait(&cluster),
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
pub async fn resign(cluster: &Arc<Cluster>) -> Result<u64, StepDownError> {
    let disk = &cluster.health.disk;
    let term = {
        let metrics = cluster.raft.metrics();
        let metrics = metrics.borrow_watched();
        let term = metrics.vote.leader_id.term;
        metrics.state.is_leader().then_some(term)
    };
    let term = term.ok_or(StepDownError::NotLeader)?;
    if !disk.has_resigned(term) {
        cluster.poll_all_progress(POLL_TIMEOUT).await;
        if !disk.is_stalled() {
            return Err(StepDownError::NotLeader);
        }
        if !has_healthy_majority(cluster) {
            return Err(StepDownError::NoHealthySuccessor);
        }
        tracing::warn!(term, "giving up leadership because the disk hangs");
    }
    let deadline = Instant::now() + election_wait(cluster);
    while Instant::now() < deadline {
        // Repeated, because a request may have been queued just after the last time.
        disk.resign(term);
        if let Some(leader) = next_leader(cluster, term) {
            return Ok(leader);
        }
        tokio::time::sleep(ELECTION_POLL_INTERVAL).await;
    }
    tracing::warn!(term, "no other node has taken over; resuming leadership");
    disk.resume();
    Err(StepDownError::ElectionTimeout)
}

/// The leader that has replaced this node's leadership in `term`, if there is one.
pub fn next_leader(cluster: &Cluster, term: u64) -> Option<u64> {
    let metrics = cluster.raft.metrics();
    let metrics = metrics.borrow_watched();
    let is_next = |leader: &u64| *leader != metrics.id || metrics.vote.leader_id.term > term;
    known_leader(cluster, &metrics).filter(is_next)
}

/// The node to which requests are sent. Raft cannot follow a new leader before it has saved the
/// vote, so meanwhile the node goes by the messages that arrive.
pub fn known_leader(cluster: &Cluster, metrics: &RaftMetrics<TypeConfig>) -> Option<u64> {
    let disk = &cluster.health.disk;
    let voted = metrics.vote.leader_id;
    let has_resigned = metrics.current_leader == Some(metrics.id) && disk.has_resigned(voted.term);
    if let Some(sender) = cluster.contact.last_sender()
        && (sender, true) > (voted, metrics.vote.committed)
        && (has_resigned || disk.is_stalled() || disk.is_slow())
    {
        return Some(sender.node_id);
    }
    metrics.current_leader.filter(|_| !has_resigned)
}

/// Whether this node is the leader and has not resigned.
pub fn is_acting_leader(cluster: &Cluster) -> bool {
    let metrics = cluster.raft.metrics();
    let metrics = metrics.borrow_watched();
    let term = metrics.vote.leader_id.term;
    metrics.state.is_leader() && !cluster.health.disk.has_resigned(term)
}

/// Whether the other voters that have just reported a working disk are a majority of each set.
///
/// A voter that this node cannot reach counts if a healthy peer reaches it. The two can hold an
/// election, but not while this node's heartbeats renew the lease of that peer.
fn has_healthy_majority(cluster: &Cluster) -> bool {
    let progress = &cluster.progress;
    let direct = progress.healthy_peers();
    let reports = direct.iter().filter_map(|id| progress.health(*id).report);
    let indirect = reports
        .flat_map(|report| report.healthy_peers)
        .filter(|id| progress.health(*id).is_unreachable);
    let mut healthy: BTreeSet<u64> = indirect.chain(direct.iter().copied()).collect();
    if cluster.health.disk.hung().is_none() {
        // The writer is only late, as that of an equally slow successor would be.
        healthy.retain(|id| !progress.is_disk_slow(*id) || is_clearly_faster(cluster, *id));
    }
    is_quorum(&membership(&cluster.raft), &healthy)
}

/// Allows for the lease and several rounds of voting.
fn election_wait(cluster: &Cluster) -> Duration {
    ELECTION_WAIT_MIN.max(cluster.options.election_timeout() * 8)
}

const ELECTION_WAIT_MIN: Duration = Duration::from_secs(5);
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(20);
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
