//! Monitors this node's disk space.
//!
//! A follower rejects entries that it lacks the space to apply. A leader that is low on space,
//! even after purging its log, transfers leadership to a voter that is not.

use std::sync::Arc;
use std::time::Duration;

use super::Cluster;
use super::error::StepDownError;
use crate::api::blocking::blocking;
use crate::api::timers::Timer;
use crate::store::disk_space::reserve;
use crate::store::members::membership;
use crate::store::reservation::Offer;
use raft::Entry;

/// Checks the free disk space periodically until the node fails.
pub(crate) async fn run(cluster: Arc<Cluster>) {
    while cluster.health.failure().is_none() {
        if cluster.poll_disk_space().await {
            cluster.disk_space.purge_for(0).await;
            if cluster.raft.is_leader() && cluster.poll_disk_space().await {
                cluster.step_down_for_disk_space().await;
            }
        }
        Timer::DiskSpace.wait().await;
    }
}

impl Cluster {
    /// Measures the disks and returns whether one of them is almost full.
    pub(crate) async fn poll_disk_space(&self) -> bool {
        let (disk_space, log) = (Arc::clone(&self.disk_space), self.log.clone());
        blocking(move || disk_space.poll(log.bytes())).await
    }

    /// Returns the size of the database in bytes.
    pub(crate) fn database_bytes(&self) -> u64 {
        let db_stats = *self.watches.db_stats.borrow();
        u64::from(db_stats.page_count) * u64::from(db_stats.page_size)
    }

    /// Returns the disk space that this node has available for further transactions.
    pub(crate) fn offered(&self) -> Offer {
        let limits = self.disk_space.limits();
        Offer {
            space: self.disk_space.advertised(self.database_bytes()),
            database_bytes_max: limits.database_bytes_max,
            free_bytes: limits.free_bytes,
        }
    }

    /// Reserves the disk space to store and apply `entries`. Returns `false` if there is not
    /// enough.
    pub(crate) async fn reserve_disk_space(&self, entries: &[Entry]) -> bool {
        if !entries.is_empty() {
            self.disk_space.refresh().await;
        }
        let applied = self.applied_state.positions().index();
        self.disk_space
            .try_reserve(entries, applied, self.database_bytes())
    }

    /// Transfers leadership to a responsive voter with enough disk space, if there is one. Without
    /// that condition, nodes that are all low on space would pass leadership around forever.
    async fn step_down_for_disk_space(self: &Arc<Self>) {
        let me = self.membership.raft_id();
        let config = membership(&self.raft);
        // Disks of the same size fill up together, so the successor must be well above its reserve.
        let wanted_bytes = reserve(&self.options) / 4 * 5;
        let is_suitable = |id: u64| {
            let has_margin = self
                .progress
                .offered(id)
                .is_some_and(|it| it.free_bytes >= wanted_bytes);
            self.is_responsive(id) && self.progress.has_disk_space(id) && has_margin
        };
        let successor = config
            .voter_ids()
            .find(|voter| *voter != me && is_suitable(*voter));
        let Some(successor) = successor else { return };
        // The successor's report may be seconds old. A purge request makes it measure again.
        let members = self.known_members();
        if let Some(member) = members.iter().find(|it| it.raft_id == successor) {
            self.purge_member(member, 1).await;
        }
        if !is_suitable(successor) {
            return;
        }
        let name = self.name_of(successor);
        tracing::warn!(
            to = name,
            "transferring leadership because this node's disk is almost full"
        );
        match self.step_down(Some(name), true, TRANSFER_TIMEOUT).await {
            Ok(()) | Err(StepDownError::NotLeader) => {}
            Err(error) => {
                tracing::warn!(%error, "failed to transfer leadership");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(2);
