//! Opens, closes and removes this node's replicas of named databases, within its limits.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;
use tracing::Instrument as _;

use super::directory::Directory;
use super::inventory::Inventory;
use super::open_replica::{DatabaseGuard, OpenReplica};
use super::places::Places;
use crate::access::scope;
use crate::catalog::store::CatalogStore;
use crate::config::HostConfig;
use crate::error::{DatabaseError, Result};
use crate::peers::messages::Purpose;
use crate::peers::nodes::Nodes;
use crate::record::{DatabaseId, GroupKey};
use crate::registry::Registry;
use crate::sizing;
use crate::statistics::NodeStatistics;
use mutants::Bug;
use pages::Tenant;
use replica::{ClaimedDirectory, Database, Resources, describe_corruption, scrub_files};
use runtime::authorizer::Authorizer;
use runtime::blocking::blocking;
use runtime::checks::{Check, Problem};
use runtime::config::{DatabaseConfig, NodeConfig};
use runtime::counters::NodeCounter;
use runtime::error::Error;
use runtime::health_report::BackupSettings;
use runtime::tasks::Tasks;
use transport::GroupId;

/// The right to open or close the replica of a group, and to hand out its first guard.
pub(crate) struct GroupLock {
    key: GroupKey,
    _held: OwnedMutexGuard<()>,
}

/// What [`Opener::open`] does if the replica is missing or corrupt.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum IfBroken {
    Fail,
    /// Creates an empty replica. Its Raft ID is new, so it has no vote until a leader adds it.
    Replace,
}

/// Opens and closes every replica except that of the default database.
pub(crate) struct Opener {
    config: Arc<HostConfig>,
    node: NodeConfig,
    resources: Resources,
    catalog: Arc<CatalogStore>,
    nodes: Arc<Nodes>,
    registry: Arc<Registry>,
    /// Opening and closing run as tasks, so that a cancelled caller leaves nothing half done.
    tasks: Tasks,
    /// The same set on the bulk runtime. A replica stays on the runtime that opens it.
    bulk_tasks: Tasks,
    directory: Directory,
    statistics: Arc<NodeStatistics>,
    inventory: Arc<Inventory>,
    locks: Mutex<BTreeMap<GroupKey, Weak<tokio::sync::Mutex<()>>>>,
    places: Arc<Places>,
    /// When replicas have lately closed without their leader, which may still rely on their lease.
    closed_alone_at: Mutex<BTreeMap<GroupId, Instant>>,
    /// The previous process may have left any replica in that way.
    started_at: Instant,
}

impl Opener {
    #[expect(clippy::too_many_arguments, reason = "each has a type of its own")]
    pub(crate) fn new(
        config: &Arc<HostConfig>,

        resources: &Resources,
        catalog: &Arc<CatalogStore>,
        nodes: &Arc<Nodes>,
        registry: &Arc<Registry>,
        inventory: &Arc<Inventory>,
        statistics: &Arc<NodeStatistics>,
        tasks: &Tasks,
        bulk: &tokio::runtime::Handle,
    ) -> Arc<Self> {
        Arc::new(Self {
            config: Arc::clone(config),
            node: NodeConfig {
                name: Some(nodes.own().clone()),
                ..config.node.clone()
            },
            resources: resources.clone(),
            catalog: Arc::clone(catalog),
            nodes: Arc::clone(nodes),
            registry: Arc::clone(registry),
            tasks: tasks.clone(),
            bulk_tasks: tasks.on(bulk),
            directory: Directory::within(&config.database.data_dir),
            statistics: Arc::clone(statistics),
            inventory: Arc::clone(inventory),
            locks: Mutex::default(),
            places: Places::new(sizing::open_max(config)),
            closed_alone_at: Mutex::default(),
            started_at: Instant::now(),
        })
    }

    pub(crate) const fn places(&self) -> &Arc<Places> {
        &self.places
    }

