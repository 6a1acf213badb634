//! Finds the best remaining replica of a group that has lost its quorum.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;

use super::context::Context;
use super::messages::{Purpose, Request, Survivor};
use super::replicas::IfBroken;
use super::waking;
use crate::error::{DatabaseError, Result};
use crate::record::GroupKey;

/// Asks the reachable ones of these nodes. Prefers a replica with a quorum, then the longest log.
pub(crate) async fn best(
    context: &Arc<Context>,
    key: GroupKey,
    mut names: Vec<String>,
) -> Result<Option<(String, Survivor)>> {
    let nodes = context.poll().await;
    let request = Request::Inspect(key);
    names.retain(|name| nodes.is_reachable(name));
    let calls = names.iter().map(|name| {
        let local = Box::pin(inspect(context, key));
        context
            .nodes
            .call_or(name, &request, QUORUM_TIMEOUT * 6, local)
    });
    let found = try_join_all(calls).await?.into_iter().zip(names);
    let found = found.filter_map(|(survivor, name)| Some((name, survivor?)));
    Ok(found.max_by_key(|(_, survivor)| (survivor.has_quorum, survivor.last)))
}

/// Serves [`Request::Inspect`].
pub(crate) async fn inspect(context: &Arc<Context>, key: GroupKey) -> Result<Option<Survivor>> {
    let lock = context.replicas.lock(key).await;
    // An operator may have put the directory back.
    context.replicas.inventory.lock().broken.remove(&key);
    let unusable = || {
        DatabaseError::Unavailable(format!(
            "node {} cannot open its replica; repair or stop that node",
            context.nodes.own
        ))
    };
    let guard = match waking::open(context, lock, Purpose::Maintenance, IfBroken::Fail).await {
        Err(_) if context.replicas.is_broken(key) => return Ok(None),
        opened => opened.map_err(|_| unusable())?,
    };
    let has_quorum = guard.catch_up(QUORUM_TIMEOUT).await.is_ok();
    guard.archiving().applied_state().map_err(|_| unusable())?;
    let last = guard
        .group()
        .last_position()
        .map(|last| (last.term, last.node, last.index));
    Ok(last.map(|last| Survivor { last, has_quorum }))
}

const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
