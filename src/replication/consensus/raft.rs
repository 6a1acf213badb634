//! The type of openraft's handle, and queries on its membership.

pub(crate) mod config;

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::{Instant as _, LinearizerOption};

use wallaby_raft_log::{LogId, Membership, TypeConfig};
use wallaby_store::apply::StateMachine;
use wallaby_store::apply::members::KnownMembership;

/// The openraft handle, with Wallaby's type configuration and state machine.
pub type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// The leader's Raft address, if it is known.
pub fn leader_addr(raft: &Raft) -> Option<String> {
    let leader = raft.metrics().borrow_watched().current_leader?;
    membership(raft)
        .get_node(&leader)
        .map(|node| node.raft_addr.clone())
}

/// Renews openraft's leader lease with a round of heartbeats, unless at least half of the lease is
/// left. openraft rejects proposals without that lease, and does not see the host's shared
/// heartbeats, so the lease expires in an idle named group.
pub(crate) async fn renew_lease(raft: &Raft) {
    let lease = Duration::from_millis(raft.config().election_timeout_max);
    if needs_renewal(raft) {
        let renewal = raft.get_read_linearizer(LinearizerOption::new(Some(lease / 2), true));
        // Ignore a failure. Raft then rejects the caller's proposal, with an error that says why.
        drop(tokio::time::timeout(lease, renewal).await);
    }
}

pub(crate) fn needs_renewal(raft: &Raft) -> bool {
    let lease = Duration::from_millis(raft.config().election_timeout_max);
    let acknowledged = raft.metrics().borrow_watched().last_quorum_acked;
    acknowledged.is_none_or(|at| at.elapsed() > lease / 2)
}

/// The effective membership.
pub fn membership(raft: &Raft) -> Membership {
    let config = raft.metrics().borrow_watched().membership_config.clone();
    config.membership().clone()
}

/// The current membership and vote, for a `MembershipView`.
pub(crate) fn known_membership(raft: &Raft) -> KnownMembership {
    let metrics = raft.server_metrics();
    let metrics = metrics.borrow_watched();
    KnownMembership {
        config: Arc::clone(&metrics.membership_config),
        leader: metrics.current_leader,
        vote: Some(metrics.vote.leader_id),
    }
}

/// Returns whether the two log ids can belong to the same log.
pub(crate) fn agree(one: &LogId, other: &LogId) -> bool {
    let leaders = one.leader_id.cmp(&other.leader_id);
    match one.index.cmp(&other.index) {
        Ordering::Less => leaders != Ordering::Greater,
        Ordering::Equal => leaders == Ordering::Equal,
        Ordering::Greater => leaders != Ordering::Less,
    }
}
