//! The operations of operators on named databases.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::archiving::archive_now;
use super::catalog_group::CatalogFounder;
use super::catalog_store::CatalogStore;
use super::messages::{FoundCatalog, Refresh};
use super::nodes::Nodes;
use super::reporter::Reporter;
use super::supervisor::Supervisor;
use super::survivors::Survivors;
use crate::catalog::CATALOG_NAME;
use crate::error::{DatabaseError, Result};
use crate::operations::Operations;
use crate::record::{DatabaseId, DatabaseName, DatabaseRecord, DatabaseState, GroupKey, Source};
use crate::registry::Registry;
use replica::Database;
use runtime::requests::RequestError;
use transport::BoxFuture;

/// What a new database starts with.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Seed {
    /// An empty database.
    Empty,
    /// A file that the client loads next; see [`DatabasesAdmin::finish_upload`].
    Upload,
    /// A copy of another database.
    Fork {
        /// The name of the database to copy, which may be `default`.
        source: String,
        /// A time in the source's recovery window. `None` copies the current state.
        at: Option<SystemTime>,
    },
}

/// Where a database that has lost its quorum gets its data.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum RecoverFrom {
    /// The reachable replica with the longest log.
    Survivor,
    /// The newest archived state.
    Archive,
}

/// Creates, changes, deletes and recovers named databases. No method checks a permission.
pub struct DatabasesAdmin {
    default: Database,
    catalog: Arc<CatalogStore>,
    nodes: Arc<Nodes>,
    registry: Arc<Registry>,
    reporter: Arc<Reporter>,
    survivors: Arc<Survivors>,
    catalog_founder: Arc<CatalogFounder>,
    supervisor: Arc<Supervisor>,
    operations: Option<Arc<dyn Operations>>,
}

impl DatabasesAdmin {
    #[expect(clippy::too_many_arguments, reason = "each has a type of its own")]
    pub(crate) fn new(
        default: &Database,
        catalog: &Arc<CatalogStore>,
        nodes: &Arc<Nodes>,
        registry: &Arc<Registry>,
        reporter: &Arc<Reporter>,
        survivors: &Arc<Survivors>,
        catalog_founder: &Arc<CatalogFounder>,
        supervisor: &Arc<Supervisor>,
        operations: Option<Arc<dyn Operations>>,
    ) -> Self {
        Self {
            default: default.clone(),
            catalog: Arc::clone(catalog),
            nodes: Arc::clone(nodes),
            registry: Arc::clone(registry),
            reporter: Arc::clone(reporter),
            survivors: Arc::clone(survivors),
            catalog_founder: Arc::clone(catalog_founder),
            supervisor: Arc::clone(supervisor),
            operations,
        }
    }

