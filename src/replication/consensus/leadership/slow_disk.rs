//! Reports a slow disk, and moves leadership away from it.
//!
//! Every commit waits for the leader's own log, so a slow leader slows the cluster, whereas a slow
//! minority does not. The leader compares its syncs with the time in which each follower
//! acknowledges entries. That time includes the follower's sync, so leadership only ever moves to a
//! faster disk, and stays if all are slow.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::consensus::Consensus;
use crate::error::StepDownError;
use crate::leadership::successor::{Reason, choose};
use crate::leadership::transfer::LeadershipTransfer;
use crate::members::progress::MembersProgress;
use crate::raft::membership;
use wallaby_pages::SyncLatency;
use wallaby_raft_log::log::Log;
use wallaby_runtime::environment::Environment;
use wallaby_runtime::error::Error;
use wallaby_runtime::health::Health;
use wallaby_runtime::health::checks::{Check, Problem};
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_runtime::tasks::timers::Timer;
use wallaby_store::apply::applied_state::AppliedStateTracker;
use wallaby_store::apply::members::is_quorum;
use wallaby_store::disk::directory_probe::DirectoryProbe;
use wallaby_store::disk::space::DiskSpace;
use wallaby_store::open::Store;
use wallaby_store::writer_thread::watches::Watches;

/// Probes the host's disk so that its sync latency is known even without writes, and reports a slow
/// disk or an unusable data directory. Runs until the log closes or fails.
pub(crate) async fn report(
    health: Arc<Health>,
    log: Log,
    disk_space: Arc<DiskSpace>,
    dir: PathBuf,
) {
    let mut directory = DirectoryProbe::new(dir);
    let mut is_too_slow = false;
    let latency = || health.disk.calls.sync_latency();
    loop {
        let is_pending = health.reported.is_pending(Check::DiskSlow, false);
        let pause = if latency().is_slow() || latency().latest() >= SYNC_TIME_MAX {
            // The disk is already known to be slow. Probe less often, so that the probes do not
            // delay the syncs of an election or a commit.
            health.disk.sync_time() * 2
        } else if latency().is_suspect() || is_pending {
            Duration::ZERO
        } else {
            PROBE_PAUSE
        };
        // A copy-on-write file system needs space even to overwrite, and a failure latches the log.
        let has_space = disk_space.log_free_bytes() >= PROBE_FREE_BYTES_MIN;
        if latency().age() >= pause && has_space && log.probe_disk().await.is_err() {
            return;
        }
        let probed;
        (probed, directory) = blocking(move || (directory.run(), directory)).await;
        health
            .reported
            .set(Check::Service, probed.as_ref().err().map(unusable));
        // `SyncLatency` needs several slow syncs to report a slow disk, which takes too long if
        // each lasts `SYNC_TIME_MAX`. One such sync is therefore reported at once, and the report
        // stays until a sync is faster than `SyncLatency::SLOW`. A large write-back suppresses it.
        let longest = latency().latest().max(probed.unwrap_or_default());
        let limit = if is_too_slow {
            SyncLatency::SLOW
        } else {
            SYNC_TIME_MAX
        };
        is_too_slow = longest >= limit && !health.host.is_writing_back();
        let problem = problem(latency()).or_else(|| is_too_slow.then(|| slow(longest)));
        if problem.is_some() || !is_pending || !latency().is_suspect() {
            health.reported.set(Check::DiskSlow, problem);
        }
        Timer::Health.wait().await;
    }
}

/// The problem of a disk whose syncs have been slow for several seconds.
pub fn problem(latency: SyncLatency) -> Option<Problem> {
    latency.is_slow().then(|| slow(latency.latest()))
}

fn slow(latest: Duration) -> Problem {
    let limit_ms = SyncLatency::SLOW.as_millis();
    let latest_ms = latest.as_millis();
    Problem::warning(
        format!(
            "The disk is slow: recent syncs took more than {limit_ms} ms, and the last one \
             {latest_ms} ms. A commit that needs this node waits for one sync, and an election \
             for several."
        ),
        "Check the disk, its other users and its limit of operations per second, or move the node \
         to a faster disk.",
    )
}

fn unusable(error: &Error) -> Problem {
    Problem::critical(
        format!("The node cannot use its data directory: {error}."),
        "Check that the volume is mounted and writable, and the limit on open files. If only this \
         node of several has lost its files, restart it with an empty data directory and --join. \
         Otherwise take a backup now, kill no node, and see `wallaby help files`.",
    )
}

/// Compares a leader's disk with those of its followers.
pub(crate) struct SlowLeader {
    consensus: Arc<Consensus>,
    progress: Arc<MembersProgress>,
    leadership_transfer: Arc<LeadershipTransfer>,
    health: Arc<Health>,
    applied_state: Arc<AppliedStateTracker>,
    watches: Watches,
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
            watches: store.watches.clone(),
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
            // Check at most once per `SyncLatency::SLOW`. The commits of a slow disk are further
            // apart than that, and the commits of a fast disk need not be checked one by one.
            tokio::time::sleep(SyncLatency::SLOW).await;
        }
    }

    /// The best successor, if this node leads with a slow disk and a quorum is clearly faster.
    fn faster_successor(&self) -> Option<u64> {
        let is_busy = self.health.host.is_writing_back() || self.watches.load_progress().is_some();
        if !self.health.disk.is_slow() || is_busy {
            return None;
        }
        self.consensus.leading()?;
        let sync_time = self.health.disk.sync_time();
        let mut faster = self.progress.candidates();
        faster.retain(|_, voter| voter.is_clearly_faster(sync_time));
        let config = membership(self.consensus.raft());
        is_quorum(&config, &faster.keys().copied().collect()).then_some(())?;
        choose(Reason::SlowDisk { sync_time }, faster)
    }
}

/// The pause between probes of a healthy disk. It is short enough that a disk that hangs just after
/// a probe is still reported within 10 s.
const PROBE_PAUSE: Duration = Duration::from_secs(2);
/// A single sync of this length is reported as a slow disk. A failover takes up to 12 syncs, and
/// must end within 30 s.
const SYNC_TIME_MAX: Duration = Duration::from_secs(2);
const PROBE_FREE_BYTES_MIN: u64 = 1 << 20;
const SLOW_COMMITS_MIN: u32 = 2;
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(15);
