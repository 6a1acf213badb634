//! Queries on the cluster membership recorded in the Raft log.

use std::collections::BTreeSet;

use openraft::async_runtime::WatchReceiver as _;

use super::Raft;
use raft::{Member, Membership, Role};

/// The leader's Raft address, if it is known.
pub(crate) fn leader_addr(raft: &Raft) -> Option<String> {
    let leader = raft.metrics().borrow_watched().current_leader?;
    membership(raft)
        .get_node(&leader)
        .map(|node| node.raft_addr.clone())
}

/// The effective membership.
pub(crate) fn membership(raft: &Raft) -> Membership {
    let config = raft.metrics().borrow_watched().membership_config.clone();
    config.membership().clone()
}

/// The voters, or an empty set while a joint configuration is in effect.
pub(crate) fn stable_voters(config: &Membership) -> BTreeSet<u64> {
    match &config.get_joint_config()[..] {
        [voters] => voters.clone(),
        _ => BTreeSet::new(),
    }
}

/// Returns the member `id` unless it is unknown or being removed.
pub(crate) fn active_member(config: &Membership, id: u64) -> Option<&Member> {
    let known = config.get_node(&id);
    known.filter(|known| known.role != Role::Leaving)
}

/// Whether member `id` has finished joining: a voter is in the final configuration, and a read
/// replica has replaced any earlier member with the same name.
pub(crate) fn is_fully_joined(config: &Membership, id: u64) -> bool {
    let Some(member) = active_member(config, id) else {
        return false;
    };
    let has_same_name = |(other, node): (&u64, &Member)| *other != id && node.name == member.name;
    match member.role {
        Role::Leaving => false,
        Role::Replica => !config.nodes().any(has_same_name),
        Role::Voter => stable_voters(config).contains(&id),
    }
}
