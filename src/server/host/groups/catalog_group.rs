//! Bootstraps the Raft group of the catalog, keeps it open, and gives it the members of the
//! cluster.
//!
//! The settings of the default database name the group. They also name the cluster that
//! bootstrapped it, so a cluster that was restored or recovered with `peers.json` knows that it
//! needs a new one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::bootstrap::Bootstrapper;
use super::moves::Mover;
use super::seeds::is_recovered;
use crate::catalog::store::CatalogStore;
use crate::error::{DatabaseError, Result};
use crate::lifecycle::eviction::Policy;
use crate::lifecycle::machine::IfBroken;
use crate::lifecycle::open_replica::DatabaseGuard;
use crate::lifecycle::reporter::Reporter;
use crate::lifecycle::table::ReplicaTable;
use crate::operations::Operations;
use crate::peers::messages::{Bootstrap, Discard, RecoverCatalog, RecoverFrom};
use crate::peers::nodes::{NodeList, Nodes};
use crate::record::{DatabaseId, GroupKey, Source};
use crate::recovery::comparison::{Copies, has_archived_databases};
use crate::recovery::survivors::Survivors;
use wallaby_replica::Database;
use wallaby_runtime::requests::RequestError;
use wallaby_runtime::tasks::Tasks;
use wallaby_transport::GroupId;
use wallaby_wal::{CatalogLocation, ClusterId};

/// Bootstraps the catalog, one attempt at a time.
pub(crate) struct CatalogBootstrapper {
    default: Database,
    catalog: Arc<CatalogStore>,
    nodes: Arc<Nodes>,
    reporter: Arc<Reporter>,
    survivors: Arc<Survivors>,
    operations: Option<Arc<dyn Operations>>,
    bootstrapper: Arc<Bootstrapper>,
    tasks: Tasks,
    /// The lock is held during each attempt.
    attempt: tokio::sync::Mutex<()>,
    /// Ends an automatic attempt's wait for the store, because an operator has asked.
    preempted: tokio::sync::Notify,
    last_error: parking_lot::Mutex<Option<DatabaseError>>,
}

/// Where a new catalog comes from.
struct Choice {
    /// The node that fetches the data.
    bootstrapper: String,
    source: Source,
}

impl CatalogBootstrapper {
    #[expect(clippy::too_many_arguments, reason = "each has a type of its own")]
    pub(crate) fn new(
        default: &Database,
        catalog: &Arc<CatalogStore>,
        nodes: &Arc<Nodes>,
        reporter: &Arc<Reporter>,
        survivors: &Arc<Survivors>,
        operations: Option<Arc<dyn Operations>>,
        bootstrapper: &Arc<Bootstrapper>,
        tasks: &Tasks,
    ) -> Arc<Self> {
        Arc::new(Self {
            default: default.clone(),
            catalog: Arc::clone(catalog),
            nodes: Arc::clone(nodes),
            reporter: Arc::clone(reporter),
            survivors: Arc::clone(survivors),
            operations,
            bootstrapper: Arc::clone(bootstrapper),
            tasks: tasks.clone(),
            attempt: tokio::sync::Mutex::default(),
            preempted: tokio::sync::Notify::new(),
            last_error: parking_lot::Mutex::default(),
        })
    }

    /// Bootstraps the catalog, unless it exists and needs no recovery. This node must lead the
    /// default database. Returns advice for the operator, if a catalog was bootstrapped. Serves
    /// `FoundCatalog` and [`RecoverCatalog`].
    pub(crate) async fn bootstrap(
        self: &Arc<Self>,
        recovery: Option<RecoverCatalog>,
    ) -> Result<Option<String>> {
        if recovery.is_some() {
            self.preempted.notify_waiters();
        }
        let this = Arc::clone(self);
        let bootstrap = async move {
            let _attempt = this.attempt.lock().await;
            let bootstrapped = this.bootstrap_unless_present(recovery).await;
            *this.last_error.lock() = bootstrapped.clone().err();
            bootstrapped
        };
        // The bootstrap runs as a task, so that a client's disconnect leaves no half-bootstrapped
        // group.
        self.tasks
            .run("bootstrap the catalog", Box::pin(bootstrap))
            .await?
    }

