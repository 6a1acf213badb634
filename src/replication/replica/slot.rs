//! The owner of one database on a host: it opens a replica, replaces it after a failure, and
//! closes it.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `init` | starts a cluster of waiting nodes on an operator's request |
//! | `prepare`, `offline` | takes the data directory; recovers it without starting anything |
//! | `open`, `assemble` | finds the cluster, builds a replica, and starts its tasks |
//! | `state`, `supervisor` | holds the replica; launches and reopens it |
//! | `handler` | serves the requests of peers |

mod assemble;
mod handler;
pub(crate) mod init;
pub(crate) mod offline;
mod open;
pub(crate) mod prepare;
pub(crate) mod state;
mod supervisor;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::health::backups::Backups;
use prepare::PreparedDirectory;
use state::{ReplicaCell, SlotState, UsedReplica};
use wallaby_consensus::cluster::join_auth::JoinAuthorizer;
use wallaby_consensus::cluster::search::ClusterSearch;
use wallaby_consensus::cluster::superseded::Lookout;
use wallaby_consensus::leadership::host_heartbeats::HostHeartbeats;
use wallaby_consensus::members::membership::Membership;
use wallaby_consensus::peers::snapshot_receiver::SnapshotReceiver;
use wallaby_raft_log::log::Files;
use wallaby_runtime::auth::authorizer::Authorizer;
use wallaby_runtime::config::{DatabaseConfig, NodeConfig};
use wallaby_runtime::health::Health;
use wallaby_runtime::health::host::HostHealth;
use wallaby_runtime::memory::budgets::Budgets;
use wallaby_runtime::requests::RequestError;
use wallaby_runtime::requests::active_requests::ActiveRequests;
use wallaby_runtime::status::ArchiveStatus;
use wallaby_runtime::status::counters::{Counters, NodeCounter};
use wallaby_runtime::tasks::Tasks;
use wallaby_sql::ReaderThreads;
use wallaby_store::commit::traced::TracedStages;
use wallaby_store::disk::space::DiskSpace;
use wallaby_store::disk::watch::CallAges;
use wallaby_transport::{Endpoint, GroupId};

/// What a host lends to each of its databases, besides its runtime.
#[derive(Clone)]
pub struct Resources {
    /// The endpoint for peers.
    pub endpoint: Endpoint,
    /// The heartbeats that the named groups share.
    pub heartbeats: HostHeartbeats,
    /// The users.
    pub authorizer: Arc<Authorizer>,
    /// The threads that run queries.
    pub readers: ReaderThreads,
    /// The statement statistics of this database, which the host keeps while it sleeps.
    pub statistics: Arc<wallaby_sql::Statistics>,
    /// Is charged for what the database holds of the process.
    pub tenant: wallaby_pages::Tenant,
    /// What the database may use.
    pub budgets: Arc<Budgets>,
    /// The counters, which add up the events of all databases.
    pub counters: Arc<Counters<NodeCounter>>,
    /// The spans of traced batches, which outlive a database that falls asleep.
    pub traced: Arc<TracedStages>,
    /// The epoch of the next opening. Its upper half is random, and identifies the process.
    pub next_epoch: Arc<AtomicU64>,
    /// The state of the host's threads.
    pub health: Arc<HostHealth>,
    /// Called after each opening of the replica, including a reopening.
    pub on_open: fn(&Slot),
}

