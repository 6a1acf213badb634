//! Wakes a group: opens its replicas on all nodes at once, and elects a leader.
//!
//! Only [`Request::Wake`] opens a peer's replica. Raft's messages to a closed one are rejected, or
//! a replica that was left open would wake its group again and again.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use tokio::sync::SemaphorePermit;
use tokio::time::{sleep, timeout};

use super::context::Context;
use super::messages::{Purpose, Request};
use super::open_replica::{DatabaseGuard, OpenReplica};
use super::replicas::{GroupLock, IfBroken};
use crate::error::{DatabaseError, Result};
use crate::record::{DatabaseRecord, GroupKey};

/// Returns this node's replica once it has a leader, or once waiting for one is pointless.
pub(crate) async fn wake(
    context: &Arc<Context>,
    record: &DatabaseRecord,
    purpose: Purpose,
) -> Result<DatabaseGuard> {
    let unavailable =
        |why| DatabaseError::Unavailable(format!("database \"{}\" {why}", record.name));
    let key = record
        .key()
        .ok_or_else(|| unavailable("has no replicas yet"))?;
    let opening = async {
        let (lock, permit) = take_turn(context, key).await;
        if permit.is_some() {
            wake_peers(context, key, record.holders().cloned().collect(), purpose);
        }
        Result::<_>::Ok((open(context, lock, purpose, IfBroken::Fail).await?, permit))
    };
    let opened = timeout(OPEN_TIMEOUT, opening).await;
    let (guard, _permit) =
        opened.map_err(|_| unavailable("did not wake in time; retry later"))??;
    let group = guard.group();
    let mut waited = Duration::ZERO;
    while !(group.has_route() && group.applied_index() >= record.seed_index) {
        let (led_at, is_closed) = {
            let state = guard.replica.state.lock();
            (state.led_at, state.is_closed)
        };
        let is_late = led_at.elapsed().max(waited) > LEADER_TIMEOUT;
        if is_late || is_closed || !context.nodes.list().has_quorum(&record.nodes, key.id) {
            break;
        }
        let pause = (waited / 16).clamp(PAUSE_MIN, PAUSE_MIN * 50);
        sleep(pause).await;
        waited += pause;
    }
    Ok(guard)
}

/// Locks a group, and takes a permit if it sleeps. Neither is held while waiting for the other:
/// peers need the lock, and the clients of one slow database must not take all permits.
async fn take_turn(context: &Context, key: GroupKey) -> (GroupLock, Option<SemaphorePermit<'_>>) {
    let mut permit = None;
    loop {
        let lock = match context.replicas.lock(key).now_or_never() {
            Some(lock) => lock,
            None => {
                permit = None;
                context.replicas.lock(key).await
            }
        };
        if context.replicas.get(key).is_some() {
            return (lock, None);
        }
        if let Some(permit) = permit.or_else(|| context.wakes.try_acquire().ok()) {
            return (lock, Some(permit));
        }
        drop(lock);
        permit = context.wakes.acquire().await.ok();
    }
}

/// Opens only this node's replica.
pub(crate) async fn open(
    context: &Arc<Context>,
    lock: GroupLock,
    purpose: Purpose,
    if_broken: IfBroken,
) -> Result<DatabaseGuard> {
    let owned = Arc::clone(context);
    let on_open = Box::new(move |replica: &OpenReplica| {
        owned.configure(replica);
        replica
            .database
            .group()
            .follow_addresses(&owned.nodes.list().members());
        campaign(&owned, replica);
    });
    context
        .replicas
        .open(lock, (purpose, if_broken), on_open)
        .await
}

/// Serves [`Request::Wake`].
pub(crate) async fn wake_for_peer(
    context: &Arc<Context>,
    key: GroupKey,
    purpose: Purpose,
) -> Result<()> {
    let is_withdrawn = || {
        let record = context.catalog.by_uuid(key.uuid);
        purpose == Purpose::Client && record.is_none_or(|record| !record.is_served_by(key))
    };
    // The copy of the catalog is out of date on one of the two nodes.
    if is_withdrawn() && context.store.refresh().await.map(|()| is_withdrawn())? {
        return Err(DatabaseError::NotFound(context.catalog.describe(key.uuid)));
    }
    let lock = context.replicas.lock(key).await;
    let guard = open(context, lock, purpose, IfBroken::Fail).await?;
    // The peer does not know of the problem, and would let the group close at once. That postpones
    // this node's own wake, so the peer could come first every time.
    if purpose == Purpose::Maintenance && context.replicas.has_problem(key) {
        context.tasks.spawn("await a health check", async move {
            sleep(HEALTH_CHECK_WAIT).await;
            drop(guard);
        });
    }
    Ok(())
}

/// Asks other nodes to open their replicas, without waiting for them.
pub(crate) fn wake_peers(
    context: &Arc<Context>,
    key: GroupKey,
    mut names: Vec<String>,
    purpose: Purpose,
) {
    names.retain(|name| *name != context.nodes.own);
    if names.is_empty() {
        return;
    }
    let owned = Arc::clone(context);
    context.tasks.spawn("wake peers", async move {
        let request = Request::Wake(key, purpose);
        join_all(
            names
                .iter()
                .map(|name| owned.nodes.call::<()>(name, &request, PEER_TIMEOUT)),
        )
        .await;
    });
}

/// The voters stand one after another, so that the vote is not split.
fn campaign(context: &Context, replica: &OpenReplica) {
    let group = replica.database.group();
    let voters = group.members().into_iter().filter(|member| member.voter);
    let mut voters: Vec<String> = voters.map(|member| member.name).collect();
    context
        .nodes
        .list()
        .sort_by_preference(replica.key.uuid, &mut voters);
    if let Some((turn, _)) = (0..)
        .zip(voters)
        .find(|(_, name)| *name == context.nodes.own)
    {
        group.campaign(replica.database.config().heartbeat() * turn);
    }
}

const OPEN_TIMEOUT: Duration = Duration::from_secs(20);
const PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// A replica that has had no leader for this long serves what it can without one.
pub(crate) const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// A problem is confirmed or cleared only by a health check of the open replica, within this time.
pub(crate) const HEALTH_CHECK_WAIT: Duration = Duration::from_secs(3);
const PAUSE_MIN: Duration = Duration::from_millis(1);
