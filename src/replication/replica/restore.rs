//! Blocks access to a new cluster until `--auto-restore` has loaded its database.
//!
//! Writes are rejected: an application that finds no tables creates them, and then either its
//! writes or the backup would be lost. Backups are rejected, because the empty database could
//! overwrite the backup being restored. Reads are rejected, because an empty result would be wrong.
//! A node that was started without `--auto-restore` learns from the leader that a restore is
//! pending.
//!
//! Before the first leader creates the empty database, it asks the voters whether one of them has
//! the flag, and records the result in that log entry. From then on no node serves the empty
//! database, even after a failover or restart, and a leader without the flag transfers leadership
//! to a voter that has it. A load ends the wait. So does restarting those voters without the flag.
//! A node that joins an existing cluster with the flag has no effect on the others.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use wallaby_consensus::Consensus;
use wallaby_consensus::group::RaftGroup;
use wallaby_consensus::leadership::transfer::LeadershipTransfer;
use wallaby_consensus::members::progress::MembersProgress;
use wallaby_runtime::config::DatabaseConfig;
use wallaby_runtime::health::checks::Check;
use wallaby_runtime::requests::RequestError;
use wallaby_runtime::tasks::timers::Timer;
use wallaby_store::apply::applied_state::AppliedStateTracker;
use wallaby_store::open::Store;
use wallaby_store::settings::SettingsStore;
use wallaby_store::writer_thread::watches::Watches;

/// Whether the database must still be restored, by this node or by another.
pub(crate) struct Restore {
    consensus: Arc<Consensus>,
    progress: Arc<MembersProgress>,
    leadership_transfer: Arc<LeadershipTransfer>,
    applied_state: Arc<AppliedStateTracker>,
    watches: Watches,
    settings: Arc<SettingsStore>,
    /// Whether this node is to restore it. The flag outlives a reopening.
    awaits_restore: Arc<AtomicBool>,
    /// The cluster was created without a restore, or the restore is complete or cancelled.
    is_over: AtomicBool,
    /// After `wallaby init`, only a load ends the wait.
    can_be_cancelled: bool,
}

impl Restore {
    pub(crate) fn new(
        store: &Store,
        group: &RaftGroup,
        awaits_restore: &Arc<AtomicBool>,
        options: &DatabaseConfig,
    ) -> Arc<Self> {
        Arc::new(Self {
            can_be_cancelled: !options.awaits_init,
            is_over: AtomicBool::new(false),
            consensus: Arc::clone(&group.consensus),
            progress: Arc::clone(&group.progress),
            leadership_transfer: Arc::clone(&group.leadership_transfer),
            applied_state: Arc::clone(&store.applied_state),
            watches: store.watches.clone(),
            settings: Arc::clone(&store.settings),
            awaits_restore: Arc::clone(awaits_restore),
        })
    }

    /// The message for clients while a restore is pending.
    pub(crate) fn pending_restore_message(&self) -> Option<String> {
        let awaits = self.awaits_restore.load(Ordering::Acquire) || self.cluster_awaits_restore();
        awaits.then(|| PENDING.to_owned())
    }

    /// Whether the cluster was created for a restore that is still pending, on whichever node.
    pub(crate) fn cluster_awaits_restore(&self) -> bool {
        !self.is_over.load(Ordering::Acquire)
            && self.header_page_count() <= 1
            && self.settings.get().awaits_restore
    }

    /// Rejects a read while this node awaits a restore whose data has not arrived.
    pub(crate) fn check_readable(&self) -> Result<(), RequestError> {
        match self.check_restored() {
            Err(_) if self.header_page_count() > 1 => Ok(()),
            checked => checked,
        }
    }

    pub(crate) fn header_page_count(&self) -> u32 {
        self.watches.db_stats.borrow().header_page_count
    }

    /// Rejects a request while this node awaits a restore.
    pub(crate) fn check_restored(&self) -> Result<(), RequestError> {
        let awaited = self.pending_restore_message();
        awaited.map_or(Ok(()), |reason| Err(RequestError::NotReady(reason)))
    }

    /// Whether this node itself is to restore the database.
    pub(crate) fn is_own(&self) -> bool {
        self.awaits_restore.load(Ordering::Acquire)
    }

    /// Whether the database that this leader is about to create must wait for a restore.
    pub(crate) async fn is_restore_requested(&self) -> bool {
        let deadline = Instant::now() + STARTUP_TIMEOUT;
        loop {
            match self.find_restorer().await {
                Restorer::ThisNode | Restorer::Peer(_) => return true,
                Restorer::Unknown if Instant::now() < deadline => {
                    tokio::time::sleep(STARTUP_INTERVAL).await;
                }
                Restorer::Unknown | Restorer::None => return false,
            }
        }
    }

    /// Keeps leadership on a node that can restore, until the restore is complete or cancelled.
    pub(crate) async fn monitor(self: Arc<Self>) {
        while self.applied_state.positions().data.is_none() {
            Timer::Restore.wait().await;
        }
        while self.cluster_awaits_restore() {
            let restorer = self.find_restorer().await;
            let leads = self.consensus.leading().is_some() && self.cluster_awaits_restore();
            match restorer {
                Restorer::Peer(name) if leads => {
                    // The next round retries a failed transfer.
                    drop(
                        self.leadership_transfer
                            .step_down(Some(name), true, PEER_TIMEOUT)
                            .await,
                    );
                }
                // Without a leader, this node's list of voters may be incomplete.
                Restorer::None if self.can_be_cancelled && self.consensus.leader().is_some() => {
                    if self.consensus.raft().is_leader() && self.cluster_awaits_restore() {
                        tracing::warn!(
                            "no voter has --auto-restore any more; the database stays empty"
                        );
                    }
                    break;
                }
                _ => {}
            }
            Timer::Restore.wait().await;
        }
        self.is_over.store(true, Ordering::Release);
    }

    async fn find_restorer(&self) -> Restorer {
        if self.awaits_restore.load(Ordering::Acquire) {
            return Restorer::ThisNode;
        }
        let members = self.consensus.known_members();
        self.progress.poll_all_progress(PEER_TIMEOUT).await;
        let mut restorer = Restorer::None;
        for voter in members.into_iter().filter(|member| member.voter) {
            let health = self.progress.health(voter.raft_id);
            let problems = health.report.unwrap_or_default().problems;
            if health.is_unreachable {
                restorer = Restorer::Unknown;
            } else if problems
                .iter()
                .any(|(check, _)| *check == Check::AutoRestore)
            {
                return Restorer::Peer(voter.name);
            }
        }
        restorer
    }
}

/// Which voter is waiting to restore the database.
enum Restorer {
    ThisNode,
    Peer(String),
    /// None of the voters that responded, but some did not respond.
    Unknown,
    None,
}

const PEER_TIMEOUT: Duration = Duration::from_secs(2);
const STARTUP_INTERVAL: Duration = Duration::from_millis(20);
/// All voters have just taken part in the bootstrap. One that dies now must not block the cluster.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const PENDING: &str = "the database is being restored; see `wallaby status`";