    /// Creates a database, and waits until it serves. The first one also creates the catalog.
    pub fn create(
        &self,
        name: DatabaseName,
        seed: Seed,
        size_limit_bytes: Option<u64>,
    ) -> BoxFuture<'_, Result<Arc<DatabaseRecord>>> {
        Box::pin(async move {
            let mut record = DatabaseRecord::new(DatabaseId::generate(&name), name, Source::Empty);
            record.size_limit_bytes = size_limit_bytes;
            record.awaits_upload = seed == Seed::Upload;
            let mut timeout = CREATE_TIMEOUT;
            if let Seed::Fork { source, at } = seed {
                let parent = self.parent(&source, at).await?;
                record.parent = parent.as_ref().map(|parent| parent.name.clone());
                record.source = Some(Source::Fork {
                    parent: parent.map(|parent| parent.uuid),
                    at,
                });
                timeout = COPY_TIMEOUT;
            }
            if self.default.group().catalog().is_none() {
                self.found_catalog(false).await?;
            }
            let records_max = self.default.config().memory.databases();
            if self.catalog.count() >= records_max {
                return Err(DatabaseError::Invalid(format!(
                    "-memory-limit allows {records_max} databases; raise it, or purge deleted ones"
                )));
            }
            if !self.catalog.put(&record).await? {
                return Err(DatabaseError::Exists(record.name.to_string()));
            }
            let created = self.catalog.wait_founded(&record, timeout).await?;
            if created.deleted_at.is_some() {
                let cause = created
                    .failure
                    .as_deref()
                    .unwrap_or("it was deleted meanwhile");
                return Err(DatabaseError::Invalid(format!(
                    "cannot create \"{}\": {cause}",
                    record.name
                )));
            }
            Ok(created)
        })
    }

    /// Describes the archived timelines of a database, which may be `default`, without waking it.
    /// Returns `None` if this node has no archive.
    pub async fn timelines(&self, name: &str) -> Result<Option<serde_json::Value>> {
        let source = match name {
            "default" => None,
            name => Some(self.catalog.find(name).await?.uuid),
        };
        match &self.operations {
            Some(operations) => operations.timelines(source).await,
            None => Ok(None),
        }
    }

    /// The source of a fork, or `None` for the default database.
    async fn parent(
        &self,
        name: &str,
        at: Option<SystemTime>,
    ) -> Result<Option<Arc<DatabaseRecord>>> {
        if at.is_some_and(|at| at < UNIX_EPOCH) {
            return Err(DatabaseError::Invalid(
                "the time of the fork is before 1970".to_owned(),
            ));
        } else if at.is_some_and(|at| at > SystemTime::now() + CLOCK_SKEW_MAX) {
            // The newest state would contain the very mistake that the client wants to undo.
            return Err(DatabaseError::Invalid(
                "the time of the fork is in the future; check its time zone, or omit it".to_owned(),
            ));
        } else if name == "default" {
            return Ok(None);
        }
        let parent = self
            .catalog
            .founded(self.catalog.current(name).await?.uuid)
            .await?;
        if parent.awaits_upload {
            return Err(DatabaseError::Invalid(format!(
                "database {name:?} still awaits its upload"
            )));
        }
        Ok(Some(parent))
    }

    async fn found_catalog(&self, is_recovery: bool) -> Result<()> {
        self.default.catch_up(ANNOUNCE_TIMEOUT).await?;
        let leader = self
            .default
            .monitor()
            .leader()
            .ok_or(RequestError::LeaderNotFound)?;
        let local = Box::pin(self.catalog_founder.found(is_recovery));
        let request = FoundCatalog { is_recovery };
        self.nodes
            .call_or(&leader.name, &request, COPY_TIMEOUT, local)
            .await?;
        Ok(self.default.catch_up(ANNOUNCE_TIMEOUT).await?)
    }

    /// Lets clients use a database that was created with [`Seed::Upload`].
    pub async fn finish_upload(&self, uuid: DatabaseId) -> Result<()> {
        let replica = self
            .catalog
            .by_uuid(uuid)
            .and_then(|record| self.registry.get(record.key()?));
        let mut index = 0;
        if let Some(replica) = replica {
            replica.database().catch_up(CREATE_TIMEOUT).await?;
            index = replica.database().group().applied_index();
        }
        let finish = |record: &mut DatabaseRecord| {
            record.awaits_upload = false;
            record.seed_index = index.max(record.seed_index);
        };
        self.change(uuid, &finish).await.map(drop)
    }

    /// Deletes a database, and revokes its tokens. With `purge`, its files and its archive are not
    /// retained, and the name may be that of a deleted database.
    pub async fn delete(&self, name: &str, purge: bool) -> Result<()> {
        let record = match self.catalog.current(name).await {
            Err(DatabaseError::NotFound(_)) if purge => {
                let deleted = self.last_deleted(name)?;
                // A client that repeats its request must not destroy an older database too.
                let is_newer = |other: &DatabaseRecord| {
                    other.name == deleted.name && other.deleted_at > deleted.deleted_at
                };
                if !self.catalog.select(is_newer).is_empty() {
                    return Err(DatabaseError::Invalid(format!(
                        "{name:?} has just been purged; to purge an older database of that name, \
                         repeat the request in a minute"
                    )));
                }
                deleted
            }
            found => found?,
        };
        let delete = |record: &mut DatabaseRecord| {
            if purge || record.state() == DatabaseState::Creating {
                record.purge();
            }
            record.deleted_at = Some(SystemTime::now());
            record.revoke_tokens();
        };
        self.change(record.uuid, &delete).await.map(drop)
    }

    /// Brings back the most recently deleted database of this name.
    pub async fn undelete(&self, name: &str) -> Result<Arc<DatabaseRecord>> {
        self.catalog.refresh_if_any().await?;
        if self.catalog.get(name).is_some() {
            return Err(DatabaseError::Exists(name.to_owned()));
        }
        let undelete = |record: &mut DatabaseRecord| {
            record.deleted_at = record.deleted_at.filter(|_| record.is_purged);
        };
        let record = self
            .change(self.last_deleted(name)?.uuid, &undelete)
            .await?;
        Some(record)
            .filter(|record| !record.is_purged)
            .ok_or(DatabaseError::NotFound(name.to_owned()))
    }

    /// Sets or removes the size limit. A database above its limit can still shrink.
    pub async fn set_size_limit(
        &self,
        name: &str,
        bytes: Option<u64>,
    ) -> Result<Arc<DatabaseRecord>> {
        self.change(self.catalog.current(name).await?.uuid, &|record| {
            record.size_limit_bytes = bytes;
        })
        .await
    }

    /// Makes all tokens of a database invalid.
    pub async fn revoke_tokens(&self, name: &str) -> Result<()> {
        self.change(
            self.catalog.current(name).await?.uuid,
            &DatabaseRecord::revoke_tokens,
        )
        .await
        .map(drop)
    }

    /// Gives a database that has lost its quorum new replicas. Returns what may have been lost.
    pub fn recover<'a>(
        &'a self,
        name: &'a str,
        from: RecoverFrom,
    ) -> BoxFuture<'a, Result<String>> {
        Box::pin(async move {
            let invalid =
                |why: &str| DatabaseError::Invalid(format!("cannot recover {name:?}: {why}"));
            if name == CATALOG_NAME {
                if matches!(from, RecoverFrom::Archive) {
                    return Err(invalid(
                        "the source of the catalog cannot be chosen; omit it",
                    ));
                }
                self.found_catalog(true).await?;
                return Ok(CATALOG_RECOVERED.to_owned());
            }
            let record = self.catalog.current(name).await?;
            let group = record.group;
            let mut best = None;
            if let Some(id) = group {
                let key = GroupKey {
                    uuid: record.uuid,
                    id,
                };
                best = self
                    .survivors
                    .best(key, record.holders().cloned().collect())
                    .await?;
                let is_intact = record.target.is_empty()
                    && self.reporter.poll().await.has_quorum(&record.nodes, id);
                if record.source.is_none()
                    && (is_intact || best.as_ref().is_some_and(|survivor| survivor.1.has_quorum))
                {
                    return Err(invalid("it has a quorum"));
                }
            } else if record.state() == DatabaseState::Creating {
                return Err(invalid("it is being created"));
            }
            let (origin, source) = match (best.zip(group), from) {
                (_, RecoverFrom::Archive) => ("the archive".to_owned(), Source::Archive),
                (Some(((node, _), group)), _) => (
                    format!("the replica on node {node}"),
                    Source::Survivor { group, node },
                ),
                (None, _) => {
                    return Err(invalid("no intact replica is reachable; use the archive"));
                }
            };
            let replace = |record: &mut DatabaseRecord| {
                if record.group == group {
                    record.tombstones.append(&mut record.attempt);
                    record.source = Some(source.clone());
                    record.is_wanted = true;
                    record.failure = None;
                }
            };
            let record = self.change(record.uuid, &replace).await?;
            let record = self.catalog.wait_founded(&record, COPY_TIMEOUT).await?;
            if record.group == group || record.deleted_at.is_some() {
                return Err(invalid(
                    record.failure.as_deref().unwrap_or("it was deleted"),
                ));
            }
            Ok(format!(
                "Recovered {name} from {origin}. Acknowledged writes that had not reached \
                 {origin} are lost."
            ))
        })
    }

    /// Waits until a member can be removed without harm to a named database. A reachable node has
    /// its replicas moved away first, which continues for a minute after the last call.
    pub fn drain<'a>(&'a self, node: &'a str, timeout: Duration) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let deadline = Instant::now() + timeout;
            if self.default.group().catalog().is_none() {
                return Ok(());
            }
            loop {
                self.catalog.refresh_if_any().await?;
                let nodes = self.reporter.poll().await;
                let has_others = nodes
                    .0
                    .iter()
                    .any(|(name, other)| name != node && other.member.voter);
                if !nodes.0.contains_key(node) || !has_others {
                    return Ok(());
                }
                let held = self.catalog.select(|record| {
                    record
                        .holders()
                        .chain(&record.target)
                        .any(|holder| holder == node)
                });
                let needs_node = |record: &&Arc<DatabaseRecord>| {
                    record.deleted_at.is_none()
                        && record
                            .key()
                            .is_some_and(|key| !nodes.has_quorum(&record.nodes, key.id))
                };
                if let Some(record) = held.iter().find(needs_node) {
                    return Err(DatabaseError::Invalid(format!(
                        "database \"{}\" has no quorum, and a replica on node {node}; start its \
                         nodes or recover it first, or force the removal",
                        record.name
                    )));
                }
                let members = self
                    .catalog
                    .attached()
                    .map(|catalog| catalog.group().members());
                let votes = members.is_none_or(|members| {
                    members
                        .iter()
                        .any(|member| member.name == node && member.voter)
                });
                // A deleted database that cannot move would hold the node until it is purged.
                let is_awaited = |record: &&Arc<DatabaseRecord>| {
                    record.deleted_at.is_none()
                        || record
                            .key()
                            .is_some_and(|key| nodes.has_quorum(&record.nodes, key.id))
                };
                let left = held.iter().filter(is_awaited).count().max(votes.into());
                if !nodes.is_reachable(node) {
                    return Ok(());
                }
                let lapse = if left == 0 {
                    ANNOUNCE_TIMEOUT
                } else {
                    DRAIN_LAPSE
                };
                self.reporter.mark_draining(node, lapse);
                if left == 0 {
                    return Ok(());
                } else if Instant::now() + DRAIN_INTERVAL >= deadline {
                    return Err(DatabaseError::Draining {
                        node: node.to_owned(),
                        left,
                    });
                }
                sleep(DRAIN_INTERVAL).await;
            }
        })
    }

    /// Has the reachable nodes among `names` refresh their catalog. Returns the nodes that failed.
    async fn announce(&self, mut names: Vec<String>) -> Vec<String> {
        let nodes = self.nodes.list();
        names.retain(|name| nodes.is_reachable(name));
        let refreshed = join_all(names.iter().map(|name| {
            let local = Box::pin(self.supervisor.refresh());
            self.nodes.call_or(name, &Refresh, ANNOUNCE_TIMEOUT, local)
        }))
        .await;
        let failed = names
            .into_iter()
            .zip(refreshed)
            .filter(|refresh| refresh.1.is_err());
        failed.map(|refresh| refresh.0).collect()
    }

    fn last_deleted(&self, name: &str) -> Result<Arc<DatabaseRecord>> {
        let is_meant = |record: &DatabaseRecord| {
            record.name.as_str() == name && record.deleted_at.is_some() && !record.is_purged
        };
        let last = self
            .catalog
            .select(is_meant)
            .into_iter()
            .max_by_key(|record| record.deleted_at);
        last.ok_or(DatabaseError::NotFound(name.to_owned()))
    }

    /// Changes a record, and waits briefly until all reachable nodes and the archive have it.
    fn change<'a>(
        &'a self,
        uuid: DatabaseId,
        change: &'a (dyn Fn(&mut DatabaseRecord) + Sync),
    ) -> BoxFuture<'a, Result<Arc<DatabaseRecord>>> {
        Box::pin(async move {
            let record = self.catalog.update(uuid, change).await?;
            let names: Vec<String> = self.nodes.list().0.keys().cloned().collect();
            let mut stale = self.announce(names.clone()).await;
            if !stale.is_empty() {
                // A node that has just stopped still counts as reachable until the next poll.
                self.reporter.poll().await;
                stale = self.announce(stale).await;
            }
            if !stale.is_empty() {
                return Err(DatabaseError::Pending(format!(
                    "the change is stored, but not in effect on node {}; repair or stop those \
                     nodes",
                    stale.join(", node ")
                )));
            }
            if let Some(key) = self
                .catalog
                .key()
                .filter(|_| self.default.config().is_archived)
            {
                archive_now(&self.nodes, &self.registry, key, &names).await;
            }
            Ok(record)
        })
    }
}

const CATALOG_RECOVERED: &str = "Recovered the catalog. Its last changes may be lost: check the \
                                 list of databases, and repeat recent revocations of tokens.";
const CREATE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a client waits for a fork or a recovery. A slower one continues without the client.
const COPY_TIMEOUT: Duration = Duration::from_secs(10 * 60);
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(5);
/// How far a client's clock may be ahead of this node's.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);
const DRAIN_INTERVAL: Duration = Duration::from_millis(250);
const DRAIN_LAPSE: Duration = Duration::from_secs(60);
