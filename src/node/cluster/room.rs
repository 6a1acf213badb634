//! Looks after the room on this node's disks: refuses entries for which there is none, and hands
//! the leadership to a node that has more when there is little left.

use std::sync::Arc;
use std::time::Duration;

use super::Cluster;
use crate::api::blocking::blocking;
use crate::store::disk_space::{LOOK_INTERVAL, reserve};
use crate::store::members::membership;
use crate::store::need::Left;
use raft::Entry;

/// Looks again and again, until the node fails.
pub(crate) async fn watch(cluster: Arc<Cluster>) {
    let reserve = reserve(&cluster.options);
    while cluster.health.failure().is_none() {
        let room = Arc::clone(&cluster.room);
        if blocking(move || room.look(reserve)).await && cluster.raft.is_leader() {
            cluster.leave_the_lead().await;
        }
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}

impl Cluster {
    /// Bytes of the database.
    pub(crate) fn database_bytes(&self) -> u64 {
        let extent = *self.watches.extent.borrow();
        u64::from(extent.page_count) * u64::from(extent.page_size)
    }

    /// What this node has for further transactions.
    pub(crate) fn offered(&self) -> Left {
        self.room.offered(self.database_bytes())
    }

    /// Whether this node has room for entries of the leader, and for applying them.
    pub(crate) fn takes(&self, entries: &[Entry]) -> bool {
        let applied = self.frontier.reached().index();
        self.room.takes(entries, applied, self.database_bytes())
    }

    /// Hands over to a node that has room, if one is there. Where all are short of it, they would
    /// only pass the leadership round.
    async fn leave_the_lead(self: &Arc<Self>) {
        let me = self.membership.raft_id();
        let config = membership(&self.raft);
        let heir = config
            .voter_ids()
            .find(|voter| *voter != me && self.answers(*voter) && self.progress.has_room(*voter));
        let Some(heir) = heir else { return };
        let name = self.name_of(heir);
        tracing::warn!(
            to = name,
            "handing the leadership over, for the disk of this node is almost full"
        );
        let left = self.step_down(Some(name), true, HAND_OVER_TIME_MAX).await;
        if let Err(Some(why)) = left {
            tracing::warn!(%why, "the leadership is not handed over");
            tokio::time::sleep(RETRY).await;
        }
    }
}

const HAND_OVER_TIME_MAX: Duration = Duration::from_secs(5);
const RETRY: Duration = Duration::from_secs(2);