    async fn bootstrap_unless_present(
        &self,
        recovery: Option<RecoverCatalog>,
    ) -> Result<Option<String>> {
        let default = &self.default;
        default.catch_up(Policy::LEADER_TIMEOUT).await?;
        default.restoring().check_restored()?;
        let old = default.group().catalog();
        if self.catalog.key().is_some() && recovery.is_none() {
            return Ok(None);
        }
        let list = self.reporter.poll().await;
        let voters = list.0.values().filter(|node| node.member.voter);
        let reachable = voters
            .clone()
            .filter(|node| list.is_healthy(&node.member.name));
        let mut nodes: Vec<String> = reachable.map(|node| node.member.name.clone()).collect();
        if !default.is_leader() {
            return Err(RequestError::LeaderNotFound.into());
        } else if nodes.len() * 2 <= voters.count() {
            return Err(DatabaseError::unavailable(super::placement::TOO_FEW_VOTERS));
        }
        let chosen = match old {
            Some(old) => {
                self.choose_copy(GroupId(old.group.0), &list, recovery)
                    .await?
            }
            None => self.choose_first(recovery).await?,
        };
        let Some(Choice {
            bootstrapper,
            source,
        }) = chosen
        else {
            return Ok(None);
        };
        nodes.retain(|name| *name != bootstrapper);
        nodes.insert(0, bootstrapper.clone());
        let key = GroupKey::generate(DatabaseId::CATALOG);
        tracing::info!(?source, "bootstrapping the catalog of databases");
        let plan = Bootstrap {
            key,
            source,
            nodes: nodes.clone(),
        };
        if let Err(error) = self.bootstrapper.delegate(plan).await {
            for name in &nodes {
                let local = Box::pin(self.bootstrapper.discard(key));
                drop(
                    self.nodes
                        .call_or(name, &Discard(key), INTERVAL, local)
                        .await,
                );
            }
            return Err(error);
        }
        let cluster = default.archiving().applied_state()?.cluster;
        let location = CatalogLocation {
            cluster,
            group: ClusterId(key.id.0),
        };
        default.group().set_catalog(old, location).await?;
        Ok(Some(format!(
            "Check the list of databases, and repeat recent deletions, revocations and rotations \
             of the signing key. Tokens stay valid, unless the recovered list lacked their \
             database; the log of node {bootstrapper} would then name it as adopted."
        )))
    }

    /// Chooses the bootstrapper and the source if the default database knows of no catalog. The
    /// nodes in `peers.json` may have missed its bootstrap.
    async fn choose_first(&self, recovery: Option<RecoverCatalog>) -> Result<Option<Choice>> {
        let unknown = |error| {
            DatabaseError::Unavailable(format!(
                "the archive may have databases that the surviving nodes lack, and cannot be read \
                 ({error}); repair it, or run `wallaby recover --from survivor`"
            ))
        };
        if self.default.config().is_archived && is_recovered(&self.default).await? {
            if matches!(recovery, Some(RecoverCatalog(Some(RecoverFrom::Survivor)))) {
                return Ok(Some(self.without_survivor(Source::Empty)));
            } else if has_archived_databases(self.operations.as_deref())
                .await
                .map_err(unknown)?
            {
                return Ok(Some(self.without_survivor(Source::Archive)));
            }
        }
        Ok(recovery
            .is_none()
            .then(|| self.without_survivor(Source::Empty)))
    }

    fn without_survivor(&self, source: Source) -> Choice {
        Choice {
            bootstrapper: self.nodes.own().clone(),
            source,
        }
    }

