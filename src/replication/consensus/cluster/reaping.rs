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

use crate::consensus::Consensus;
use crate::members::progress::MembersProgress;
use crate::raft::Raft;
use wallaby_raft_log::Role;
use wallaby_runtime::config::DatabaseConfig;
use wallaby_runtime::health::checks::Check;
use wallaby_runtime::requests::LeaderError;
use wallaby_runtime::status::counters::{Counters, NodeCounter};

/// Reaps unresponsive members whenever this node is the leader. Returns at once if reaping is
/// disabled. `remove` gets a Raft ID, and returns whether it has removed that member.
pub async fn reap<F: Future<Output = Result<bool, LeaderError>>>(
    consensus: Arc<Consensus>,
    progress: Arc<MembersProgress>,
    remove: impl Fn(u64) -> F,
    options: Arc<DatabaseConfig>,
    counters: Arc<Counters<NodeCounter>>,
) {
    let limits = [options.reap_voters, options.reap_replicas];
    let shortest = limits.into_iter().filter(|limit| !limit.is_zero()).min();
    let Some(shortest) = shortest else { return };
    let interval = (shortest / 4).clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX);
    let mut leader_state: Option<(u64, FirstSeen)> = None;
    loop {
        tokio::time::sleep(interval).await;
        let Some(term) = consensus.leading().map(|leader| leader.term) else {
            leader_state = None;
            continue;
        };
        let mut known = match leader_state.take() {
            Some((before, known)) if before == term => known,
            _ => FirstSeen::new(),
        };
        let mut expired = expired_members(consensus.raft(), &options, &mut known);
        // A member that refuses to follow may have the only copy of acknowledged commits.
        expired.retain(|id| !progress.has_reported(*id, Check::Divergence));
        leader_state = Some((term, known));
        for id in expired {
            let name = consensus.name_of(id);
            if !report(remove(id).await, &counters, &name) {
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
fn expired_members(raft: &Raft, options: &DatabaseConfig, known: &mut FirstSeen) -> Vec<u64> {
    let metrics = raft.metrics();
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
            Role::Replica => options.reap_replicas,
            // Includes voters that are still joining and may never finish.
            Role::Voter => options.reap_voters,
            Role::Leaving => Duration::ZERO,
        };
        **id != metrics.id && is_expired(id, limit)
    });
    expired.map(|(id, _)| *id).collect()
}

/// Counts and logs a removal. Returns `false` if it has failed.
fn report(
    removed: Result<bool, LeaderError>,
    counters: &Counters<NodeCounter>,
    name: &str,
) -> bool {
    match removed {
        Ok(false) => true,
        Ok(true) => {
            counters.count(NodeCounter::Reaped);
            tracing::warn!(name, "reaped unresponsive member");
            true
        }
        Err(error) => {
            counters.count(NodeCounter::ReapsFailed);
            tracing::warn!(name, %error, "failed to reap unresponsive member");
            false
        }
    }
}

const RETRY_DELAY: Duration = Duration::from_secs(10);
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(100);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(10);
