//! The named databases of a cluster: [`Databases`] finds, wakes and administers them.
//!
//! Each module uses only those before it:
//!
//! | Modules | Responsibility |
//! |---|---|
//! | `tables`, `catalog_store` | the catalog as a database, and its copy in memory |
//! | `statistics` | this node's statement statistics |
//! | `messages`, `nodes` | requests between hosts; the members and their reports |
//! | `directory`, `inventory`, `open_replica`, `replicas` | this node's replicas |
//! | `context` | all of the above |
//! | `waking`, `sleep` | opening and closing a whole group |
//! | `moves`, `founding`, `survivors` | changing a group's members; starting a group |
//! | `supervisor`, `sleepers` | each node's care for its open and its sleeping replicas |
//! | `placement`, `catalog_group`, `reconciler` | the decisions of the catalog's leader |
//! | `top` | the statement statistics of all nodes |
//! | `summary`, `service`, `admin` | status; requests of peers; requests of operators |
//! | `decoders` | entry points for a fuzz target |

pub(crate) mod admin;
mod catalog_group;
mod catalog_store;
mod context;
pub(crate) mod decoders;
mod directory;
mod founding;
mod inventory;
pub(crate) mod messages;
mod moves;
mod nodes;
pub(crate) mod open_replica;
mod placement;
mod reconciler;
mod replicas;
mod service;
mod sleep;
mod sleepers;
pub(crate) mod statistics;
pub(crate) mod summary;
mod supervisor;
mod survivors;
mod tables;
pub(crate) mod top;
mod waking;

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::catalog::{Catalog, Records};
use crate::config::HostConfig;
use crate::error::{DatabaseError, Result};
use crate::record::{DatabaseId, DatabaseRecord};
use crate::slots::Slots;
use catalog_store::CatalogStore;
use context::Context;
use messages::Purpose;
use nodes::Nodes;
use open_replica::DatabaseGuard;
use replica::{Database, Resources};
use replicas::Replicas;
use runtime::blocking::blocking;
use statistics::{StatisticsAction, StatisticsScope};
use summary::DatabasesSummary;
use top::ClusterStatistics;
use transport::GroupId;
use transport::{BoxFuture, Endpoint, Peer};

/// The named databases, through any node. No method checks a permission, and each fails with a
/// [`DatabaseError`].
#[derive(Clone)]
pub struct Databases(Arc<Context>);

/// Where a request for a database is served.
pub enum Location {
    /// On this node.
    Here(DatabaseGuard),
    /// On one of these nodes, of which the first is the most promising.
    Elsewhere(Vec<String>),
}

impl Databases {
    /// Must be called on the Raft runtime.
    pub(crate) async fn start(
        config: &Arc<HostConfig>,
        resources: &Resources,
        slots: &Arc<Slots>,
        default: &Database,
    ) -> Self {
        let catalog = Catalog::default();
        let tasks = default.group().new_tasks();
        let nodes = Nodes::new(default, &resources.endpoint);
        let replicas = Replicas::new(config, &nodes.own, resources, slots, &catalog, &tasks);
        let scratch = replicas.directory.scratch();
        // It exists only after a crash.
        drop(blocking(|| std::fs::remove_dir_all(scratch)).await);
        let context = Arc::new(Context {
            config: config.databases.clone(),
            has_users: config.credential_store.is_some(),
            default: default.clone(),
            store: CatalogStore::new(catalog.clone()),
            wakes: Semaphore::new((replicas.open_max / 4).clamp(1, WAKES_MAX)),
            gatherings: top::Gatherings::new(),
            catalog_founding: tokio::sync::Mutex::default(),
            draining: Mutex::default(),
            catalog,
            nodes,
            replicas,
            tasks,
        });
        service::start(&context);
        Self(context)
    }

    /// Stops all tasks, and hands over leadership. The host closes the slots afterwards.
    pub(crate) async fn close(&self, deadline: Instant) {
        self.0.nodes.endpoint(messages::HOSTS).close().await;
        let _ = tokio::time::timeout_at(deadline.into(), self.0.tasks.close()).await;
        self.0.store.attach(None);
        self.0.replicas.hand_over(deadline.into()).await;
    }

