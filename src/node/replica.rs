//! One database on one machine, from its opening until it is closed or fails.
//!
//! A [`Replica`] consists of parts. Each owns its state, holds the parts that it uses, and does not
//! know the whole. A part uses only those listed before it:
//!
//! | Module | Part | Responsibility |
//! |---|---|---|
//! | `restore` | [`Restore`] | blocks clients until `-auto-restore` has loaded the database |
//! | `router` | [`Router`] | finds the leader and forwards requests |
//! | `reads` | [`Reads`] | runs reads at each consistency level |
//! | `settings_leader` | [`SettingsLeader`] | commits changes of the settings |
//! | `holder` | [`Holder`] | runs interactive transactions |
//! | `loads` | [`Loads`] | validates and commits uploads |
//! | `changes` | [`Changes`] | reads the log for feeds, and decides how long it is retained |
//! | `maintenance` | [`Maintenance`] | checkpoints, and purges the log |
//! | `health` | [`HealthMonitor`] | evaluates the health checks |
//!
//! The replica itself passes each request to a part (`requests`), reports its `status`, and stops
//! its tasks and threads (`close`).

mod backup_flags;
pub(crate) mod changes;
pub(crate) mod close;
mod disk_usage;
pub(crate) mod forward_stream;
pub(crate) mod health;
pub(crate) mod holder;
pub(crate) mod loads;
pub(crate) mod maintenance;
pub(crate) mod peer_error;
pub(crate) mod preparation;
pub(crate) mod reads;
pub(crate) mod requests;
pub(crate) mod restore;
pub(crate) mod router;
pub(crate) mod settings_leader;
mod status;

use std::sync::{Arc, OnceLock};

use crate::api::active_requests::ActiveRequests;
use crate::api::authorizer::Authorizer;
use crate::api::status::SqliteInfo;
use crate::cluster::Cluster;
use crate::cluster::validation::MessageValidator;
use crate::peers::append_feed::AwaitedIndex;
use crate::peers::snapshot_receiver::SnapshotReceiver;
use crate::replica::changes::Changes;
use crate::replica::health::HealthMonitor;
use crate::replica::holder::Holder;
use crate::replica::loads::Loads;
use crate::replica::maintenance::Maintenance;
use crate::replica::reads::Reads;
use crate::replica::restore::Restore;
use crate::replica::router::Router;
use crate::replica::settings_leader::SettingsLeader;
use crate::store::hash_chain::HashChain;
use crate::store::reply_cache::ReplyCache;
use crate::store::settings::SettingsStore;
use crate::store::snapshot::SnapshotRegistry;
use crate::store::stages::Stages;
use crate::store::write::WriteQueue;
use crate::store::writer_thread::WriterHandle;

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
