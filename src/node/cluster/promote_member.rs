//! The leader's side of giving a replica a vote.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use openraft::ChangeMembers;

use super::Cluster;
use super::add_member::{caught_up, change};
use super::remove_member::failed;
use crate::api::NotLed;
use crate::store::members::membership;
use raft::{Member, Role};

impl Cluster {
    /// Gives the member of this name a vote, once it has caught up. Goes on when the asker gives
    /// up.
    pub(crate) async fn promote(self: &Arc<Self>, name: String) -> Result<(), NotLed> {
        if self.leading().is_none() {
            return Err(None);
        }
        let cluster = Arc::clone(self);
        let promoted = tokio::spawn(async move { cluster.give_vote(&name).await });
        match promoted.await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) if !self.raft.is_leader() => Err(None),
            Ok(Err(why)) => failed(why),
            Err(error) => failed(error.to_string()),
        }
    }

    async fn give_vote(&self, name: &str) -> Result<(), String> {
        let _one = self.member_changes.changing.lock().await;
        let config = membership(&self.raft);
        let found = config
            .nodes()
            .find(|(_, node)| node.name == name && node.role != Role::Leaving);
        let (&id, member) = found.ok_or_else(|| format!("{name:?} is no member"))?;
        if config.voter_ids().any(|voter| voter == id) {
            return Ok(());
        }
        // With a vote it counts for the majority, which must not have to wait for it.
        if !caught_up(&self.raft, id).await {
            return Err(format!(
                "{name} does not answer, or has not caught up with the log; ask again when it has"
            ));
        }
        let voter = Member {
            role: Role::Voter,
            ..member.clone()
        };
        let changes = vec![
            ChangeMembers::SetNodes(BTreeMap::from([(id, voter)])),
            ChangeMembers::AddVoterIds(BTreeSet::from([id])),
        ];
        change(&self.raft, ChangeMembers::Batch(changes), false).await?;
        tracing::info!(name, "a replica has a vote now");
        Ok(())
    }
}
