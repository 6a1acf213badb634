//! The leader's side of promoting a non-voter to a voter.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use openraft::ChangeMembers;

use crate::Cluster;
use crate::add_member::{change, wait_until_caught_up};
use crate::error::MemberChangeError;
use raft_log::{Member, Role};
use store::members::membership;

/// Promotes the named member to a voter once it has caught up. The change continues if the
/// request is cancelled.
pub async fn promote(cluster: &Arc<Cluster>, name: String) -> Result<(), MemberChangeError> {
    if cluster.leading().is_none() {
        return Err(MemberChangeError::NotLeader);
    }
    let owned = Arc::clone(cluster);
    let promotion = async move { make_voter(&owned, &name).await };
    match cluster.tasks.run("promote a member", promotion).await? {
        Err(_) if !cluster.raft.is_leader() => Err(MemberChangeError::NotLeader),
        result => result,
    }
}

async fn make_voter(cluster: &Cluster, name: &str) -> Result<(), MemberChangeError> {
    let _guard = cluster.member_changes.change_lock.lock().await;
    let config = membership(&cluster.raft);
    let found = config
        .nodes()
        .find(|(_, node)| node.name == name && node.role != Role::Leaving);
    let (&id, member) = found.ok_or_else(|| MemberChangeError::NotMember(name.to_owned()))?;
    if config.voter_ids().any(|voter| voter == id) {
        return Ok(());
    }
    // A voter counts toward the quorum, so a lagging voter could delay commits.
    if !wait_until_caught_up(&cluster.raft, id).await {
        return Err(MemberChangeError::NotCaughtUp(name.to_owned()));
    }
    let voter = Member {
        role: Role::Voter,
        ..member.clone()
    };
    let changes = vec![
        ChangeMembers::SetNodes(BTreeMap::from([(id, voter)])),
        ChangeMembers::AddVoterIds(BTreeSet::from([id])),
    ];
    change(&cluster.raft, ChangeMembers::Batch(changes), false).await?;
    tracing::info!(name, "non-voter promoted to voter");
    Ok(())
}