    /// Chooses the bootstrapper and the source that replace `group`, unless that has a quorum.
    async fn choose_copy(
        &self,
        group: GroupId,
        nodes: &NodeList,
        recovery: Option<RecoverCatalog>,
    ) -> Result<Option<Choice>> {
        let key = GroupKey {
            uuid: DatabaseId::CATALOG,
            id: group,
        };
        if recovery.is_none() && nodes.0.values().any(|node| !node.is_reachable) {
            return Err(DatabaseError::unavailable(
                "a member that may have the catalog is unreachable",
            ));
        }
        let preempted = self.preempted.notified();
        let is_automatic = recovery.is_none();
        let from = recovery.and_then(|recovery| recovery.0);
        let roster = &self.nodes.roster();
        let found = self.survivors.find(roster, Some(key)).await?;
        let is_current = self.catalog.key().is_some();
        if is_current && found.iter().any(|(_, replica)| replica.has_quorum) {
            return Ok(None);
        }
        let (nodes, operations) = ((&*self.survivors, roster), self.operations.as_deref());
        let copies = tokio::select! {
            copies = Copies::gather(nodes, operations, Some(key), found, from.as_ref()) => copies?,
            () = preempted, if is_automatic => {
                return Err(DatabaseError::unavailable("an operator is recovering the catalog"));
            }
        };
        let Some((first, _)) = copies.replicas().first() else {
            let is_own = is_current || is_recovered(&self.default).await?;
            let source = match from {
                Some(RecoverFrom::Survivor) => Source::Empty,
                None if is_own && !self.default.config().is_archived => {
                    return Err(DatabaseError::Invalid(
                        "no replica of the catalog is reachable; start a node that has one, or add \
                         `--from survivor` to rebuild it from the databases, without their tokens"
                            .to_owned(),
                    ));
                }
                _ => Source::Archive,
            };
            return Ok(Some(self.without_survivor(source)));
        };
        let choice = copies.choose(from.as_ref(), true);
        let choice = choice.map_err(|obstacle| DatabaseError::Invalid(obstacle.to_string()))?;
        let node = choice.replica().map(|(node, _)| node.clone());
        Ok(Some(Choice {
            bootstrapper: node.clone().unwrap_or_else(|| first.clone()),
            source: node.map_or(Source::Archive, |node| Source::Survivor { group, node }),
        }))
    }

    /// After `peers.json`, recovers a catalog that was bootstrapped while the listed nodes were
    /// down. Ends as soon as the cluster is known to have a catalog, or to need none.
    pub(crate) async fn recover_missed(self: Arc<Self>) {
        while self.default.config().is_archived {
            self.default.wait_elected().await;
            let is_missed = async {
                Result::<_>::Ok(
                    self.default.group().catalog().is_none()
                        && is_recovered(&self.default).await?
                        && has_archived_databases(self.operations.as_deref()).await?,
                )
            };
            match is_missed.await {
                Ok(false) => return,
                Ok(true) => drop(self.bootstrap(None).await),
                // The checks of the archive report the store's failure.
                Err(_) => {}
            }
            sleep(INTERVAL * 3).await;
        }
    }

    /// Why the last attempt has failed.
    pub(crate) fn last_error(&self) -> Option<DatabaseError> {
        self.last_error.lock().clone()
    }
}

/// Keeps this node's replica open, and the copy in memory current. Runs until the host closes.
pub(crate) async fn follow(
    default: Database,
    catalog: Arc<CatalogStore>,
    table: Arc<ReplicaTable>,
    bootstrapper: Arc<CatalogBootstrapper>,
) {
    let mut location = default.group().wait_catalog(None).await;
    loop {
        let following = async {
            match catalog.key() {
                Some(key) => {
                    // If there is no intact replica, the catalog's leader prepares one.
                    if let Ok(guard) = table.open(key, IfBroken::Fail).await {
                        read_changes(&catalog, key, &guard).await;
                    }
                }
                // The error needs no logging, because the health check reports it.
                None if default.is_leader() && bootstrapper.bootstrap(None).await.is_err() => {
                    sleep(INTERVAL * 3).await;
                }
                None => {}
            }
            catalog.attach(None);
            sleep(INTERVAL / 5).await;
        };
        tokio::select! {
            () = following => {}
            changed = default.group().wait_catalog(Some(location)) => {
                location = changed;
                catalog.attach(None);
            }
        }
    }
}

