//! Opens, closes and removes this node's replicas of named databases, within its limits.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedMutexGuard, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};
use tracing::Instrument as _;

use super::directory::Directory;
use super::inventory::Inventory;
use super::messages::{DatabaseProblem, Purpose};
use super::open_replica::{DatabaseGuard, OpenReplica};
use super::statistics::NodeStatistics;
use crate::catalog::Catalog;
use crate::config::HostConfig;
use crate::error::{DatabaseError, Result};
use crate::record::{DatabaseId, GroupKey};
use crate::slots::Slots;
use crate::{access, sizing};
use mutants::Bug;
use replica::{ClaimedDirectory, Database, Resources};
use runtime::authorizer::Authorizer;
use runtime::blocking::blocking;
use runtime::checks::{Check, Problem};
use runtime::config::{DatabaseConfig, NodeConfig};
use runtime::error::Error;
use runtime::health_report::BackupSettings;
use runtime::tasks::Tasks;
use transport::GroupId;

/// The right to open or close the replica of a group, and to hand out its first guard.
pub(crate) struct GroupLock {
    pub(crate) key: GroupKey,
    _held: OwnedMutexGuard<()>,
}

/// What to do if a replica is missing or corrupt.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum IfBroken {
    Fail,
    /// Creates an empty one. It has a new Raft id, so it has no vote until a leader adds it.
    Replace,
}

/// The replicas of this node, except that of the default database.
pub(crate) struct Replicas {
    config: Arc<HostConfig>,
    node: NodeConfig,
    resources: Resources,
    slots: Arc<Slots>,
    catalog: Catalog,
    /// Opening and closing run here, so that a caller who gives up leaves nothing half done.
    tasks: Tasks,
    pub(crate) directory: Directory,
    pub(crate) statistics: NodeStatistics,
    pub(crate) inventory: Mutex<Inventory>,
    open: Mutex<BTreeMap<GroupKey, Arc<OpenReplica>>>,
    locks: Mutex<BTreeMap<GroupKey, Weak<tokio::sync::Mutex<()>>>>,
    pub(crate) open_max: usize,
    places: Arc<Semaphore>,
    /// Has a clone for each replica that waits for a place, and is notified of each new one.
    pub(crate) demand: Arc<Notify>,
    /// When a replica last closed without its leader, or else when the process started.
    closed_alone_at: Mutex<Instant>,
}

impl Replicas {
    pub(crate) fn new(
        config: &Arc<HostConfig>,
        name: &str,
        resources: &Resources,
        slots: &Arc<Slots>,
        catalog: &Catalog,
        tasks: &Tasks,
    ) -> Arc<Self> {
        let open_max = config.databases.open_max;
        let open_max = open_max.unwrap_or_else(|| sizing::open_max(config.memory));
        Arc::new(Self {
            config: Arc::clone(config),
            node: NodeConfig {
                name: Some(name.to_owned()),
                ..config.node.clone()
            },
            resources: resources.clone(),
            slots: Arc::clone(slots),
            catalog: catalog.clone(),
            tasks: tasks.clone(),
            directory: Directory::within(&config.database.data_dir),
            statistics: NodeStatistics::new(&resources.statistics, config.memory),
            inventory: Mutex::default(),
            open: Mutex::default(),
            locks: Mutex::default(),
            open_max,
            places: Arc::new(Semaphore::new(open_max)),
            demand: Arc::default(),
            closed_alone_at: Mutex::new(Instant::now()),
        })
    }

    pub(crate) fn get(&self, key: GroupKey) -> Option<Arc<OpenReplica>> {
        self.open.lock().get(&key).cloned()
    }

    pub(crate) fn all(&self) -> Vec<Arc<OpenReplica>> {
        self.open.lock().values().cloned().collect()
    }

    /// The number of replicas that can still be opened.
    pub(crate) fn free_places(&self) -> usize {
        self.places.available_permits()
    }

    /// The number of replicas that wait for a place.
    pub(crate) fn waiting(&self) -> usize {
        Arc::strong_count(&self.demand) - 1
    }

    pub(crate) async fn lock(&self, key: GroupKey) -> GroupLock {
        let lock = {
            let mut locks = self.locks.lock();
            if locks.len() > 4 * self.open_max {
                locks.retain(|_, lock| lock.strong_count() > 0);
            }
            let listed = locks.entry(key).or_default();
            let lock = listed.upgrade().unwrap_or_default();
            *listed = Arc::downgrade(&lock);
            lock
        };
        GroupLock {
            key,
            _held: lock.lock_owned().await,
        }
    }