/// What a database keeps on a host while its replica is opened, reopened and closed. The host owns
/// the slot. Clients use it through a [`Database`](crate::Database).
pub struct Slot {
    pub(crate) id: GroupId,
    pub(crate) node: NodeConfig,
    pub(crate) options: DatabaseConfig,
    pub(crate) resources: Resources,
    /// The host's endpoint, as this replica uses it.
    pub(crate) endpoint: Endpoint,
    pub(crate) membership: Arc<Membership>,
    gate: JoinAuthorizer,
    pub(crate) health: Arc<Health>,
    call_ages: Mutex<CallAges>,
    pub(crate) disk_space: Arc<DiskSpace>,
    pub(crate) active_requests: Arc<ActiveRequests>,
    snapshots: Arc<SnapshotReceiver>,
    pub(crate) cell: ReplicaCell,
    /// The backups in progress. A download outlives its replica.
    pub(crate) backups: Arc<Backups>,
    /// Kept between two openings, so that no other process can take the directory.
    log_files: Mutex<Option<Arc<dyn Files>>>,
    /// Whether this node must still restore the database from a backup.
    pub(crate) awaits_restore: Arc<AtomicBool>,
    /// The archiver's status, or `None` if archiving is not configured.
    pub(crate) archive: Option<Arc<Mutex<ArchiveStatus>>>,
    /// The node's recent metrics, oldest first. Only the default database has any.
    pub(crate) samples: Mutex<Vec<String>>,
    /// Whether recovery has found that the log was never written. False until that is known.
    is_pristine: AtomicBool,
    /// Held while this node coordinates `wallaby init`.
    init_turn: tokio::sync::Mutex<()>,
    /// The tasks that outlive a replica, or precede it.
    tasks: Tasks,
}

/// The lock on the directory of a closed slot.
pub struct DirectoryLock(Option<Arc<dyn Files>>);

impl Slot {
    /// An empty slot, whose tasks will run on the current runtime.
    #[must_use]
    pub fn new(prepared: PreparedDirectory, resources: Resources) -> Arc<Self> {
        let PreparedDirectory {
            id,
            node,
            options,
            identity,
        } = prepared;
        let endpoint = resources.endpoint.for_replica(id, identity.raft_id);
        endpoint.set_cluster_version(identity.cluster_version);
        let member = identity.member(&node, &options);
        let search = ClusterSearch::of(&options);
        let health = Arc::new(Health::of_slot(
            &resources.health,
            id,
            resources.tenant.clone(),
        ));
        let dir = &options.data_dir;
        let disk_space = Arc::new(DiskSpace::new(&options, &resources.budgets.disk));
        let snapshots = SnapshotReceiver::new(
            dir.clone(),
            Arc::clone(&disk_space),
            Arc::clone(&resources.counters),
        );
        Arc::new(Self {
            membership: Membership::new(dir.clone(), identity, member, search, &health.start),
            gate: JoinAuthorizer::new(Arc::clone(&resources.authorizer)),
            call_ages: Mutex::new(CallAges::of(&options)),
            disk_space,
            active_requests: Arc::default(),
            snapshots: Arc::new(snapshots),
            cell: ReplicaCell::default(),
            backups: Arc::new(Backups::new(&resources.budgets.backups)),
            log_files: Mutex::default(),
            awaits_restore: Arc::new(options.awaits_restore.into()),
            archive: options.is_archived.then(Arc::default),
            samples: Mutex::default(),
            is_pristine: AtomicBool::new(false),
            init_turn: tokio::sync::Mutex::default(),
            tasks: Tasks::new(&health),
            id,
            node,
            options,
            resources,
            endpoint,
            health,
        })
    }

    /// The index of the last applied entry, or 0 while no replica is open.
    #[must_use]
    pub fn applied_index(&self) -> u64 {
        let replica = self.cell.get();
        replica.map_or(0, |replica| replica.store.applied_state.positions().index())
    }

    /// Starts the tasks that a node runs for its whole cluster, such as joining, reaping and
    /// exchanging events. They end with the replica, so call this from [`Resources::on_open`].
    pub fn start_cluster_tasks(&self) {
        if let Some(replica) = self.cell.get() {
            replica
                .group
                .start_cluster_tasks(&replica.env, &replica.store);
            let env = &replica.env;
            let size = Arc::clone(&replica.intended_size);
            let reaping = wallaby_consensus::cluster::reaping::reap(
                Arc::clone(&replica.group.consensus),
                Arc::clone(&replica.group.progress),
                move |raft_id| Arc::clone(&size).reap(raft_id),
                Arc::clone(&env.options),
                Arc::clone(&env.counters),
            );
            env.tasks.spawn("reap", reaping);
            let recording = crate::recovered::record(Arc::clone(&replica));
            env.tasks.spawn("record a recovery", recording);
        }
    }

