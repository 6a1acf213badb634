//! The [`Node`] handle and its shared state.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::{Semaphore, watch};

use super::slot::{Slot, SlotState};
use crate::api::active_requests::ActiveRequests;
use crate::api::auth::Credentials;
use crate::api::authorizer::Authorizer;
use crate::api::client::Client;
use crate::api::counters::{Counters, NodeCounter};
use crate::api::health::Health;
use crate::api::options::NodeOptions;
use crate::api::outcomes::Outcomes;
use crate::api::tasks::Tasks;
use crate::api::{ArchiveStatus, RequestError};
use crate::cluster::membership::Membership;
use crate::peers::snapshot_receiver::SnapshotReceiver;
use crate::replica::Replica;
use crate::store::disk_space::DiskSpace;
use crate::store::disk_watch::DiskWatch;
use transport::Endpoint;

/// A handle to a running node. Clones refer to the same node.
#[derive(Clone)]
pub struct Node {
    pub(super) host: Arc<Host>,
    /// Runs Raft and QUIC, isolated from the load of HTTP clients. The watch stops with it. Its
    /// tasks refer to the host, which therefore cannot own it.
    pub(super) runtime: Arc<parking_lot::Mutex<Option<(tokio::runtime::Runtime, DiskWatch)>>>,
}

/// The state that exists from startup, even before the node belongs to a cluster.
pub(crate) struct Host {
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
    /// Limits the number of concurrent backups. A download outlives its replica.
    pub(crate) backups: Arc<Semaphore>,
    /// The tasks that outlive a replica, or precede it.
    pub(crate) tasks: Tasks,
}

impl Node {
    /// Whether this node is the leader and ready to execute writes.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.replica()
            .is_ok_and(|replica| replica.cluster.leading().is_some())
    }

    /// Waits until this node is the elected leader, also across a reopening of its database.
    /// [`Self::is_leader`] becomes true once the node has applied its predecessor's entries.
    ///
    /// The future uses no timer, and needs no runtime.
    pub fn wait_elected(&self) -> transport::BoxFuture<'_, ()> {
        Box::pin(self.host.slot.wait_elected())
    }

    /// The outcomes of this node's client requests, from which its health is judged.
    #[must_use]
    pub fn outcomes(&self) -> &Outcomes {
        &self.host.health.outcomes
    }

    /// The node's counters.
    #[must_use]
    pub fn counters(&self) -> &Counters<NodeCounter> {
        &self.host.counters
    }

    /// Subscribes to the reason why the node failed permanently. The process should exit once it
    /// is set. A failure that the node handles by reopening its database does not set it.
    #[must_use]
    pub fn failure(&self) -> watch::Receiver<Option<String>> {
        self.host.health.watch()
    }

    /// The options that the node was opened with.
    #[must_use]
    pub fn options(&self) -> &NodeOptions {
        &self.host.options
    }

    /// Checks the credentials of a client that connected from `address`. The node's other methods
    /// treat a hashed password as wrong until this has verified it. A wrong password takes at least
    /// 100 ms, unless it repeats the previous one.
    pub async fn log_in(&self, credentials: Option<Credentials>, address: IpAddr) -> Client {
        let authorizer = &self.host.authorizer;
        authorizer.log_in(credentials, Some(address)).await
    }

    /// Reports the audit events that have exceeded their budgets, and renews those. Call this every
    /// few seconds, and before the process exits.
    pub fn flush_audit_log(&self) {
        self.host.authorizer.audit.flush();
    }

    /// Whether authentication is enabled.
    #[must_use]
    pub fn has_credential_store(&self) -> bool {
        self.host.authorizer.has_credential_store()
    }

    /// The advertised HTTP address.
    #[must_use]
    pub fn http_addr(&self) -> &str {
        &self.host.options.http_adv_addr
    }

    pub(crate) fn replica(&self) -> Result<Arc<Replica>, RequestError> {
        let health = &self.host.health;
        if let Some(reason) = health.failure().or_else(|| health.removal_reason()) {
            return Err(RequestError::OutOfService(reason));
        }
        let state = self.host.slot.state();
        if let Some(reason) = state.failure() {
            return Err(RequestError::OutOfService(reason));
        }
        match state {
            SlotState::Open(replica) if !replica.cluster.is_closing.load(Ordering::Acquire) => {
                Ok(replica)
            }
            SlotState::Open(_) | SlotState::Failed { .. } | SlotState::Closed => {
                let reason = "this node is shutting down".to_owned();
                Err(RequestError::OutOfService(reason))
            }
            SlotState::Opening => {
                let reason = "this node does not belong to a cluster yet".to_owned();
                let blocked = self.host.disk_space.start_blocked();
                Err(RequestError::NotReady(blocked.unwrap_or(reason)))
            }
        }
    }
}