    /// Opens the replica unless it is open. Calls `on_open` if it has done so.
    pub(crate) async fn open(
        self: &Arc<Self>,
        lock: GroupLock,
        (purpose, if_broken): (Purpose, IfBroken),
        on_open: Box<dyn FnOnce(&OpenReplica) + Send>,
    ) -> Result<DatabaseGuard> {
        let key = lock.key;
        if let Some(replica) = self.get(key) {
            return Ok(DatabaseGuard::new(&replica, purpose));
        }
        if if_broken == IfBroken::Fail && self.is_broken(key) {
            return Err(DatabaseError::unavailable(
                "the replica on this node awaits its repair",
            ));
        }
        let permit = match key.uuid {
            DatabaseId::CATALOG => None,
            _ => Some(self.take_place().await?),
        };
        let this = Arc::clone(self);
        let opening = async move {
            let database = this.open_or_replace(key, if_broken).await?;
            if this.closed_alone_at.lock().elapsed() > database.config().election_timeout() {
                database.group().end_lease();
            }
            let replica = Arc::new(OpenReplica::new(key, database, permit));
            let guard = DatabaseGuard::new(&replica, purpose);
            this.open.lock().insert(key, Arc::clone(&replica));
            on_open(&replica);
            drop(lock);
            Ok(guard)
        };
        let span = tracing::error_span!("database", name = %self.catalog.describe(key.uuid));
        self.tasks
            .run("open a replica", Box::pin(opening.instrument(span)))
            .await?
    }

    pub(crate) fn is_broken(&self, key: GroupKey) -> bool {
        self.inventory.lock().broken.contains(&key) && !mutants::is(Bug::MissingReplicaRecreated)
    }

    pub(crate) fn has_problem(&self, key: GroupKey) -> bool {
        self.inventory.lock().problems.contains_key(&key)
    }

    async fn take_place(&self) -> Result<OwnedSemaphorePermit> {
        let waiting = Arc::clone(&self.demand);
        waiting.notify_one();
        let place = timeout(PLACE_TIMEOUT, Arc::clone(&self.places).acquire_owned()).await;
        place.ok().and_then(Result::ok).ok_or_else(|| {
            DatabaseError::Unavailable(format!(
                "{} databases are in use on this node (-database-max-open); retry later",
                self.open_max
            ))
        })
    }

    async fn open_or_replace(&self, key: GroupKey, if_broken: IfBroken) -> Result<Database> {
        let mut opened = self.open_slot(key, false).await;
        let is_broken =
            |opened: &Result<_, Error>| opened.as_ref().is_err_and(ClaimedDirectory::is_corrupt);
        let replaces = if_broken == IfBroken::Replace || mutants::is(Bug::MissingReplicaRecreated);
        if replaces && is_broken(&opened) {
            opened = self.open_slot(key, true).await;
        }
        let mut inventory = self.inventory.lock();
        match &opened {
            Ok(_) => drop(inventory.broken.remove(&key)),
            Err(error) if is_broken(&opened) => {
                tracing::info!(%error, "this node has no intact replica");
                inventory.forget(key);
                inventory.broken.insert(key);
            }
            Err(error) => {
                let cause = format!("The replica cannot be opened: {error}.");
                let problem = Problem::warning(cause, FAILURE_REMEDY);
                if inventory
                    .problems
                    .insert(key, self.problem(key, Check::Service, problem))
                    .is_none()
                {
                    tracing::warn!(%error, "cannot open the replica");
                }
                inventory.unsettled.entry(key).or_default().fail();
            }
        }
        // A tenant may see this error, and the cause has the node's paths.
        opened.map_err(|_| {
            DatabaseError::unavailable("a replica cannot be opened; see its node's log")
        })
    }

    async fn open_slot(&self, key: GroupKey, is_new: bool) -> Result<Database, Error> {
        let directory = self.directory.clone();
        let exists = blocking(move || {
            if is_new {
                directory.create_replica(key.id)?;
            }
            let exists = is_new || directory.has_replica(key.id)?;
            // A database on a full disk must still be readable.
            if exists && let Err(error) = directory.mark_unsettled(key) {
                tracing::debug!(%error, "cannot record that a replica is open");
            }
            Ok(exists)
        });
        if !exists
            .await
            .map_err(Error::io("access the directory of a replica"))?
        {
            return Err(Error::Corrupt {
                what: "its identity or its log is missing".to_owned(),
                file: self.directory.replica(key.id),
                advice: "the leader of the database replaces it",
            });
        }
        let authorizer = match key.uuid {
            // Only hosts can address the catalog.
            DatabaseId::CATALOG => Arc::new(Authorizer::new(None, self.config.memory, || 0)),
            uuid => access::authorizer(&self.resources.authorizer, &self.catalog, uuid),
        };
        let resources = Resources {
            authorizer,
            statistics: self.statistics.of(key.uuid),
            ..self.resources.clone()
        };
        self.slots
            .open(key.id, &self.node, &self.config_of(key.id), &resources)
            .await
    }

