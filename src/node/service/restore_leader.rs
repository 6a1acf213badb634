//! Makes `-auto-restore` on any voter of a new cluster binding for all nodes.
//!
//! Before the first leader creates the empty database, it asks the voters whether one of them has
//! the flag, and records the result in that log entry. From then on no node serves the empty
//! database, even after a failover or restart, and a leader without the flag transfers leadership
//! to a voter that has it. A load ends the wait. So does restarting those voters without the flag.
//! A node that joins an existing cluster with the flag has no effect on the others.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::node::Inner;
use crate::api::checks::Check;
use crate::api::timers::Timer;

/// Which voter is waiting to restore the database.
enum Restorer {
    ThisNode,
    Peer(String),
    /// None of the voters that responded, but some did not respond.
    Unknown,
    None,
}

/// Whether the database that this leader is about to create must wait for a restore.
pub(super) async fn is_restore_requested(inner: &Inner) -> bool {
    let deadline = Instant::now() + STARTUP_TIMEOUT;
    loop {
        match find_restorer(inner).await {
            Restorer::ThisNode | Restorer::Peer(_) => return true,
            Restorer::Unknown if Instant::now() < deadline => {
                tokio::time::sleep(STARTUP_INTERVAL).await;
            }
            Restorer::Unknown | Restorer::None => return false,
        }
    }
}

/// Keeps leadership on a node that can restore, until the restore is complete or cancelled.
pub(super) async fn monitor(inner: Arc<Inner>) {
    let cluster = &inner.cluster;
    while cluster.applied_state.positions().data.is_none() {
        Timer::Restore.wait().await;
    }
    while inner.cluster_awaits_restore() {
        let restorer = find_restorer(&inner).await;
        let leads = cluster.leading().is_some() && inner.cluster_awaits_restore();
        match restorer {
            Restorer::Peer(name) if leads => {
                // The next round retries a failed transfer.
                drop(cluster.step_down(Some(name), true, PEER_TIMEOUT).await);
            }
            // Without a leader, this node's list of voters may be incomplete.
            Restorer::None if cluster.leader().is_some() => {
                if cluster.raft.is_leader() && inner.cluster_awaits_restore() {
                    tracing::warn!("no voter has -auto-restore any more; the database stays empty");
                }
                break;
            }
            _ => {}
        }
        Timer::Restore.wait().await;
    }
    inner.leader_restore.is_over.store(true, Ordering::Release);
}

async fn find_restorer(inner: &Inner) -> Restorer {
    if inner.awaits_restore.load(Ordering::Acquire) {
        return Restorer::ThisNode;
    }
    let cluster = &inner.cluster;
    let members = cluster.known_members();
    cluster.poll_all_progress(PEER_TIMEOUT).await;
    let mut restorer = Restorer::None;
    for voter in members.into_iter().filter(|member| member.voter) {
        let health = cluster.progress.health(voter.raft_id);
        let problems = health.report.unwrap_or_default().problems;
        if health.is_unreachable {
            restorer = Restorer::Unknown;
        } else if problems
            .iter()
            .any(|(check, _)| check == Check::AutoRestore.name())
        {
            return Restorer::Peer(voter.name);
        }
    }
    restorer
}

const PEER_TIMEOUT: Duration = Duration::from_secs(2);
const STARTUP_INTERVAL: Duration = Duration::from_millis(20);
/// All voters have just taken part in the bootstrap. One that dies now must not block the cluster.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);
