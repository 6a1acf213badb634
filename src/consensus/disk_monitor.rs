//! Monitors this node's disk space.
//!
//! A follower rejects entries that it lacks the space to apply. A leader that is low on space,
//! even after purging its log, transfers leadership to a voter that is not.

use std::sync::Arc;
use std::time::Duration;

use crate::Cluster;
use crate::error::StepDownError;
use crate::leadership_transfer::step_down;
use runtime::timers::Timer;
use store::disk_space::reserve;
use store::members::membership;

/// Checks the free disk space periodically until the node fails.
pub async fn run(cluster: Arc<Cluster>) {
    while cluster.health.failure().is_none() {
        if cluster.poll_disk_space().await {
            cluster.disk_space.purge_for(0).await;
            if cluster.raft.is_leader() && cluster.poll_disk_space().await {
                step_down_for_disk_space(&cluster).await;
            }
        }
        let is_ample = cluster.disk_space.limits().free_bytes > AMPLE_BYTES;
        if cluster.options.is_named && is_ample {
            Timer::NamedDiskSpace.wait().await
        } else {
            Timer::DiskSpace.wait().await
        }
    }
}

/// Transfers leadership to a responsive voter with enough disk space, if there is one. Without
/// that condition, nodes that are all low on space would pass leadership around forever.
async fn step_down_for_disk_space(cluster: &Arc<Cluster>) {
    let me = cluster.membership.raft_id();
    let config = membership(&cluster.raft);
    // Disks of the same size fill up together, so the successor must be well above its reserve.
    let wanted_bytes = reserve(&cluster.options) / 4 * 5;
    let is_suitable = |id: u64| {
        let has_margin = cluster
            .progress
            .offered(id)
            .is_some_and(|offered| offered.free_bytes >= wanted_bytes);
        cluster.is_responsive(id) && cluster.progress.has_disk_space(id) && has_margin
    };
    let successor = config
        .voter_ids()
        .find(|voter| *voter != me && is_suitable(*voter));
    let Some(successor) = successor else { return };
    // The successor's report may be seconds old. A purge request makes it measure again.
    let members = cluster.known_members();
    if let Some(member) = members.iter().find(|member| member.raft_id == successor) {
        cluster.purge_member(member, 1).await;
    }
    if !is_suitable(successor) {
        return;
    }
    let name = cluster.name_of(successor);
    tracing::warn!(
        to = name,
        "transferring leadership because this node's disk is almost full"
    );
    match step_down(cluster, Some(name), true, TRANSFER_TIMEOUT).await {
        Ok(()) | Err(StepDownError::NotLeader) => {}
        Err(error) => {
            tracing::warn!(%error, "failed to transfer leadership");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// More than a node writes between two of the slower polls.
const AMPLE_BYTES: u64 = 2 << 30;
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(2);
