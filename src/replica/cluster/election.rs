//! Starts an election as soon as the leader's lease has expired.
//!
//! openraft derives three times from its election timeout: how long a vote request may take, the
//! lease, and a further wait after the lease. The first must cover a round trip between continents,
//! and then the sum of the other two would make every failover slow. This task replaces the further
//! wait with a short random delay. openraft's own timer remains for everything else: the first
//! election after a start, and an election that has failed.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::TransferLeaderRequest;

use super::Cluster;
use crate::store::Raft;
use crate::store::identity::random_u64;
use raft::Vote;

/// Runs until Raft stops.
pub(crate) async fn watch_lease(cluster: Arc<Cluster>) {
    let lease = cluster.options.election_timeout();
    loop {
        let silence = leader_silence(&cluster);
        // Requests are pre-votes, so they cannot disturb a leader that the others still follow.
        if silence.is_some_and(|silence| (lease..lease * 2).contains(&silence))
            && cluster.raft.trigger().elect(true).await.is_err()
        {
            return;
        }
        let left = silence.map_or(lease / 2, |silence| lease.saturating_sub(silence));
        // The minimum lets the other followers' leases expire too.
        let sixty_fourths = 2 + u32::try_from(random_u64().unwrap_or(0) % 8).unwrap_or(0);
        tokio::time::sleep(left + lease * sixty_fourths / 64).await;
    }
}

/// How long the leader that this node follows has been silent. `None` if this node follows no
/// leader, or must not start an election.
fn leader_silence(cluster: &Cluster) -> Option<Duration> {
    let metrics = cluster.raft.server_metrics();
    let vote = metrics.borrow_watched().vote;
    let is_serving =
        !cluster.is_closing.load(Ordering::Acquire) && cluster.health.removal_reason().is_none();
    let silence = cluster.contact.since_contact_with(vote.leader_id.node_id);
    silence.filter(|_| vote.committed && is_serving)
}

/// Whether this node leads a quorum, or has heard from a leader within its lease.
pub(crate) fn has_leader(cluster: &Cluster) -> bool {
    if cluster.raft.is_leader() {
        return cluster.leader().is_some();
    }
    let sender = cluster.contact.last_sender();
    let silence = sender.and_then(|it| cluster.contact.since_contact_with(it.node_id));
    silence.is_some_and(|silence| silence < cluster.options.election_timeout())
}

/// Ends the lease that a replica grants its last leader when it opens.
pub(crate) async fn end_lease(raft: Raft, vote: Vote) {
    // Only the announcement of a transfer ends a lease, and this one names no successor.
    let request = TransferLeaderRequest::new(vote, vote.leader_id.node_id, None);
    drop(raft.handle_transfer_leader(request).await);
}

/// Requests pre-votes until a vote is cast. A group that wakes has no leader to wait for, but its
/// other replicas are still opening.
pub(crate) async fn campaign(cluster: Arc<Cluster>, delay: Duration) {
    let vote = || cluster.raft.server_metrics().borrow_watched().vote;
    let (first, mut pause) = (vote(), CAMPAIGN_PAUSE_MIN);
    tokio::time::sleep(delay).await;
    while pause < cluster.options.election_timeout() && vote() == first && !has_leader(&cluster) {
        if cluster.raft.trigger().elect(true).await.is_err() {
            return;
        }
        tokio::time::sleep(pause).await;
        // The new vote shows in the metrics only once it is on disk.
        let cast = cluster
            .raft
            .with_raft_state(|state| *state.vote_ref())
            .await;
        if cast.ok() != Some(first) {
            return;
        }
        pause = pause * 3 / 2;
    }
}

const CAMPAIGN_PAUSE_MIN: Duration = Duration::from_millis(10);
