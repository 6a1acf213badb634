//! Automatic removal (reaping) of unresponsive members by the leader, if configured.
//!
//! A member's timeout starts at its last contact with this leader, or when this leader first saw it
//! in the membership, whichever is later. A new leader does not know about earlier contacts, and a
//! new member does not respond immediately. Reaping never costs the cluster its quorum, because a
//! removal requires replies from a majority of the remaining voters.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver as _;

use crate::Cluster;
use crate::remove_member::remove_one;
use raft_log::Role;
use runtime::counters::NodeCounter;
use store::members::membership;

/// Reaps unresponsive members whenever this node is the leader. Returns at once if reaping is
/// disabled.
pub async fn reap(cluster: Arc<Cluster>) {
    let limits = [cluster.options.reap_voters, cluster.options.reap_replicas];
    let shortest = limits.into_iter().filter(|limit| !limit.is_zero()).min();
    let Some(shortest) = shortest else { return };
    let interval = (shortest / 4).clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX);
    let mut leader_state: Option<(u64, FirstSeen)> = None;
    loop {
        tokio::time::sleep(interval).await;
        let Some(term) = cluster.leading().map(|leader| leader.term) else {
            leader_state = None;
            continue;
        };
        let mut known = match leader_state.take() {
            Some((before, known)) if before == term => known,
            _ => FirstSeen::new(),
        };
        let expired = expired_members(&cluster, &mut known);
        leader_state = Some((term, known));
        for id in expired {
            if !reap_one(&cluster, id).await {
                // The cause is unlikely to clear immediately. Back off to avoid flooding the log.
                tokio::time::sleep(RETRY_DELAY).await;
                break;
            }
        }
    }
}

/// When this leader first saw each member.
type FirstSeen = BTreeMap<u64, Instant>;

/// Returns the members whose reap timeout has expired.
fn expired_members(cluster: &Cluster, known: &mut FirstSeen) -> Vec<u64> {
    let metrics = cluster.raft.metrics();
    let metrics = metrics.borrow_watched();
    let Some(last_ack) = &metrics.heartbeat else {
        return Vec::new();
    };
    let config = metrics.membership_config.membership();
    known.retain(|id, _| config.get_node(id).is_some());
    for (id, _) in config.nodes() {
        known.entry(*id).or_insert_with(Instant::now);
    }
    let is_expired = |id: &u64, limit: Duration| {
        let last_ack = last_ack.get(id).copied().flatten();
        let since_contact = last_ack.map_or(Duration::MAX, |last_ack| last_ack.elapsed());
        let known = known.get(id).map_or(Duration::ZERO, Instant::elapsed);
        !limit.is_zero() && since_contact.min(known) > limit
    };
    let expired = config.nodes().filter(|(id, member)| {
        let limit = match member.role {
            Role::Replica => cluster.options.reap_replicas,
            // Includes voters that are still joining and may never finish.
            Role::Voter => cluster.options.reap_voters,
            Role::Leaving => Duration::ZERO,
        };
        **id != metrics.id && is_expired(id, limit)
    });
    expired.map(|(id, _)| *id).collect()
}

/// Removes one member. Returns whether it is no longer a member.
async fn reap_one(cluster: &Arc<Cluster>, id: u64) -> bool {
    let name = cluster.name_of(id);
    let _guard = cluster.member_changes.change_lock.lock().await;
    if !membership(&cluster.raft)
        .nodes()
        .any(|(member, _)| *member == id)
    {
        return true;
    }
    match remove_one(cluster, id, false).await {
        Ok(()) => {
            cluster.counters.count(NodeCounter::Reaped);
            tracing::warn!(name, "reaped unresponsive member");
            true
        }
        Err(error) => {
            cluster.counters.count(NodeCounter::ReapsFailed);
            tracing::warn!(name, %error, "failed to reap unresponsive member");
            false
        }
    }
}

const RETRY_DELAY: Duration = Duration::from_secs(10);
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(100);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(10);
