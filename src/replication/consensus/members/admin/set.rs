//! The leader's side of membership changes in a group that its hosts manage.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver as _;

use crate::error::{MemberChangeError, StepDownError};
use crate::leadership::successor::{Reason, choose};
use crate::members::add_member::change;
use crate::members::admin::MemberAdmin;
use crate::members::match_index;
use crate::raft::membership;
use wallaby_raft_log::{Member, Role};

impl MemberAdmin {
    /// Adds the missing members, lets the new voters catch up, replaces the voters, and removes the
    /// other members. A leader that is to lose its vote leaves the last two steps to its successor.
    pub async fn set_members(
        &self,
        term: u64,
        wanted: BTreeMap<u64, Member>,
    ) -> Result<(), MemberChangeError> {
        let apply = async |step: ChangeMembers<u64, Member>| {
            let _guard = self.member_changes.change_lock.lock().await;
            // The caller computed `wanted` in `term`. In a later term, another leader may have
            // changed the membership since, so the step must not be applied.
            match self.consensus.leading() {
                Some(leader) if leader.term == term => {
                    Ok(change(self.consensus.raft(), step, true).await?)
                }
                _ => Err(MemberChangeError::NotLeader),
            }
        };
        let config = membership(self.consensus.raft());
        let old_voters: BTreeSet<u64> = config.voter_ids().collect();
        let voters = wanted
            .iter()
            .filter(|(_, member)| member.role == Role::Voter);
        let voters: BTreeSet<u64> = voters.map(|(id, _)| *id).collect();
        apply(ChangeMembers::AddNodes(wanted.clone())).await?;
        for id in voters.difference(&old_voters) {
            self.wait_for_learner(*id).await?;
        }
        // Any of the new voters may be the next leader, and may have caught up from a snapshot. Let
        // the readers of this log get the entries that such a voter lacks.
        self.leadership_transfer
            .wait_for_log_readers(READER_TIMEOUT)
            .await;
        let own = self.consensus.raft_id();
        let is_up = |id: &&u64| {
            **id == own || !old_voters.contains(id) || self.consensus.is_responsive(**id)
        };
        let reachable: Vec<&u64> = voters.iter().filter(is_up).collect();
        if reachable.len() * 2 <= voters.len() {
            let reachable = reachable.len();
            let voters = voters.len();
            return Err(MemberChangeError::WouldLoseQuorum { reachable, voters });
        }
        if !voters.contains(&own) {
            let describe = |id: &&u64| (**id, self.progress.candidate(**id));
            let successor = choose(Reason::StepDown, reachable.iter().map(describe));
            let successor = successor.ok_or(StepDownError::NoSuccessor)?;
            let successor = self.consensus.name_of(successor);
            let interim = voters.iter().copied().chain([own]).collect();
            apply(ChangeMembers::ReplaceAllVoters(interim)).await?;
            let old = config.nodes().map(|(id, _)| *id);
            // Remove the replaced members before the transfer. It selects the successor by name,
            // and a replaced member has the same name as its replacement.
            let replaced = old.filter(|id| *id != own && !wanted.contains_key(id));
            apply(ChangeMembers::RemoveNodes(replaced.collect())).await?;
            self.leadership_transfer
                .step_down(Some(successor), true, TRANSFER_TIMEOUT)
                .await?;
            return Err(MemberChangeError::NotLeader);
        }
        apply(ChangeMembers::ReplaceAllVoters(voters)).await?;
        let old = config.nodes().map(|(id, _)| *id);
        let removal =
            ChangeMembers::RemoveNodes(old.filter(|id| !wanted.contains_key(id)).collect());
        apply(ChangeMembers::Batch(vec![
            removal,
            ChangeMembers::SetNodes(wanted),
        ]))
        .await
    }

    /// Waits until a learner has caught up. Fails once it receives neither entries nor a snapshot.
    async fn wait_for_learner(&self, id: u64) -> Result<(), MemberChangeError> {
        let matched = || match_index::of(&self.consensus.raft().metrics().borrow_watched(), id);
        loop {
            let before = matched();
            if self.member_changes.wait_until_caught_up(id).await {
                return Ok(());
            }
            let is_receiving = matched() > before || self.transfers.needed().is_some();
            if !is_receiving || !self.consensus.is_responsive(id) {
                return Err(MemberChangeError::NotCaughtUp(self.consensus.name_of(id)));
            }
        }
    }

    /// Records new addresses, unless another change is in progress. The caller repeats the call.
    async fn record_addresses(self: Arc<Self>, moved: BTreeMap<u64, Member>) {
        let Ok(_guard) = self.member_changes.change_lock.try_lock() else {
            return;
        };
        let config = membership(self.consensus.raft());
        let nodes = moved.into_iter().filter_map(|(id, member)| {
            let role = config.get_node(&id)?.role;
            Some((id, Member { role, ..member }))
        });
        drop(
            change(
                self.consensus.raft(),
                ChangeMembers::SetNodes(nodes.collect()),
                true,
            )
            .await,
        );
    }

    /// Reaches each member at the addresses that `current` returns for its name. A leader also
    /// records them in the membership.
    pub fn follow_addresses(self: &Arc<Self>, current: impl Fn(&str) -> Option<Member>) {
        let metrics = self.consensus.raft().server_metrics();
        let config = metrics.borrow_watched().membership_config.clone();
        let moved = config.nodes().filter_map(|(id, known)| {
            let current = current(&known.name)?;
            (!known.has_same_name_and_addrs(&current)).then_some((*id, current))
        });
        let moved: BTreeMap<u64, Member> = moved.collect();
        let addrs = moved
            .iter()
            .map(|(id, member)| (*id, member.raft_addr.clone()));
        self.endpoint.redirect(addrs.collect());
        if !moved.is_empty() && self.consensus.leading().is_some() {
            self.tasks
                .spawn("record addresses", Arc::clone(self).record_addresses(moved));
        }
    }
}

const READER_TIMEOUT: Duration = Duration::from_secs(10);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);
