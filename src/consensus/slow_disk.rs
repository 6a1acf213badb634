//! Reports a slow disk, and moves leadership away from it.
//!
//! Every commit waits for the leader's own log, so a slow leader slows the cluster, whereas a slow
//! minority does not. The leader compares its syncs with the time in which each follower
//! acknowledges entries. That time includes the follower's sync, so leadership only ever moves to a
//! faster disk, and stays if all are slow.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::consensus::Consensus;
use crate::error::StepDownError;
use crate::leadership_transfer::LeadershipTransfer;
use crate::progress::MembersProgress;
use crate::raft::membership;
use pages::SyncLatency;
use raft_log::log::Log;
use runtime::checks::{Check, Problem};
use runtime::environment::Environment;
use runtime::health::Health;
use runtime::timers::Timer;
use store::applied_state::AppliedStateTracker;
use store::disk_space::DiskSpace;
use store::members::is_quorum;
use store::open::Store;

/// Logs and measures a slow disk for the whole host. Runs until the log closes or fails.
pub(crate) async fn report(health: Arc<Health>, log: Log, disk_space: Arc<DiskSpace>) {
    loop {
        let latency = health.disk.calls.sync_latency();
        health.reported.set(Check::DiskSlow, problem(latency));
        // Without writes, nothing else would raise, confirm or clear a suspicion. The pause keeps
        // the probe from delaying the next step of an election or a commit.
        let pause = if latency.is_suspect() {
            health.disk.sync_time() * 2
        } else {
            PROBE_INTERVAL
        };
        // A copy-on-write file system needs space even to overwrite, and a failure latches the log.
        let has_space = || disk_space.log_free_bytes() >= PROBE_FREE_BYTES_MIN;
        if latency.age() > pause && has_space() && log.probe_disk().await.is_err() {
            return;
        }
        Timer::Health.wait().await;
    }
}

/// The result of the health check.
pub fn problem(latency: SyncLatency) -> Option<Problem> {
    let limit_ms = SyncLatency::SLOW.as_millis();
    let latest_ms = latency.latest().as_millis();
    latency.is_slow().then(|| {
        Problem::warning(
            format!(
                "The disk is slow: most recent syncs took more than {limit_ms} ms, and the last \
                 one {latest_ms} ms. A commit that needs this node waits for one sync, and an \
                 election for several."
            ),
            "Check the disk, its other users and its limit of operations per second, or move the \
             node to a faster disk.",
        )
    })
}

/// Compares a leader's disk with those of its followers.
pub(crate) struct SlowLeader {
    consensus: Arc<Consensus>,
    progress: Arc<MembersProgress>,
    leadership_transfer: Arc<LeadershipTransfer>,
    health: Arc<Health>,
    applied_state: Arc<AppliedStateTracker>,
}

impl SlowLeader {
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
            health: Arc::clone(&env.health),
            applied_state: Arc::clone(&store.applied_state),
        })
    }

    /// Transfers leadership whenever successive commits show that a majority is clearly faster.
    pub(crate) async fn hand_over(self: Arc<Self>) {
        let mut applied = self.applied_state.watch();
        let mut slow_commits = 0;
        while applied.changed().await.is_ok() {
            let successor = self.faster_successor();
            slow_commits = successor.map_or(0, |_| slow_commits + 1);
            if let Some(successor) = successor.filter(|_| slow_commits >= SLOW_COMMITS_MIN) {
                let to = self.consensus.name_of(successor);
                tracing::warn!(
                    to,
                    "transferring leadership because this node's disk is slow"
                );
                match self
                    .leadership_transfer
                    .step_down(Some(to), true, TRANSFER_TIMEOUT)
                    .await
                {
                    Ok(()) | Err(StepDownError::NotLeader) => {}
                    Err(error) => tracing::warn!(%error, "failed to transfer leadership"),
                }
                slow_commits = 0;
            }
            // The commits of a slow disk are further apart, and those of a fast one need no look.
            tokio::time::sleep(SyncLatency::SLOW).await;
        }
    }

    /// The fastest voter, if this node leads with a slow disk and a quorum is clearly faster.
    fn faster_successor(&self) -> Option<u64> {
        if !self.health.disk.is_slow() || self.health.host.is_writing_back() {
            return None;
        }
        self.consensus.leading()?;
        let config = membership(self.consensus.raft());
        let is_faster =
            |id: &u64| self.consensus.is_responsive(*id) && self.progress.is_clearly_faster(*id);
        let faster: BTreeSet<u64> = config.voter_ids().filter(is_faster).collect();
        // A successor without disk space would hand leadership back.
        let suitable = faster
            .iter()
            .copied()
            .filter(|id| self.progress.has_disk_space(*id));
        let fastest = suitable.min_by_key(|id| self.consensus.append_time(*id));
        fastest.filter(|_| is_quorum(&config, &faster))
    }
}

const PROBE_INTERVAL: Duration = Duration::from_secs(4);
const PROBE_FREE_BYTES_MIN: u64 = 1 << 20;
const SLOW_COMMITS_MIN: u32 = 2;
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(15);
