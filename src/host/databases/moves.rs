//! Changes the members of a group, on its leader.
//!
//! The leader reads the target from the catalog itself, and records the result there. A delayed
//! request of an earlier reconciler therefore cannot bring back a replica that has a tombstone.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};

use super::context::Context;
use super::messages::{Purpose, Request};
use super::replicas::IfBroken;
use super::waking;
use crate::error::{DatabaseError, Result};
use crate::record::{DatabaseId, DatabaseRecord, GroupKey};
use runtime::requests::RequestError;
use runtime::status::MemberStatus;

/// Serves [`Request::Prepare`].
pub(crate) async fn prepare(context: &Arc<Context>, key: GroupKey) -> Result<u64> {
    let is_planned = || {
        let record = context.catalog.by_uuid(key.uuid);
        key.uuid == DatabaseId::CATALOG
            || record.is_some_and(|record| record.lists_replica(key.id, &context.nodes.own))
    };
    if !is_planned() {
        context.store.refresh().await?;
    }
    let lock = context.replicas.lock(key).await;
    // Nothing would remove a replica that a late request creates after its tombstone is cleared.
    if !is_planned() {
        return Err(DatabaseError::unavailable(
            "the replica is no longer wanted",
        ));
    }
    let guard = waking::open(context, lock, Purpose::Maintenance, IfBroken::Replace).await?;
    Ok(guard.group().raft_id())
}

/// Has each node open or create its replica, and returns them as voters. An unreachable node keeps
/// its replica among the `current` members.
pub(crate) async fn prepare_all(
    context: &Arc<Context>,
    key: GroupKey,
    names: &[String],
    current: &[MemberStatus],
) -> Result<Vec<MemberStatus>> {
    let nodes = &context.nodes.update();
    let request = &Request::Prepare(key);
    let members = names.iter().map(|name| async move {
        let unknown = || DatabaseError::Unavailable(format!("node {name} is not a member"));
        let node = nodes.0.get(name).ok_or_else(unknown)?;
        let known = current
            .iter()
            .filter(|member| member.name == *name)
            .max_by_key(|member| member.voter);
        let raft_id = match known.filter(|member| member.reachable || !nodes.is_healthy(name)) {
            Some(known) => known.raft_id,
            None => {
                let local = Box::pin(prepare(context, key));
                context
                    .nodes
                    .call_or(
                        name,
                        request,
                        context.nodes.list().allow_for_syncs(PREPARE_TIMEOUT),
                        local,
                    )
                    .await?
            }
        };
        Ok(MemberStatus {
            raft_id,
            voter: true,
            ..node.member.clone()
        })
    });
    try_join_all(members).await
}

/// Serves [`Request::Flush`].
pub(crate) async fn flush(context: &Context, key: GroupKey) -> Result<()> {
    let refreshed = context.store.refresh().await;
    if let Some(replica) = context.replicas.get(key) {
        replica.queued_writes.closed().await;
    }
    refreshed
}

/// Waits for the queued writes of the followers that leave. A leader that leaves hands over first,
/// so its successor asks it. Failures are ignored, because a tenant must not prevent a move.
async fn flush_leaving(context: &Context, key: GroupKey, record: &DatabaseRecord) {
    let nodes = context.nodes.list();
    let request = Request::Flush(key);
    let leaving = record
        .holders()
        .filter(|holder| !record.target.contains(holder));
    let asked = leaving.filter(|holder| **holder != context.nodes.own && nodes.is_healthy(holder));
    join_all(asked.map(|holder| context.nodes.call::<()>(holder, &request, FLUSH_TIMEOUT))).await;
}

/// Serves [`Request::Move`].
pub(crate) async fn complete(context: &Arc<Context>, uuid: DatabaseId) -> Result<Option<String>> {
    let current = || async {
        context.store.refresh().await?;
        context
            .catalog
            .by_uuid(uuid)
            .ok_or(DatabaseError::NotFound(uuid.to_string()))
    };
    let guard = waking::wake(context, &*current().await?, Purpose::Maintenance).await?;
    let key = guard.replica.key;
    let group = guard.group();
    let leader = || {
        Ok(Some(
            guard
                .monitor()
                .leader()
                .ok_or(RequestError::LeaderNotFound)?
                .name,
        ))
    };
    let _moving = guard.replica.moving.lock().await;
    // No other leader can have acted on a newer record while this term lasts.
    let Some(term) = group.leading_term() else {
        return leader();
    };
    let mut record = DatabaseRecord::clone(&*current().await?);
    if record.target.is_empty() || record.key() != Some(key) {
        return Ok(None);
    }
    flush_leaving(context, key, &record).await;
    let members = prepare_all(context, key, &record.target, &group.members()).await?;
    // Without a quorum, Raft would wait for ever.
    let lost_quorum = async {
        while guard.replica.state.lock().led_at.elapsed() < waking::LEADER_TIMEOUT {
            tokio::time::sleep(waking::LEADER_TIMEOUT / 10).await;
        }
    };
    let changed = tokio::select! {
        changed = group.set_members(term, &members) => changed,
        () = lost_quorum => return Err(RequestError::LeaderNotFound.into()),
    };
    match changed {
        Err(RequestError::LeaderNotFound) => {
            // The successor will remove this replica, through which requests are still running.
            if guard.replica.state.lock().clients > 0 {
                tokio::time::sleep(REQUEST_GRACE_PERIOD).await;
            }
            return leader();
        }
        changed => changed.map_err(DatabaseError::unavailable)?,
    }
    let has_moved = !record.is_repair();
    record.retain_only(record.target.clone());
    // An earlier attempt may have replaced the replica of a silent member, whose node then no
    // longer reports it as broken. The move is therefore repeated when that node returns.
    if let Some(silent) = group.members().iter().find(|member| !member.reachable) {
        if !has_moved {
            let cause = format!("the replica on node {} does not respond", silent.name);
            return Err(DatabaseError::Unavailable(cause));
        }
        record.target.clone_from(&record.nodes);
    }
    record.failure = None;
    if context.store.put(&record).await? {
        Ok(None)
    } else {
        leader()
    }
}

const REQUEST_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// Exceeds the default time for which a transaction may keep writes waiting.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);
const PREPARE_TIMEOUT: Duration = Duration::from_secs(20);