    /// Looks for calls to the disk that do not return. Call this once per
    /// [`DISK_WATCH_INTERVAL`](crate::DISK_WATCH_INTERVAL), from a thread that never uses the disk.
    pub fn observe_disk(&self, pending: &[wallaby_pages::PendingCall]) {
        self.call_ages.lock().observe(&self.health, pending);
    }

    /// Whether [`Self::observe_disk`] has found a call that does not return.
    #[must_use]
    pub fn is_disk_hung(&self) -> bool {
        self.health.disk.hung().is_some()
    }

    /// Closes the replica: transfers leadership if configured, checkpoints, and joins its tasks and
    /// threads. Only disk I/O may outlast `deadline`. Closing the slot of the default database also
    /// closes the endpoint.
    pub fn close(&self, deadline: Instant) -> wallaby_transport::BoxFuture<'_, DirectoryLock> {
        Box::pin(async move {
            self.health.mark_closing();
            // A replica that is still opening must not enter its slot afterwards.
            self.tasks.close().await;
            match self.cell.state() {
                SlotState::Open(replica) if replica.env.health.failure().is_none() => {
                    replica.close(deadline).await;
                }
                SlotState::Open(replica)
                | SlotState::Failed {
                    closing: Some(replica),
                    ..
                } => {
                    replica.abandon().await;
                }
                SlotState::Opening | SlotState::Failed { .. } | SlotState::Closed { .. } => {}
            }
            let has_failed = self.cell.state().has_failed();
            self.cell.set(SlotState::Closed { has_failed });
            self.disk_space.close();
            self.endpoint.close().await;
            DirectoryLock(self.log_files.lock().take())
        })
    }

    /// Looks for a successor of the node's cluster, if it has one.
    pub(crate) fn lookout(&self) -> Option<Lookout> {
        let (dir, start) = (&self.options.data_dir, &self.health.start);
        Some(Lookout::new(
            dir,
            &self.endpoint,
            start,
            self.membership.cluster()?,
        ))
    }

    /// The replica, or why it cannot serve a client.
    pub(crate) fn replica(&self) -> Result<UsedReplica, RequestError> {
        let health = &self.health;
        if let Some(reason) = health.failure().or_else(|| health.removal_reason()) {
            return Err(RequestError::OutOfService(reason));
        }
        let state = self.cell.state();
        if let Some(reason) = state.failure() {
            return Err(RequestError::OutOfService(reason));
        }
        match state {
            SlotState::Open(replica) if !replica.group.consensus.is_closing() => {
                Ok(UsedReplica::new(replica))
            }
            SlotState::Open(_) | SlotState::Failed { .. } | SlotState::Closed { .. } => {
                let reason = CLOSED_REASON.to_owned();
                Err(RequestError::OutOfService(reason))
            }
            SlotState::Opening => {
                let membership = &self.membership;
                let is_joining = membership.cluster().is_some() && !membership.is_bootstrapper();
                let reason = membership.obstacle().filter(|_| !is_joining);
                let reason = reason.unwrap_or("this node does not belong to a cluster yet".into());
                let blocked = self.disk_space.start_blocked();
                Err(RequestError::NotReady(blocked.unwrap_or(reason)))
            }
        }
    }
}

impl DirectoryLock {
    /// Waits until Raft's tasks and the last requests have let go of the log, and unlocks the
    /// directory. The database can then be opened again.
    pub async fn release(self) {
        while self
            .0
            .as_ref()
            .is_some_and(|files| Arc::strong_count(files) > 1)
        {
            tokio::time::sleep(RELEASE_INTERVAL).await;
        }
    }
}

const RELEASE_INTERVAL: Duration = Duration::from_millis(2);

const CLOSED_REASON: &str = "this node is shutting down, or has closed the database";
