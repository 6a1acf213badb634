//! The leader's side of promoting a non-voter to a voter.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;

use crate::error::MemberChangeError;
use crate::members::add_member::change;
use crate::members::admin::MemberAdmin;
use crate::raft::membership;
use wallaby_raft_log::{Member, Role};

impl MemberAdmin {
    /// Promotes the named member to a voter once it has caught up. The change continues if the
    /// request is cancelled or times out.
    pub async fn promote(
        self: &Arc<Self>,
        name: String,
        timeout: Duration,
    ) -> Result<(), MemberChangeError> {
        if self.consensus.leading().is_none() {
            return Err(MemberChangeError::NotLeader);
        }
        let owned = Arc::clone(self);
        let promotion = async move { owned.make_voter(&name).await };
        let promotion = self.tasks.run("promote a member", promotion);
        let promoted = tokio::time::timeout(timeout, promotion).await;
        match promoted.map_err(|_| MemberChangeError::ChangeTimeout)?? {
            Err(_) if !self.consensus.raft().is_leader() => Err(MemberChangeError::NotLeader),
            result => result,
        }
    }

    async fn make_voter(&self, name: &str) -> Result<(), MemberChangeError> {
        let _guard = self.member_changes.change_lock.lock().await;
        let config = membership(self.consensus.raft());
        let found = config
            .nodes()
            .find(|(_, node)| node.name == name && node.role != Role::Leaving);
        let (&id, member) = found.ok_or_else(|| MemberChangeError::NotMember(name.to_owned()))?;
        if config.voter_ids().any(|voter| voter == id) {
            return Ok(());
        }
        // A voter counts toward the quorum, so a lagging voter could delay commits.
        if !self.member_changes.wait_until_caught_up(id).await {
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
        change(self.consensus.raft(), ChangeMembers::Batch(changes), false).await?;
        tracing::info!(name, "non-voter promoted to voter");
        Ok(())
    }
}
