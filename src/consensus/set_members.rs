//! The leader's side of membership changes in a group that its hosts manage.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;

use crate::Cluster;
use crate::add_member::{change, wait_until_caught_up};
use crate::error::MemberChangeError;
use crate::leadership_transfer::{step_down, wait_for_archive};
use raft_log::{Member, Role};
use store::members::membership;

/// Adds the missing members, lets the new voters catch up, replaces the voters, and removes the
/// other members. A leader that is to lose its vote leaves the last two steps to its successor.
pub async fn set_members(
    cluster: &Arc<Cluster>,
    term: u64,
    wanted: BTreeMap<u64, Member>,
) -> Result<(), MemberChangeError> {
    let apply = async |step: ChangeMembers<u64, Member>| {
        let _guard = cluster.member_changes.change_lock.lock().await;
        // The caller's plan may be older than what another leader has done.
        match cluster.leading() {
            Some(leader) if leader.term == term => Ok(change(&cluster.raft, step, true).await?),
            _ => Err(MemberChangeError::NotLeader),
        }
    };
    let config = membership(&cluster.raft);
    let old_voters: BTreeSet<u64> = config.voter_ids().collect();
    let voters = wanted
        .iter()
        .filter(|(_, member)| member.role == Role::Voter);
    let voters: BTreeSet<u64> = voters.map(|(id, _)| *id).collect();
    apply(ChangeMembers::AddNodes(wanted.clone())).await?;
    for id in voters.difference(&old_voters) {
        while !wait_until_caught_up(&cluster.raft, *id).await {
            if cluster.transfers.needed().is_none() || !cluster.is_responsive(*id) {
                return Err(MemberChangeError::NotCaughtUp(cluster.name_of(*id)));
            }
        }
    }
    // Any of the new voters may be the next leader.
    wait_for_archive(cluster, ARCHIVE_TIMEOUT).await;
    let own = cluster.membership.raft_id();
    let is_up = |id: &&u64| **id == own || !old_voters.contains(id) || cluster.is_responsive(**id);
    let reachable: Vec<&u64> = voters.iter().filter(is_up).collect();
    if reachable.len() * 2 <= voters.len() {
        let reachable = reachable.len();
        let voters = voters.len();
        return Err(MemberChangeError::WouldLoseQuorum { reachable, voters });
    }
    if !voters.contains(&own) {
        let successor = cluster.name_of(*reachable[0]);
        let interim = voters.iter().copied().chain([own]).collect();
        apply(ChangeMembers::ReplaceAllVoters(interim)).await?;
        let old = config.nodes().map(|(id, _)| *id);
        // A replaced member has the name of its replacement.
        let replaced = old.filter(|id| *id != own && !wanted.contains_key(id));
        apply(ChangeMembers::RemoveNodes(replaced.collect())).await?;
        step_down(cluster, Some(successor), true, TRANSFER_TIMEOUT).await?;
        return Err(MemberChangeError::NotLeader);
    }
    apply(ChangeMembers::ReplaceAllVoters(voters)).await?;
    let old = config.nodes().map(|(id, _)| *id);
    let removal = ChangeMembers::RemoveNodes(old.filter(|id| !wanted.contains_key(id)).collect());
    apply(ChangeMembers::Batch(vec![
        removal,
        ChangeMembers::SetNodes(wanted),
    ]))
    .await
}

/// Records new addresses, unless another change is in progress. The caller repeats the call.
pub async fn record_addresses(cluster: Arc<Cluster>, moved: BTreeMap<u64, Member>) {
    let Ok(_guard) = cluster.member_changes.change_lock.try_lock() else {
        return;
    };
    let config = membership(&cluster.raft);
    let nodes = moved.into_iter().filter_map(|(id, member)| {
        let role = config.get_node(&id)?.role;
        Some((id, Member { role, ..member }))
    });
    drop(
        change(
            &cluster.raft,
            ChangeMembers::SetNodes(nodes.collect()),
            true,
        )
        .await,
    );
}

const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(10);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);