    /// This node's copy of the catalog.
    #[must_use]
    pub fn catalog(&self) -> &Catalog {
        &self.0.catalog
    }

    /// Makes [`Self::catalog`] reflect every change that was acknowledged before the call.
    pub fn refresh(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let default = &self.0.default;
            if !self.0.catalog.is_loaded() && default.group().catalog().is_none() {
                default.catch_up(WAIT_TIMEOUT / 2).await?;
                default.restoring().check_restored()?;
                if default.group().catalog().is_none() {
                    return Ok(());
                }
            }
            self.0.store.refresh().await
        })
    }

    /// The database with this name. Only an unknown name needs the catalog's leader.
    pub async fn find(&self, name: &str) -> Result<Arc<DatabaseRecord>> {
        self.0.store.refresh_if_cut_off().await;
        match self.0.catalog.get(name) {
            Some(record) => Ok(record),
            None => self.current(name).await,
        }
    }

    async fn current(&self, name: &str) -> Result<Arc<DatabaseRecord>> {
        self.refresh().await?;
        self.0
            .catalog
            .get(name)
            .ok_or_else(|| DatabaseError::NotFound(name.to_owned()))
    }

    /// All databases by name, with the deleted ones that can be brought back.
    pub async fn list(&self) -> Result<Vec<Arc<DatabaseRecord>>> {
        self.refresh().await?;
        let mut records = self.0.catalog.select(|record| !record.is_purged);
        records.sort_by(|a, b| (&a.name, a.deleted_at).cmp(&(&b.name, b.deleted_at)));
        Ok(records)
    }

    /// Wakes the database if this node is to serve it, and otherwise names the nodes that are.
    pub fn locate(&self, uuid: DatabaseId) -> BoxFuture<'_, Result<Location>> {
        Box::pin(async move {
            let context = &self.0;
            let own = &self.0.nodes.own;
            if let Some(reason) = context.default.group().removal_reason() {
                return Err(DatabaseError::Unavailable(reason));
            }
            let record = self.founded(uuid).await?;
            let mut failure = None;
            if self.should_serve(&record) {
                match waking::wake(context, &record, Purpose::Client).await {
                    Ok(guard)
                        if guard.group().is_voter()
                            && guard.group().applied_index() >= record.seed_index =>
                    {
                        context.configure(&guard.replica);
                        return Ok(Location::Here(guard));
                    }
                    woken => failure = woken.err(),
                }
            }
            let record = self.founded(uuid).await?;
            let nodes = context.nodes.list();
            let mut others: Vec<String> = record
                .holders()
                .filter(|holder| *holder != own)
                .cloned()
                .collect();
            nodes.sort_by_preference(uuid, &mut others);
            others.sort_by_key(|node| {
                (
                    !nodes.is_reachable(node),
                    !nodes.is_healthy(node),
                    record.joining.contains(node),
                    !record.planned().contains(node),
                )
            });
            if others.is_empty() {
                let cause = format!("no replica of database \"{}\" is serving", record.name);
                return Err(failure.unwrap_or(DatabaseError::Unavailable(cause)));
            }
            Ok(Location::Elsewhere(others))
        })
    }

    /// Returns a guard for a write that is acknowledged before it is sent. A move waits for it.
    pub fn guard_queued_write(&self, guard: &DatabaseGuard) -> Result<DatabaseGuard> {
        let mut guard = guard.clone();
        // A move refreshes the catalog before it counts these, so one side notices the other.
        guard.queued_write = Some(guard.replica.queued_writes.subscribe());
        let record = self.0.catalog.by_uuid(guard.replica.key.uuid);
        if guard.is_leader()
            || record.is_some_and(|record| record.planned().contains(&self.0.nodes.own))
        {
            return Ok(guard);
        }
        Err(DatabaseError::unavailable(
            "the database is moving off this node; send the request again",
        ))
    }

    /// A follower that is about to be removed takes no new requests, which it could not finish.
    fn should_serve(&self, record: &DatabaseRecord) -> bool {
        let own = &self.0.nodes.own;
        let open = || {
            self.0
                .replicas
                .get(record.key()?)
                .map(|replica| replica.database.clone())
        };
        if !record.nodes.contains(own) {
            return open().is_some_and(|database| database.group().is_voter())
                && record.joining.contains(own);
        }
        let nodes = self.0.nodes.list();
        let healthy = record.nodes.iter().filter(|node| nodes.is_healthy(node));
        // It would wait for its disk, while the others can serve.
        if !nodes.is_healthy(own)
            && healthy.count() * 2 > record.nodes.len()
            && !open().is_some_and(|database| database.is_leader())
        {
            return false;
        }
        let stays = |name: &String| record.target.contains(name) && nodes.is_reachable(name);
        record.planned().contains(own)
            || open().is_some_and(|database| database.is_leader())
            || !record.nodes.iter().any(stays)
    }

    /// The record of a database that has a group. One that awaits its restore gets it now.
    async fn founded(&self, uuid: DatabaseId) -> Result<Arc<DatabaseRecord>> {
        let missing = || DatabaseError::NotFound(self.0.catalog.describe(uuid));
        let current = || {
            self.0
                .catalog
                .by_uuid(uuid)
                .filter(|record| record.deleted_at.is_none())
        };
        if let Some(record) = current().filter(|record| record.source.is_none()) {
            return Ok(record);
        }
        Box::pin(async {
            self.refresh().await?;
            let record = current().ok_or_else(missing)?;
            if !record.is_wanted {
                let wanted = self
                    .0
                    .store
                    .update(uuid, &|record| record.is_wanted = true)
                    .await;
                wanted.map_err(DatabaseError::unavailable)?;
            }
            self.wait_founded(&record, WAIT_TIMEOUT)
                .await
                .map_err(DatabaseError::unavailable)?;
            current().ok_or_else(missing)
        })
        .await
    }

    /// Waits until the reconciler has given the database a group, or has given up.
    async fn wait_founded(
        &self,
        record: &DatabaseRecord,
        timeout: Duration,
    ) -> Result<Arc<DatabaseRecord>> {
        let has_ended =
            |record: &Arc<DatabaseRecord>| record.source.is_none() || record.failure.is_some();
        let has_ended = |records: &Records| records.by_uuid.get(&record.uuid).is_none_or(has_ended);
        let mut changes = self.0.catalog.0.subscribe();
        drop(tokio::time::timeout(timeout, changes.wait_for(has_ended)).await);
        let name = &record.name;
        let state = record.state().name();
        match self.0.catalog.by_uuid(record.uuid) {
            Some(record) if record.source.is_none() => Ok(record),
            Some(_) => Err(DatabaseError::Pending(format!(
                "the cluster is still {state} database \"{name}\"; see `wallaby status`"
            ))),
            None => Err(DatabaseError::NotFound(name.to_string())),
        }
    }

    /// The state of all databases, or `None` if the cluster has never had a named one.
    #[must_use]
    pub fn summary(&self) -> Option<DatabasesSummary> {
        self.0
            .default
            .group()
            .catalog()
            .map(|_| summary::summarize(&self.0))
    }

    /// Lists or resets the statement statistics of every node that responds within `timeout`.
    pub fn statistics(
        &self,
        scope: StatisticsScope,
        action: StatisticsAction,
        timeout: Duration,
    ) -> BoxFuture<'_, ClusterStatistics> {
        Box::pin(top::gather(&self.0, scope, action, timeout))
    }

    /// A service on the host of the named member, which has a reserved database ID.
    #[must_use]
    pub fn peer(&self, node: &str, service: GroupId) -> Option<Peer> {
        self.0.nodes.peer(node, service).ok()
    }

    /// The endpoint on which this host offers such a service.
    #[must_use]
    pub fn endpoint(&self, service: GroupId) -> Endpoint {
        self.0.nodes.endpoint(service)
    }
}

const WAKES_MAX: usize = 16;
/// How long a request waits for its database to be created or restored.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);
