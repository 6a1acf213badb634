//! One database on one machine, from its opening until it is closed or fails.
//!
//! A [`Replica`] passes each request to one of its parts (`requests`), reports its `status` and its
//! `active_requests`, has the leader apply its `flags`, and stops its tasks and threads (`close`).

pub(crate) mod active_requests;
pub(crate) mod close;
pub(crate) mod flags;
pub(crate) mod requests;
mod status;

use std::sync::{Arc, OnceLock};

use crate::feed::Changes;
use crate::forwarding::router::Router;
use crate::health::HealthMonitor;
use crate::loads::Loads;
use crate::maintenance::Maintenance;
use crate::mounts::Mounts;
use crate::reads::Reads;
use crate::restore::Restore;
use crate::settings_leader::SettingsLeader;
use crate::transactions::Holder;
use consensus::Cluster;
use consensus::peers::append_feed::AwaitedIndex;
use consensus::peers::snapshot_receiver::SnapshotReceiver;
use consensus::validation::MessageValidator;
use runtime::active_requests::ActiveRequests;
use runtime::authorizer::Authorizer;
use runtime::status::SqliteInfo;
use store::hash_chain::HashChain;
use store::reply_cache::ReplyCache;
use store::settings::SettingsStore;
use store::snapshot::SnapshotRegistry;
use store::stages::Stages;
use store::write::WriteQueue;
use store::writer_thread::WriterHandle;

/// An open database: its storage, its Raft group, and the parts that serve requests.
pub(crate) struct Replica {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) restore: Arc<Restore>,
    pub(crate) router: Arc<Router>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) settings_leader: Arc<SettingsLeader>,
    pub(crate) holder: Arc<Holder>,
    pub(crate) loads: Arc<Loads>,
    pub(crate) changes: Arc<Changes>,
    pub(crate) mounts: Arc<Mounts>,
    pub(crate) maintenance: Arc<Maintenance>,
    pub(crate) monitor: Arc<HealthMonitor>,
    pub(crate) writes: Arc<WriteQueue>,
    pub(crate) writer_thread: Arc<WriterHandle>,
    /// The cached replies to writes that have an idempotency key.
    pub(crate) reply_cache: Arc<ReplyCache>,
    pub(crate) settings: Arc<SettingsStore>,
    pub(crate) stages: Arc<Stages>,
    pub(crate) hash_chain: Arc<HashChain>,
    pub(crate) pinned_snapshots: Arc<SnapshotRegistry>,
    /// Receives snapshots from the leader.
    pub(crate) snapshots: Arc<SnapshotReceiver>,
    pub(crate) validator: Arc<MessageValidator>,
    /// The read indexes that followers are waiting for while this node is the leader.
    pub(crate) awaited: AwaitedIndex,
    pub(crate) sqlite_info: OnceLock<SqliteInfo>,
    pub(crate) authorizer: Arc<Authorizer>,
    pub(crate) active_requests: Arc<ActiveRequests>,
}
