//! Founds the Raft group of the catalog, keeps it open, and gives it the members of the cluster.
//!
//! The settings of the default database name the group. They also name the cluster that founded it,
//! so a cluster that was restored or recovered with `peers.json` knows that it needs a new one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::context::Context;
use super::messages::{Founding, Purpose, Request};
use super::nodes::NodeList;
use super::open_replica::DatabaseGuard;
use super::replicas::IfBroken;
use super::{founding, moves, survivors, waking};
use crate::error::{DatabaseError, Result};
use crate::record::{DatabaseId, GroupKey, Source};
use runtime::requests::RequestError;
use transport::GroupId;
use wal::{CatalogLocation, ClusterId};

/// Serves `Request::FoundCatalog` on the leader of the default database.
pub(crate) async fn found(context: &Arc<Context>, is_recovery: bool) -> Result<()> {
    let tasks = &context.tasks;
    let context = Arc::clone(context);
    let founding = async move {
        let mut last_error = context.catalog_founding.lock().await;
        let founded = found_unless_present(&context, is_recovery).await;
        *last_error = founded.clone().err();
        founded
    };
    // A client that disconnects must not leave a group behind.
    tasks.run("found the catalog", Box::pin(founding)).await?
}

async fn found_unless_present(context: &Arc<Context>, is_recovery: bool) -> Result<()> {
    let default = &context.default;
    default.catch_up(waking::LEADER_TIMEOUT).await?;
    default.restoring().check_restored()?;
    let old = default.group().catalog();
    if context.catalog_key().is_some() && !is_recovery {
        return Ok(());
    }
    let list = context.poll().await;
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
        Some(old) => source_of(context, GroupId(old.group.0), &list, is_recovery).await?,
        None => Source::Empty,
    };
    let founder = match &source {
        Source::Survivor { node, .. } => node,
        _ => &context.nodes.own,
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
    if let Err(error) = founding::delegate(context, plan).await {
        for name in &nodes {
            let local = Box::pin(discard(context, key));
            drop(
                context
                    .nodes
                    .call_or(name, &Request::Discard(key), INTERVAL, local)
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

/// Serves [`Request::Discard`].
pub(crate) async fn discard(context: &Context, key: GroupKey) -> Result<()> {
    if key.uuid == DatabaseId::CATALOG && !context.is_published(key) {
        context.replicas.remove(key, true).await
    } else {
        Ok(())
    }
}

async fn source_of(
    context: &Arc<Context>,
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
    match survivors::best(context, key, nodes.0.keys().cloned().collect()).await? {
        Some((_, survivor)) if survivor.has_quorum && context.catalog_key().is_some() => Err(
            DatabaseError::Invalid("the catalog has a quorum, and needs no recovery".to_owned()),
        ),
        Some((node, _)) => Ok(Source::Survivor { group, node }),
        None => Ok(Source::Archive),
    }
}

/// Keeps this node's replica open, and the copy in memory current. Runs until the host closes.
pub(crate) async fn follow(context: Arc<Context>) {
    let mut location = context.default.group().wait_catalog(None).await;
    loop {
        let following = async {
            match context.catalog_key() {
                Some(key) => {
                    let lock = context.replicas.lock(key).await;
                    // If there is no intact replica, the catalog's leader prepares one.
                    let opened = waking::open(&context, lock, Purpose::Maintenance, IfBroken::Fail);
                    if let Ok(guard) = opened.await {
                        read_changes(&context, &guard).await;
                    }
                }
                // The health check has the error.
                None if context.default.is_leader() && found(&context, false).await.is_err() => {
                    sleep(INTERVAL * 3).await;
                }
                None => {}
            }
            context.store.attach(None);
            sleep(INTERVAL / 5).await;
        };
        tokio::select! {
            () = following => {}
            changed = context.default.group().wait_catalog(Some(location)) => {
                location = changed;
                context.store.attach(None);
            }
        }
    }
}

/// Returns when the replica has been closed.
async fn read_changes(context: &Context, replica: &DatabaseGuard) {
    context.store.attach(Some(replica.replica.database.clone()));
    let is_open = || !replica.replica.state.lock().is_closed;
    // A new replica passes through states that are long gone. A voter is at most a little behind.
    while is_open() && context.store.refresh().await.is_err() && !replica.group().is_voter() {
        sleep(INTERVAL / 5).await;
    }
    while is_open() {
        let index = replica.group().applied_index();
        if let Err(error) = context.store.reload(replica).await {
            tracing::debug!(%error, "cannot read the catalog; retrying");
        }
        replica.group().wait_applied_after(index, INTERVAL).await;
    }
}

/// On the catalog's leader, mirrors the membership of the cluster. Runs until the host closes.
pub(crate) async fn mirror_members(context: Arc<Context>) {
    loop {
        sleep(INTERVAL).await;
        if let Err(error) = change_members(&context).await {
            tracing::debug!(%error, "cannot change the members of the catalog; retrying");
        }
    }
}

async fn change_members(context: &Arc<Context>) -> Result<()> {
    let Some(replica) = context
        .catalog_key()
        .and_then(|key| context.replicas.get(key))
    else {
        return Ok(());
    };
    let group = replica.database.group();
    let nodes = context.nodes.list();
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
    let mut members = moves::prepare_all(context, replica.key, &names, &current).await?;
    for (member, (_, _, votes)) in members.iter_mut().zip(wanted) {
        member.voter = votes;
    }
    Ok(group.set_members(term, &members).await?)
}

const INTERVAL: Duration = Duration::from_secs(1);
