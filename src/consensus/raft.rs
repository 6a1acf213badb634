//! The type of openraft's handle, and queries on its membership.

use std::sync::Arc;

use openraft::async_runtime::WatchReceiver as _;

use raft_log::{Membership, TypeConfig};
use store::apply::StateMachine;
use store::members::KnownMembership;

/// The openraft handle, with Wallaby's type configuration and state machine.
pub type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// The leader's Raft address, if it is known.
pub fn leader_addr(raft: &Raft) -> Option<String> {
    let leader = raft.metrics().borrow_watched().current_leader?;
    membership(raft)
        .get_node(&leader)
        .map(|node| node.raft_addr.clone())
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
