//! Who the members are, as the log says.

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

/// Those who vote and are not on their way in or out.
pub(crate) fn settled_voters(config: &Membership) -> BTreeSet<u64> {
    match &config.get_joint_config()[..] {
        [voters] => voters.clone(),
        _ => BTreeSet::new(),
    }
}

/// A member that is not being removed.
pub(crate) fn staying(config: &Membership, id: u64) -> Option<&Member> {
    let known = config.get_node(&id);
    known.filter(|known| known.role != Role::Leaving)
}

/// Whether nothing is left to do for a member.
pub(crate) fn is_settled(config: &Membership, id: u64) -> bool {
    let Some(member) = staying(config, id) else {
        return false;
    };
    let namesake = |(other, node): (&u64, &Member)| *other != id && node.name == member.name;
    match member.role {
        Role::Leaving => false,
        Role::Replica => !config.nodes().any(namesake),
        Role::Voter => settled_voters(config).contains(&id),
    }
}
