//! Founds the Raft group of the catalog, keeps it open, and gives it the members of the cluster.
//!
//! The settings of the default database name the group. They also name the cluster that founded it,
//! so a cluster that was restored or recovered with `peers.json` knows that it needs a new one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::catalog_store::CatalogStore;
use super::founding::Founder;
use super::messages::{Discard, Founding, Purpose};
use super::moves::Mover;
use super::nodes::{NodeList, Nodes};
use super::open_replica::DatabaseGuard;
use super::opener::{IfBroken, Opener};
use super::reporter::Reporter;
use super::survivors::Survivors;
use super::waking;
use crate::error::{DatabaseError, Result};
use crate::record::{DatabaseId, GroupKey, Source};
use crate::registry::Registry;
use replica::Database;
use runtime::requests::RequestError;
use runtime::tasks::Tasks;
use transport::GroupId;
use wal::{CatalogLocation, ClusterId};

/// Founds the catalog, one attempt at a time.
pub(crate) struct CatalogFounder {
    default: Database,
    catalog: Arc<CatalogStore>,
    nodes: Arc<Nodes>,
    reporter: Arc<Reporter>,
    survivors: Arc<Survivors>,
    founder: Arc<Founder>,
    tasks: Tasks,
    /// The error of the last attempt. The lock is held during each attempt.
    last_error: tokio::sync::Mutex<Option<DatabaseError>>,
}

impl CatalogFounder {
    pub(crate) fn new(
        default: &Database,
        catalog: &Arc<CatalogStore>,
        nodes: &Arc<Nodes>,
        reporter: &Arc<Reporter>,
        survivors: &Arc<Survivors>,
        founder: &Arc<Founder>,
        tasks: &Tasks,
    ) -> Arc<Self> {
        Arc::new(Self {
            default: default.clone(),
            catalog: Arc::clone(catalog),
            nodes: Arc::clone(nodes),
            reporter: Arc::clone(reporter),
            survivors: Arc::clone(survivors),
            founder: Arc::clone(founder),
            tasks: tasks.clone(),
            last_error: tokio::sync::Mutex::default(),
        })
    }

    /// Founds the catalog, unless it exists and needs no recovery. This node must lead the default
    /// database. Serves `FoundCatalog`.
    pub(crate) async fn found(self: &Arc<Self>, is_recovery: bool) -> Result<()> {
        let this = Arc::clone(self);
        let founding = async move {
            let mut last_error = this.last_error.lock().await;
            let founded = this.found_unless_present(is_recovery).await;
            *last_error = founded.clone().err();
            founded
        };
        // The founding runs as a task, so that a client's disconnect leaves no half-founded group.
        self.tasks
            .run("found the catalog", Box::pin(founding))
            .await?
    }

    async fn found_unless_present(&self, is_recovery: bool) -> Result<()> {
        let default = &self.default;
        default.catch_up(waking::LEADER_TIMEOUT).await?;
        default.restoring().check_restored()?;
        let old = default.group().catalog();
        if self.catalog.key().is_some() && !is_recovery {
            return Ok(());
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
        let source = match old {
            Some(old) => {
                self.source_of(GroupId(old.group.0), &list, is_recovery)
                    .await?
            }
            None => Source::Empty,
        };
        let founder = match &source {
            Source::Survivor { node, .. } => node,
            _ => self.nodes.own(),
        };
        nodes.retain(|name| name != founder);
        nodes.insert(0, founder.clone());
        let key = GroupKey::generate(DatabaseId::CATALOG);
        tracing::info!(?source, "founding the catalog of databases");
        let plan = Founding {
            key,
            source,
            nodes: nodes.clone(),
        };
        if let Err(error) = self.founder.delegate(plan).await {
            for name in &nodes {
                let local = Box::pin(self.founder.discard(key));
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
        Ok(default.group().set_catalog(old, location).await?)
    }

    async fn source_of(
        &self,
        group: GroupId,
        nodes: &NodeList,
        is_recovery: bool,
    ) -> Result<Source> {
        let key = GroupKey {
            uuid: DatabaseId::CATALOG,
            id: group,
        };
        let is_complete = nodes
            .0
            .values()
            .all(|node| node.is_reachable || !node.member.voter);
        if !is_complete && !is_recovery {
            return Err(DatabaseError::unavailable(
                "a voter that may have the catalog is unreachable",
            ));
        }
        match self
            .survivors
            .best(key, nodes.0.keys().cloned().collect())
            .await?
        {
            Some((_, survivor)) if survivor.has_quorum && self.catalog.key().is_some() => {
                Err(DatabaseError::Invalid(
                    "the catalog has a quorum, and needs no recovery".to_owned(),
                ))
            }
            Some((node, _)) => Ok(Source::Survivor { group, node }),
            None => Ok(Source::Archive),
        }
    }

    /// Why the last attempt has failed, unless another attempt is running.
    pub(crate) fn last_error(&self) -> Option<DatabaseError> {
        self.last_error.try_lock().ok()?.clone()
    }
}

/// Keeps this node's replica open, and the copy in memory current. Runs until the host closes.
pub(crate) async fn follow(
    default: Database,
    catalog: Arc<CatalogStore>,
    opener: Arc<Opener>,
    founder: Arc<CatalogFounder>,
) {
    let mut location = default.group().wait_catalog(None).await;
    loop {
        let following = async {
            match catalog.key() {
                Some(key) => {
                    let lock = opener.lock(key).await;
                    // If there is no intact replica, the catalog's leader prepares one.
                    let opened = opener.open(lock, Purpose::Maintenance, IfBroken::Fail);
                    if let Ok(guard) = opened.await {
                        read_changes(&catalog, &guard).await;
                    }
                }
                // The error needs no logging, because the health check reports it.
                None if default.is_leader() && founder.found(false).await.is_err() => {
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

/// Applies each change of the catalog's replica to the copy in memory, until the replica closes.
async fn read_changes(catalog: &CatalogStore, replica: &DatabaseGuard) {
    catalog.attach(Some(replica.replica().database().clone()));
    let is_open = || !replica.replica().is_closed();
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
    registry: Arc<Registry>,
    mover: Arc<Mover>,
) {
    loop {
        sleep(INTERVAL).await;
        if let Err(error) = change_members(&catalog, &nodes, &registry, &mover).await {
            tracing::debug!(%error, "cannot change the members of the catalog; retrying");
        }
    }
}

async fn change_members(
    catalog: &CatalogStore,
    nodes: &Nodes,
    registry: &Registry,
    mover: &Mover,
) -> Result<()> {
    let Some(replica) = catalog.key().and_then(|key| registry.get(key)) else {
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
