//! Serves mounts on the leader. `wallaby-mount-protocol` describes the messages.
//!
//! | Module | Purpose |
//! |---|---|
//! | `link` | what the exchanges with one mount share |
//! | `follow` | sends commits and snapshots |
//! | `read_lease` | lets a mount serve reads while commits wait for it |
//! | `statistics` | publishes the results of a program's ANALYZE |
//! | `write` | lends the write lock, and commits submitted pages |
//! | `lease` | decides which mount runs its command |
//! | `connection` | accepts a mount, and runs the exchanges while this node leads |

mod connection;
mod follow;
mod lease;
mod link;
mod read_lease;
mod statistics;
mod write;

use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use tokio::sync::{Mutex, Notify};

use crate::feed::Changes;
use crate::mount_registry::{LeaseHolder, MountRegistry, ReportingMount};
use crate::mounts::lease::Tenure;
use crate::mounts::statistics::StatisticsWatch;
use crate::restore::Restore;
use crate::settings_leader::SettingsLeader;
use wallaby_consensus::Consensus;
use wallaby_raft_log::LeaderId;
use wallaby_runtime::auth::client::Client;
use wallaby_runtime::config::DatabaseConfig;
use wallaby_runtime::environment::Environment;
use wallaby_runtime::memory::pool::{Pool, Share};
use wallaby_runtime::status::mounts::MountsStatus;
use wallaby_runtime::tasks::Tasks;
use wallaby_store::apply::applied_state::AppliedStateTracker;
use wallaby_store::open::Store;
use wallaby_store::settings::SettingsStore;
use wallaby_store::transaction::registry::Transactions;
use wallaby_store::write::WriteQueue;
use wallaby_store::writer_thread::WriterHandle;
use wallaby_store::writer_thread::watches::Watches;
use wallaby_transport::BoxFuture;

/// Replaces the ID of an application that was forgotten, so that any can get the lease.
const ANY_APPLICATION: u64 = u64::MAX;

/// A mount's connection to this node.
pub struct MountRequest {
    /// The mount's user.
    pub client: Client,
    /// Whether this is the mount's control connection, which carries no pages.
    pub is_control: bool,
    /// Whether the mount lost its last connection during a transaction.
    pub reclaims: bool,
    /// Whether the last application is to be forgotten, unless it runs.
    pub rebinds: bool,
    /// Whether the mount knows the messages about read leases.
    pub knows_read_leases: bool,
    /// The ID of the application, if the mount has a command.
    pub application: Option<u64>,
    /// The UUID of a named database.
    pub uuid: Option<u128>,
    /// The bytes that the mount sends.
    pub input: BoxStream<'static, Bytes>,
    /// Completes when the connection should end, after the current transaction.
    pub stop: BoxFuture<'static, ()>,
}

/// Accepts the connections of mounts.
pub(crate) struct Mounts {
    consensus: Arc<Consensus>,
    options: Arc<DatabaseConfig>,
    tasks: Tasks,
    applied_state: Arc<AppliedStateTracker>,
    watches: Watches,
    settings: Arc<SettingsStore>,
    writer_thread: Arc<WriterHandle>,
    transactions: Arc<Transactions>,
    mount_registry: Arc<MountRegistry>,
    restore: Arc<Restore>,
    settings_leader: Arc<SettingsLeader>,
    changes: Arc<Changes>,
    writes: Arc<WriteQueue>,
    /// One unit for each connected mount.
    capacity: Share,
    /// One unit for each control connection of a user who may write. These need no buffers.
    control_capacity: Share,
    /// Locked while the lease changes.
    tenure: Mutex<Tenure>,
    /// Wakes the standbys when the holder yields.
    yielded: Notify,
    statistics: StatisticsWatch,
}

impl Mounts {
    #[expect(
        clippy::too_many_arguments,
        reason = "one for each part that a mount uses"
    )]
    pub(crate) fn new(
        env: &Environment,
        store: &Store,
        consensus: &Arc<Consensus>,
        mount_registry: &Arc<MountRegistry>,
        restore: &Arc<Restore>,
        settings_leader: &Arc<SettingsLeader>,
        changes: &Arc<Changes>,
        writes: &Arc<WriteQueue>,
    ) -> Arc<Self> {
        Arc::new(Self {
            consensus: Arc::clone(consensus),
            options: Arc::clone(&env.options),
            tasks: env.tasks.clone(),
            applied_state: Arc::clone(&store.applied_state),
            watches: store.watches.clone(),
            settings: Arc::clone(&store.settings),
            writer_thread: Arc::clone(&store.writer_thread),
            transactions: Arc::clone(&store.transactions),
            mount_registry: Arc::clone(mount_registry),
            restore: Arc::clone(restore),
            settings_leader: Arc::clone(settings_leader),
            changes: Arc::clone(changes),
            writes: Arc::clone(writes),
            capacity: env.budgets.mounts.share(),
            control_capacity: Pool::new(0).reserving(env.options.memory.mounts()).share(),
            tenure: Mutex::new(Tenure::renewed()),
            yielded: Notify::new(),
            statistics: StatisticsWatch::new(),
        })
    }

    /// The connected mounts. Only the leader has any.
    pub(crate) fn status(&self) -> MountsStatus {
        let lease = self.settings.get().mount_lease;
        self.mount_registry.status(lease, self.last_commit())
    }

    /// Waits until no mount can begin a read without the commits so far. Every acknowledgement of
    /// a client's write must follow this call.
    pub(crate) async fn wait_current(&self) {
        if self.mount_registry.has_readers() {
            // Boxed, to keep the future of every write small.
            Box::pin(self.mount_registry.wait_applied(self.last_commit())).await;
        }
    }

    /// Records a read lease that the leader has granted, in case this node succeeds it.
    pub(crate) fn record_read_lease(&self, holder: LeaseHolder) {
        self.mount_registry.record_read_lease(holder);
    }

    /// What the mounts report about their commands and their programs.
    pub(crate) fn reporting_mounts(&self) -> Vec<ReportingMount> {
        self.mount_registry
            .reporting_mounts(self.settings.get().mount_lease)
    }

    /// Whether the database has had an application, which has not run since a restore. The archive
    /// has its ID, but not the lease.
    pub(crate) fn awaits_application(&self) -> bool {
        let settings = self.settings.get();
        settings.mount_file.is_some() && settings.mount_lease.epoch == 0
    }

    /// The application that can get the lease: that of the holder, or else that of the last one,
    /// unless it has left the database empty.
    fn application(&self) -> Option<u64> {
        let settings = self.settings.get();
        let has_data = self.restore.header_page_count() > 1;
        let current = self.mount_registry.holder_application(settings.mount_lease);
        current.or(settings
            .mount_file
            .filter(|id| has_data && *id != ANY_APPLICATION))
    }

    /// Whether a quorum confirms that this node still leads as `leader`.
    async fn confirm(&self, leader: LeaderId) -> bool {
        let timeout = self.consensus.election_timeout() * 2;
        self.consensus.confirm(timeout).await.is_some() && self.consensus.is_leader(leader)
    }

    /// The index of the last commit that this node has applied.
    fn last_commit(&self) -> u64 {
        let applied = self.applied_state.positions();
        applied.data.map_or(0, |commit| commit.index)
    }

    /// The name of the mount that has the write lock, if any.
    pub(crate) fn lock_holder(&self) -> Option<String> {
        self.mount_registry.lock_holder()
    }
}