/// Checkpoints the default database when the catalog moves. Until then only the log has the new
/// location, and a recovery without that log would miss all named databases. Never returns.
pub(crate) async fn save_location(default: Database) {
    let mut saved = default.group().catalog();
    loop {
        saved = Some(default.group().wait_catalog(saved).await);
        // The location is visible shortly before its entry counts as applied.
        drop(default.catch_up(INTERVAL).await);
        while let Err(error) = default.admin().checkpoint().await {
            tracing::debug!(%error, "cannot save the location of the catalog yet");
            sleep(INTERVAL * 3).await;
        }
    }
}

/// Applies each change of the catalog's replica to the copy in memory, until the replica closes.
async fn read_changes(catalog: &CatalogStore, key: GroupKey, replica: &DatabaseGuard) {
    catalog.attach(Some((key, replica.replica().database().clone())));
    let is_open = || !replica.replica().is_closing();
    // A new replica replays states that are long gone, so the copy waits until the replica has
    // caught up. A voter is at most a little behind, and is read even without a leader.
    while is_open() && catalog.refresh().await.is_err() && !replica.group().is_voter() {
        sleep(INTERVAL / 5).await;
    }
    while is_open() {
        let index = replica.group().applied_index();
        if let Err(error) = catalog.reload(replica).await {
            tracing::debug!(%error, "cannot read the catalog; retrying");
        }
        replica.group().wait_applied_after(index, INTERVAL).await;
    }
}

/// On the catalog's leader, mirrors the membership of the cluster. Runs until the host closes.
pub(crate) async fn mirror_members(
    catalog: Arc<CatalogStore>,
    nodes: Arc<Nodes>,
    table: Arc<ReplicaTable>,
    mover: Arc<Mover>,
) {
    loop {
        sleep(INTERVAL).await;
        if let Err(error) = change_members(&catalog, &nodes, &table, &mover).await {
            tracing::debug!(%error, "cannot change the members of the catalog; retrying");
        }
    }
}

async fn change_members(
    catalog: &CatalogStore,
    nodes: &Nodes,
    table: &ReplicaTable,
    mover: &Mover,
) -> Result<()> {
    let Some(replica) = catalog.key().and_then(|key| table.get(key)) else {
        return Ok(());
    };
    let group = replica.database().group();
    let nodes = nodes.list();
    let Some(term) = group.leading_term() else {
        return Ok(());
    };
    let current = group.members();
    // A node that could not catch up gets neither a replica nor a vote.
    let wanted = nodes.0.iter().filter_map(|(name, node)| {
        let known = current
            .iter()
            .filter(|member| member.name == *name)
            .max_by_key(|member| member.voter);
        let votes = node.member.voter && !nodes.is_draining(name);
        if nodes.is_healthy(name) {
            Some((name, node.report.catalog_raft_id, votes))
        } else {
            known.map(|member| (name, Some(member.raft_id), member.voter && votes))
        }
    });
    let wanted: BTreeSet<_> = wanted.collect();
    if wanted
        == current
            .iter()
            .map(|member| (&member.name, Some(member.raft_id), member.voter))
            .collect()
    {
        return Ok(());
    }
    let names: Vec<String> = wanted.iter().map(|member| member.0.clone()).collect();
    let mut members = mover.prepare_all(replica.key(), &names, &current).await?;
    for (member, (_, _, votes)) in members.iter_mut().zip(wanted) {
        member.voter = votes;
    }
    Ok(group.set_members(term, &members).await?)
}

const INTERVAL: Duration = Duration::from_secs(1);