    pub(crate) async fn lock(&self, key: GroupKey) -> GroupLock {
        let lock = {
            let mut locks = self.locks.lock();
            if locks.len() > 4 * self.places.total() {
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

    /// Returns a guard for this node's replica. A replica that was closed is opened first, and
    /// stands for election. The other nodes of the group are not woken.
    pub(crate) async fn open(
        self: &Arc<Self>,
        lock: GroupLock,
        purpose: Purpose,
        if_broken: IfBroken,
    ) -> Result<DatabaseGuard> {
        let key = lock.key;
        if let Some(replica) = self.registry.get(key) {
            return Ok(DatabaseGuard::new(&replica, purpose));
        }
        if if_broken == IfBroken::Fail && self.inventory.is_broken(key) {
            return Err(DatabaseError::Unavailable(format!(
                "the replica on node {} awaits its repair",
                self.nodes.own()
            )));
        }
        let place = match key.uuid {
            DatabaseId::CATALOG => None,
            // The other replicas of a group that is founded or moved hold their places meanwhile.
            _ => Some(
                self.places
                    .take(key.id, if_broken == IfBroken::Replace)
                    .await?,
            ),
        };
        let is_bulk =
            place.is_some() && self.places.total() - self.places.free() > BESIDE_ENDPOINT_MAX;
        let tasks = if is_bulk {
            &self.bulk_tasks
        } else {
            &self.tasks
        };
        let this = Arc::clone(self);
        let opening = async move {
            let database = this.open_or_replace(key, if_broken).await?;
            if !this.may_have_granted_lease(key, database.config().election_timeout()) {
                database.group().end_lease();
            }
            this.resources.counters.count(NodeCounter::Wakes);
            let replica = Arc::new(OpenReplica::new(key, database, place));
            let guard = DatabaseGuard::new(&replica, purpose);
            this.registry.admit(&replica);
            this.configure(&replica);
            guard.group().follow_addresses(&this.nodes.list().members());
            campaign(&this.nodes, &replica);
            drop(lock);
            Ok(guard)
        };
        let span = tracing::error_span!("database", name = %self.catalog.describe(key.uuid));
        tasks
            .run("open a replica", Box::pin(opening.instrument(span)))
            .await?
    }

    /// Applies the settings, and starts the background jobs, once the group is published. The
    /// limit must not apply earlier, or a database that exceeds its limit could not be restored.
    pub(crate) fn configure(&self, replica: &OpenReplica) {
        let key = replica.key();
        let database = replica.database();
        if !self.catalog.is_published(key) {
            return;
        }
        let record = self.catalog.by_uuid(key.uuid);
        database
            .tenant()
            .set_blocks_writes(record.as_ref().is_some_and(|record| record.block_writes));
        database.set_size_limit(record.and_then(|record| record.size_limit_bytes));
        if let Some(operations) = &self.config.databases.operations {
            replica.start_jobs(|| operations.start(key.uuid, &self.catalog, database));
        }
    }

    async fn open_or_replace(&self, key: GroupKey, if_broken: IfBroken) -> Result<Database> {
        let mut opened = self.open_slot(key, false).await;
        let is_broken =
            |opened: &Result<_, Error>| opened.as_ref().is_err_and(ClaimedDirectory::is_corrupt);
        let replaces = if_broken == IfBroken::Replace || mutants::is(Bug::MissingReplicaRecreated);
        let is_new = replaces && is_broken(&opened);
        if is_new {
            self.inventory.set_scrubbed_at(key, None);
            opened = self.open_slot(key, true).await;
        }
        let inventory = &self.inventory;
        match &opened {
            Ok(database) => inventory.record_opening(key, database, is_new),
            Err(error) if is_broken(&opened) => {
                tracing::info!(%error, "this node has no intact replica");
                inventory.mark_broken(key);
                let directory = self.directory.clone();
                let finding = describe_corruption(error);
                blocking(move || directory.record_finding(key, &finding)).await;
            }
            Err(error) => {
                let cause = format!("The replica cannot be opened: {error}.");
                let problem = Problem::warning(cause, FAILURE_REMEDY);
                let problem = inventory.problem(key, Check::Service, problem);
                if inventory.set_problem(key, Some(problem)).is_none() {
                    tracing::warn!(%error, "cannot open the replica");
                }
                inventory.mark_unsettled(key, true);
            }
        }
        // The error omits its cause, which contains paths of the node that a tenant must not see.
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
            // A failure to write the mark is tolerated, so that a full disk does not prevent reads.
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
            // The catalog needs no users, because only hosts can address it.
            DatabaseId::CATALOG => Arc::new(Authorizer::new(None, self.config.memory, || 0)),
            uuid => scope::authorizer(&self.resources.authorizer, &self.catalog, uuid),
        };
        let resources = Resources {
            // The default database runs the tasks that concern the whole cluster.
            on_open: |_| {},
            authorizer,
            statistics: self.statistics.of(key.uuid),
            tenant: match key.uuid {
                DatabaseId::CATALOG => Tenant::with_reserve(),
                uuid => Tenant::named(self.catalog.describe(uuid)),
            },
            ..self.resources.clone()
        };
        self.registry
            .open(key.id, &self.node, &self.config_of(key.id), &resources)
            .await
    }

    /// The configuration of a replica: that of the default database, without the options that
    /// concern the whole cluster.
    pub(crate) fn config_of(&self, id: GroupId) -> DatabaseConfig {
        let default = &self.config.database;
        let mut config = DatabaseConfig {
            data_dir: self.directory.replica(id),

            shares_heartbeats: true,
            // The group's own heartbeats are only a fallback, which many groups may need at once.
            heartbeat: Some((default.heartbeat() * 2).min(default.election_timeout() / 2)),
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

    /// Whether a replica that opens now must withhold its vote. A leader relies on a lease for one
    /// election timeout.
    fn may_have_granted_lease(&self, key: GroupKey, election_timeout: Duration) -> bool {
        let is_recent = |at: &Instant| at.elapsed() <= election_timeout;
        let mut closed = self.closed_alone_at.lock();
        closed.retain(|_, at| is_recent(at));
        is_recent(&self.started_at) || closed.contains_key(&key.id)
    }

    /// Whether `replica` is the only one of its group, and could not open again because one of its
    /// files was deleted. It must stay awake until a scrub has written the file back.
    pub(crate) async fn is_last_copy(&self, replica: &OpenReplica) -> bool {
        let group = replica.database().group();
        let (directory, id) = (self.directory.clone(), replica.key().id);
        group.members().len() == 1
            && group.last_position().is_some()
            && blocking(move || directory.has_lost_files(id)).await
    }

    /// Closes the replica while its leader may still be running.
    pub(crate) async fn close_alone(self: &Arc<Self>, lock: GroupLock) -> Result<GroupLock> {
        // The time must be recorded even if the caller stops waiting, because the close continues.
        let this = Arc::clone(self);
        let closing = async move {
            let id = lock.key.id;
            let closed = this.close(lock, false).await;
            this.closed_alone_at.lock().insert(id, Instant::now());
            closed
        };
        self.tasks
            .run("close a replica alone", Box::pin(closing))
            .await?
    }

    /// Like [`Self::close_alone`], if `replica` is still open and `may_close` holds under the lock.
    pub(crate) async fn close_alone_if(
        self: &Arc<Self>,
        replica: &Arc<OpenReplica>,
        may_close: impl FnOnce() -> bool,
    ) {
        let lock = self.lock(replica.key()).await;
        let open = self.registry.get(replica.key());
        if open.is_some_and(|open| Arc::ptr_eq(&open, replica)) && may_close() {
            drop(self.close_alone(lock).await);
        }
    }

    /// Closes the replica if it is open. Unless it `is_settled`, it is woken again later.
    pub(crate) async fn close(
        self: &Arc<Self>,
        lock: GroupLock,
        is_settled: bool,
    ) -> Result<GroupLock> {
        let this = Arc::clone(self);
        let key = lock.key;
        let Some(replica) = self.registry.get(key) else {
            return Ok(lock);
        };
        let closing = async move {
            replica.stop_jobs().await;
            this.inventory.sample(key, replica.database());
            drop(this.registry.close(key.id).await);
            let has_failed = replica.database().group().has_failed();
            let dir = this.directory.replica(key.id);
            let read = move || (scrub_files::scrubbed_at(&dir), scrub_files::finding(&dir));
            let (scrubbed_at, finding) = blocking(read).await;
            this.inventory.set_scrubbed_at(key, scrubbed_at);
            if let Some(finding) = finding {
                this.inventory.mark_unsettled(key, has_failed);
                this.inventory.add_finding(key, &finding);
            } else if is_settled && !has_failed {
                let directory = this.directory.clone();
                blocking(move || directory.mark_settled(key)).await;
                this.inventory.forget(key);
            } else {
                this.inventory.mark_unsettled(key, has_failed);
            }
            this.registry.remove(key.id);
            replica.release_place();
            lock
        };
        Ok(self.tasks.run("close a replica", Box::pin(closing)).await?)
    }

    /// Whether the files of the replica say that clients could reach its group.
    pub(crate) async fn was_published(&self, key: GroupKey) -> bool {
        let directory = self.directory.clone();
        blocking(move || directory.has_record(key.id).unwrap_or(true)).await
    }

    /// Closes the replica, and moves it to the trash or, if it `is_purged`, deletes it.
    pub(crate) async fn remove(self: &Arc<Self>, key: GroupKey, is_purged: bool) -> Result<()> {
        if let Some(replica) = self.registry.get(key)
            && sql::watchdog::runaways()
                .iter()
                .any(|runaway| runaway.tenant == *replica.database().tenant())
        {
            // Closing would wait for the statement, and so would the removal of other replicas.
            return Err(DatabaseError::unavailable(
                "a cancelled statement still runs",
            ));
        }
        let lock = self.close(self.lock(key).await, true).await?;
        let directory = self.directory.clone();
        let removed = blocking(move || {
            let trashed = directory.trash(key.id)?.filter(|_| is_purged);
            directory.mark_settled(key);
            drop(lock);
            trashed.map_or(Ok(()), std::fs::remove_dir_all)
        });
        removed.await.map_err(DatabaseError::unavailable)?;
        self.inventory.set_scrubbed_at(key, None);
        self.inventory.forget(key);
        Ok(())
    }

    /// Prepares the open replicas for the shutdown of the host, which closes their slots.
    pub(crate) async fn hand_over(&self, deadline: Instant) {
        let open = self.registry.withdraw_all();
        let handovers = open.iter().map(|replica| async {
            // No other leader may follow to upload the last commits.
            replica.archive(ARCHIVE_TIMEOUT).await;
            replica.stop_jobs().await;
            if self.config.database.transfers_leadership_on_close {
                replica.database().group().transfer_leadership(None).await;
            }
        });
        drop(tokio::time::timeout_at(deadline, join_all(handovers)).await);
    }
}

/// Schedules the replica's candidacy. The voters stand one after another, in an order on which
/// all nodes agree, so that the vote is not split.
fn campaign(nodes: &Nodes, replica: &OpenReplica) {
    let group = replica.database().group();
    let voters = group.members().into_iter().filter(|member| member.voter);
    let mut voters: Vec<String> = voters.map(|member| member.name).collect();
    nodes
        .list()
        .sort_by_preference(replica.key().uuid, &mut voters);
    if let Some((turn, _)) = (0..).zip(voters).find(|(_, name)| name == nodes.own()) {
        // A long election timeout stands for slow nodes, and is also the cost of a split vote.
        let config = replica.database().config();
        group.campaign(config.heartbeat().max(config.election_timeout() / 8) * turn);
    }
}

pub(crate) const FAILURE_REMEDY: &str = "Check the node's disk and its log. If you move the \
    replica's directory away, the cluster replaces it.";
/// This many replicas share the endpoint's runtime, which saves each message a change of threads.
const BESIDE_ENDPOINT_MAX: usize = 4;
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(2);
