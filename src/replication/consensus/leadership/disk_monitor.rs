//! Monitors this node's disk space.
//!
//! A follower rejects entries that it lacks the space to apply. A leader that is low on space,
//! even after purging its log, transfers leadership to a voter that is not.

use std::sync::Arc;
use std::time::Duration;

use crate::consensus::Consensus;
use crate::error::StepDownError;
use crate::leadership::successor::{Reason, choose};
use crate::leadership::transfer::LeadershipTransfer;
use crate::members::progress::MembersProgress;
use wallaby_raft_log::log::Log;
use wallaby_runtime::config::DatabaseConfig;
use wallaby_runtime::environment::Environment;
use wallaby_runtime::health::Health;
use wallaby_runtime::tasks::timers::Timer;
use wallaby_store::disk::space::{BlockedOperation, DiskSpace, reserve};
use wallaby_store::open::Store;
use wallaby_store::writer_thread::watches::Watches;

/// Keeps leadership away from a full disk.
pub(crate) struct DiskMonitor {
    consensus: Arc<Consensus>,
    progress: Arc<MembersProgress>,
    leadership_transfer: Arc<LeadershipTransfer>,
    options: Arc<DatabaseConfig>,
    health: Arc<Health>,
    log: Log,
    watches: Watches,
    disk_space: Arc<DiskSpace>,
}

impl DiskMonitor {
    pub(crate) fn new(
        env: &Environment,
        store: &Store,
        consensus: &Arc<Consensus>,
        progress: &Arc<MembersProgress>,
        leadership_transfer: &Arc<LeadershipTransfer>,
    ) -> Arc<Self> {
        Arc::new(Self {
            consensus: Arc::clone(consensus),
            progress: Arc::clone(progress),
            leadership_transfer: Arc::clone(leadership_transfer),
            options: Arc::clone(&env.options),
            health: Arc::clone(&env.health),
            watches: store.watches.clone(),
            log: store.log.clone(),
            disk_space: Arc::clone(&store.disk_space),
        })
    }

    /// Checks the free disk space periodically until the node fails.
    pub(crate) async fn run(self: Arc<Self>) {
        while self.health.failure().is_none() {
            if self.consensus.raft().is_leader() {
                // Clear any shortage that this node reported for entries that it rejected as a
                // follower. Now that it leads, those entries will never be sent again.
                self.disk_space.set_blocked(BlockedOperation::Append, None);
            }
            if self.disk_space.poll_with(&self.log).await {
                self.disk_space.purge_for(0).await;
                if self.consensus.raft().is_leader() && self.disk_space.poll_with(&self.log).await {
                    self.step_down_for_disk_space().await;
                }
            }
            let is_ample = self.disk_space.limits().free_bytes > AMPLE_BYTES;
            if is_ample {
                self.health.timers.wait(Timer::DiskSpace).await;
            } else {
                self.health.timers.wait_active().await;
                Timer::DiskSpace.wait().await;
            }
        }
    }

    /// Transfers leadership to a voter with enough disk space, if there is one.
    async fn step_down_for_disk_space(&self) {
        // The file of a running load fills this disk, and would fill the successor's as well.
        if self.watches.load_progress().is_some() {
            return;
        }
        let reserve_bytes = reserve(&self.options);
        let reason = Reason::FullDisk { reserve_bytes };
        let Some(successor) = choose(reason, self.progress.candidates()) else {
            return;
        };
        // The successor's report may be seconds old. A purge request makes it measure again.
        let members = self.consensus.known_members();
        if let Some(member) = members.iter().find(|member| member.raft_id == successor) {
            self.progress.purge_member(member, 1).await;
        }
        if !self.progress.candidate(successor).is_eligible(reason) {
            return;
        }
        let name = self.consensus.name_of(successor);
        tracing::warn!(
            to = name,
            "transferring leadership because this node's disk is almost full"
        );
        match self
            .leadership_transfer
            .step_down(Some(name), true, TRANSFER_TIMEOUT)
            .await
        {
            Ok(()) | Err(StepDownError::NotLeader) => {}
            Err(error) => {
                tracing::warn!(%error, "failed to transfer leadership");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// With more free space than this, the disk may be polled at a slower rate. A node writes less than
/// this between two such polls.
const AMPLE_BYTES: u64 = 2 << 30;
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(2);
