//! The [`Node`] handle and its shared state.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use tokio::sync::{Semaphore, watch};

use super::backup_flags::BackupFlag;
use super::disk_usage::DiskSample;
use super::forward_stream::WriteForwarder;
use super::read_index::ReadIndexBatcher;
use super::settings_leader::SettingsLeader;
use super::slot::{Slot, SlotState};
use super::sqlite_info::SqliteInfo;
use crate::api::active_requests::ActiveRequests;
use crate::api::auth::Credentials;
use crate::api::authorizer::Authorizer;
use crate::api::client::Client;
use crate::api::consumers::Consumers;
use crate::api::counters::{Counters, NodeCounter};
use crate::api::health::Health;
use crate::api::idempotency_key::KeyGenerator;
use crate::api::options::NodeOptions;
use crate::api::outcomes::Outcomes;
use crate::api::sampled::Sampled;
use crate::api::tasks::Tasks;
use crate::api::{ArchiveStatus, LeaderError, RequestError};
use crate::cluster::Cluster;
use crate::cluster::membership::Membership;
use crate::cluster::validation::MessageValidator;
use crate::peers::append_feed::AwaitedIndex;
use crate::peers::large_results::LargeResults;
use crate::peers::snapshot_receiver::SnapshotReceiver;
use crate::store::disk_space::DiskSpace;
use crate::store::disk_watch::DiskWatch;
use crate::store::hash_chain::HashChain;
use crate::store::reply_cache::ReplyCache;
use crate::store::settings::SettingsStore;
use crate::store::snapshot::SnapshotRegistry;
use crate::store::stages::Stages;
use crate::store::write::WriteQueue;
use crate::store::writer_thread::WriterHandle;
use transport::Endpoint;

/// A handle to a running node. Clones refer to the same node.
#[derive(Clone)]
pub struct Node {
    pub(super) shell: Arc<Shell>,
    /// Runs Raft and QUIC, isolated from the load of HTTP clients. The watch stops with it. Its
    /// tasks refer to the shell, which therefore cannot own it.
    pub(super) runtime: Arc<parking_lot::Mutex<Option<(tokio::runtime::Runtime, DiskWatch)>>>,
}

/// The state that exists from startup, even before the node belongs to a cluster.
pub(crate) struct Shell {
    pub(crate) options: NodeOptions,
    pub(crate) authorizer: Arc<Authorizer>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) health: Arc<Health>,
    pub(crate) counters: Arc<Counters<NodeCounter>>,
    pub(crate) endpoint: Endpoint,
    pub(crate) disk_space: Arc<DiskSpace>,
    pub(crate) active_requests: Arc<ActiveRequests>,
    pub(crate) snapshots: Arc<SnapshotReceiver>,
    pub(crate) slot: Arc<Slot>,
    /// Whether this node must still restore the database from a backup.
    pub(crate) awaits_restore: Arc<AtomicBool>,
    /// The archiver's status, or `None` if archiving is not configured.
    pub(crate) archive: Option<Arc<parking_lot::Mutex<ArchiveStatus>>>,
    /// The tasks that outlive a replica, or precede it.
    pub(crate) tasks: Tasks,
}

/// The state of a node that belongs to a cluster.
pub(crate) struct Inner {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) authorizer: Arc<Authorizer>,
    pub(crate) writer_thread: Arc<WriterHandle>,
    pub(crate) stages: Arc<Stages>,
    pub(crate) active_requests: Arc<ActiveRequests>,
    pub(crate) writes: Arc<WriteQueue>,
    /// Generates idempotency keys for forwarded writes.
    pub(crate) keys: KeyGenerator,
    /// The cached replies to writes that have an idempotency key.
    pub(crate) reply_cache: Arc<ReplyCache>,
    pub(crate) settings: Arc<SettingsStore>,
    pub(super) settings_leader: SettingsLeader,
    pub(crate) read_index_batcher: ReadIndexBatcher,
    pub(crate) forwarder: WriteForwarder,
    /// Forwards the steps of open transactions. Writes that wait for such a transaction could fill
    /// the other stream.
    pub(crate) transaction_forwarder: WriteForwarder,
    /// The read indexes that followers are waiting for while this node is the leader.
    pub(crate) awaited: AwaitedIndex,
    pub(crate) backup_flags: [BackupFlag; 2],
    pub(crate) disk_sample: Sampled<DiskSample>,
    pub(crate) sqlite_info: OnceLock<SqliteInfo>,
    /// The durations of freezes and checkpoints.
    pub(crate) pinned_snapshots: Arc<SnapshotRegistry>,
    /// Receives snapshots from the leader.
    pub(crate) snapshots: Arc<SnapshotReceiver>,
    /// Limits the number of concurrent backups.
    pub(crate) backups: Arc<Semaphore>,
    /// Allows one load at a time.
    pub(crate) loads: Arc<Semaphore>,
    /// Whether this node must still restore the database from a backup.
    pub(crate) awaits_restore: Arc<AtomicBool>,
    pub(crate) leader_restore: LeaderRestore,
    pub(crate) hash_chain: Arc<HashChain>,
    pub(crate) validator: Arc<MessageValidator>,
    pub(crate) consumers: Consumers,
    pub(crate) large_results: LargeResults,
}

