//! Queries on the cluster membership recorded in the Raft log.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;

use wallaby_raft_log::{LeaderId, Member, Membership, Role, StoredMembership};

/// A copy of Raft's membership and vote for the network layer and the state machine. Those are
/// created before the Raft instance, so they cannot query it. The copy is empty until Raft starts,
/// and then follows Raft's state with a short delay.
#[derive(Clone, Default)]
pub struct MembershipView(Arc<Mutex<KnownMembership>>);

/// The content of a [`MembershipView`].
#[derive(Clone, Default)]
pub struct KnownMembership {
    /// The effective membership.
    pub config: Arc<StoredMembership>,
    /// The Raft ID of the leader, if one is known.
    pub leader: Option<u64>,
    /// The term and the candidate of this node's vote, or `None` before Raft has started.
    pub vote: Option<LeaderId>,
}

impl MembershipView {
    /// Returns the current copy.
    pub fn get(&self) -> KnownMembership {
        self.0.lock().clone()
    }

    /// Replaces the copy.
    pub fn set(&self, known: KnownMembership) {
        *self.0.lock() = known;
    }
}

/// Whether `nodes` includes a majority of each voter set.
pub fn is_quorum(config: &Membership, nodes: &BTreeSet<u64>) -> bool {
    let mut sets = config.get_joint_config().iter();
    sets.all(|voters| 2 * voters.intersection(nodes).count() > voters.len())
}

/// The voters, or an empty set while a joint configuration is in effect.
fn stable_voters(config: &Membership) -> BTreeSet<u64> {
    match &config.get_joint_config()[..] {
        [voters] => voters.clone(),
        _ => BTreeSet::new(),
    }
}

/// Returns the member `id` unless it is unknown or being removed.
pub fn active_member(config: &Membership, id: u64) -> Option<&Member> {
    let known = config.get_node(&id);
    known.filter(|known| known.role != Role::Leaving)
}

/// Describes a change of the membership for operators, without its intermediate steps.
pub(crate) fn describe_changes(old: &Membership, new: &Membership) -> Vec<String> {
    let role = |config: &Membership, id: u64| match config.get_node(&id)?.role {
        _ if config.voter_ids().any(|voter| voter == id) => Some("voter"),
        Role::Replica => Some("read replica"),
        Role::Leaving | Role::Voter => None,
    };
    let changed = new.nodes().filter_map(|(id, Member { name, .. })| {
        let role = role(new, *id).filter(|new_role| Some(*new_role) != role(old, *id))?;
        Some(format!("node {name} became a {role}"))
    });
    let gone = old.nodes().filter(|(id, _)| new.get_node(id).is_none());
    let gone = gone.map(|(_, Member { name, .. })| {
        if new.nodes().any(|(_, member)| member.name == *name) {
            format!("node {name} was replaced by a new node of that name")
        } else {
            format!("node {name} was removed")
        }
    });
    changed.chain(gone).collect()
}

/// Whether member `id` has finished joining: a voter is in the final configuration, and a read
/// replica has replaced any earlier member with the same name.
pub fn is_fully_joined(config: &Membership, id: u64) -> bool {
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