    /// The flags of the default database, without those that concern the cluster.
    pub(crate) fn config_of(&self, id: GroupId) -> DatabaseConfig {
        let default = &self.config.database;
        let mut config = DatabaseConfig {
            data_dir: self.directory.replica(id),

            // Heartbeats are most of the cost of an open database.
            heartbeat: Some(default.heartbeat() * 2),
            election: Some(default.election_timeout() * 2),
            join: Vec::new(),
            discovery: None,
            bootstrap_expect: 0,
            recovery: None,
            awaits_restore: false,
            replica: false,
            transfers_leadership_on_close: false,
            backups: BackupSettings::default(),
            log_files: None,
            ..default.clone()
        };
        config.changes.has_webhook = false;
        sizing::size_for_named(&mut config);
        config
    }

    /// Closes the replica while its leader may still be running.
    pub(crate) async fn close_alone(self: &Arc<Self>, lock: GroupLock) -> Result<GroupLock> {
        let closed = self.close(lock, false).await;
        *self.closed_alone_at.lock() = Instant::now();
        closed
    }

    /// Closes the replica if it is open. Unless it `is_settled`, it is woken again later.
    pub(crate) async fn close(
        self: &Arc<Self>,
        lock: GroupLock,
        is_settled: bool,
    ) -> Result<GroupLock> {
        let this = Arc::clone(self);
        let key = lock.key;
        let Some(replica) = self.get(key) else {
            return Ok(lock);
        };
        let closing = async move {
            stop_jobs(&replica).await;
            drop(this.slots.close(key.id).await);
            if is_settled {
                let directory = this.directory.clone();
                blocking(move || directory.mark_settled(key)).await;
                this.inventory.lock().forget(key);
            } else {
                this.inventory
                    .lock()
                    .unsettled
                    .entry(key)
                    .or_default()
                    .fail();
            }
            this.open.lock().remove(&key);
            replica.state.lock().permit = None;
            lock
        };
        Ok(self.tasks.run("close a replica", Box::pin(closing)).await?)
    }

    /// Closes the replica, and moves it to the trash or, if it `is_purged`, deletes it.
    pub(crate) async fn remove(self: &Arc<Self>, key: GroupKey, is_purged: bool) -> Result<()> {
        let lock = self.close(self.lock(key).await, true).await?;
        let directory = self.directory.clone();
        let removed = blocking(move || {
            let trashed = directory.trash(key.id)?.filter(|_| is_purged);
            directory.mark_settled(key);
            drop(lock);
            trashed.map_or(Ok(()), std::fs::remove_dir_all)
        });
        removed.await.map_err(DatabaseError::unavailable)?;
        self.inventory.lock().forget(key);
        Ok(())
    }

    /// Prepares the open replicas for the shutdown of the host, which closes their slots.
    pub(crate) async fn hand_over(&self, deadline: Instant) {
        let open = std::mem::take(&mut *self.open.lock());
        let handovers = open.values().map(|replica| async {
            stop_jobs(replica).await;
            if self.config.database.transfers_leadership_on_close {
                replica.database.group().transfer_leadership(None).await;
            }
        });
        drop(tokio::time::timeout_at(deadline, join_all(handovers)).await);
    }

    /// A problem of this node's replica.
    pub(crate) fn problem(&self, key: GroupKey, check: Check, problem: Problem) -> DatabaseProblem {
        DatabaseProblem {
            database: self.catalog.describe(key.uuid),
            node: self.node.name.clone().unwrap_or_default(),
            check: check.name().to_owned(),
            problem,
        }
    }
}

async fn stop_jobs(replica: &OpenReplica) {
    let jobs = {
        let mut state = replica.state.lock();
        state.is_closed = true;
        state.jobs.take()
    };
    if let Some(jobs) = jobs {
        jobs.stop().await;
    }
}

pub(crate) const FAILURE_REMEDY: &str = "Check the node's disk and its log. If you move the \
    replica's directory away, the cluster replaces it.";
const PLACE_TIMEOUT: Duration = Duration::from_secs(10);