/// What this node knows about a pending restore on the leader.
#[derive(Default)]
pub(crate) struct LeaderRestore {
    pub(super) was_reported: AtomicBool,
    pub(super) is_ruled_out: AtomicBool,
    /// The cluster was created without a restore, or the restore is complete or cancelled.
    pub(super) is_over: AtomicBool,
}

impl Node {
    /// Whether this node is the leader and ready to execute writes.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.inner()
            .is_ok_and(|inner| inner.cluster.leading().is_some())
    }

    /// The outcomes of this node's client requests, from which its health is judged.
    #[must_use]
    pub fn outcomes(&self) -> &Outcomes {
        &self.shell.health.outcomes
    }

    /// The node's counters.
    #[must_use]
    pub fn counters(&self) -> &Counters<NodeCounter> {
        &self.shell.counters
    }

    /// Subscribes to the reason why the node failed permanently. The process should exit once it
    /// is set. A failure that the node handles by reopening its database does not set it.
    #[must_use]
    pub fn failure(&self) -> watch::Receiver<Option<String>> {
        self.shell.health.watch()
    }

    /// The options that the node was opened with.
    #[must_use]
    pub fn options(&self) -> &NodeOptions {
        &self.shell.options
    }

    /// Checks the credentials of a client that connected from `address`. The node's other methods
    /// treat a hashed password as wrong until this has verified it. A wrong password takes at least
    /// 100 ms, unless it repeats the previous one.
    pub async fn log_in(&self, credentials: Option<Credentials>, address: IpAddr) -> Client {
        let authorizer = &self.shell.authorizer;
        authorizer.log_in(credentials, Some(address)).await
    }

    /// Reports the audit events that have exceeded their budgets, and renews those. Call this every
    /// few seconds, and before the process exits.
    pub fn flush_audit_log(&self) {
        self.shell.authorizer.audit.flush();
    }

    /// Whether authentication is enabled.
    #[must_use]
    pub fn has_credential_store(&self) -> bool {
        self.shell.authorizer.has_credential_store()
    }

    /// The advertised HTTP address.
    #[must_use]
    pub fn http_addr(&self) -> &str {
        &self.shell.options.http_adv_addr
    }

    pub(crate) fn inner(&self) -> Result<Arc<Inner>, RequestError> {
        let health = &self.shell.health;
        if let Some(reason) = health.failure().or_else(|| health.removal_reason()) {
            return Err(RequestError::OutOfService(reason));
        }
        let state = self.shell.slot.state();
        if let Some(reason) = state.failure() {
            return Err(RequestError::OutOfService(reason));
        }
        match state {
            SlotState::Open(inner) if !inner.cluster.is_closing.load(Ordering::Acquire) => {
                Ok(inner)
            }
            SlotState::Open(_) | SlotState::Failed { .. } | SlotState::Closed => {
                let reason = "this node is shutting down".to_owned();
                Err(RequestError::OutOfService(reason))
            }
            SlotState::Opening => {
                let reason = "this node does not belong to a cluster yet".to_owned();
                let blocked = self.shell.disk_space.start_blocked();
                Err(RequestError::NotReady(blocked.unwrap_or(reason)))
            }
        }
    }
}

impl Inner {
    /// Checks that this node is the leader, and that the database is ready for a client's write.
    pub(super) async fn check_writable(&self) -> Result<(), LeaderError> {
        if self.cluster.leading().is_none() {
            return Err(LeaderError::NotLeader);
        }
        self.check_restored()?;
        self.settings_leader.apply_flags().await
    }
}
