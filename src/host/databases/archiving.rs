//! Has the leader of a group upload its last commits now, for an operation that depends on them.

use std::time::Duration;

use futures_util::future::join_all;

use super::messages::Archive;
use super::nodes::Nodes;
use crate::error::Result;
use crate::record::GroupKey;
use crate::registry::Registry;

/// Asks the nodes `names` to upload the commits of an open group. Returns whether the leader, which
/// is one of them, has done so in time.
pub(crate) async fn archive_now(
    nodes: &Nodes,
    registry: &Registry,
    key: GroupKey,
    names: &[String],
) -> bool {
    let list = nodes.list();
    let request = Archive(key);
    let calls = names
        .iter()
        .filter(|name| list.is_reachable(name))
        .map(|name| {
            let local = Box::pin(archive_here(registry, key));
            nodes.call_or(name, &request, ARCHIVE_TIMEOUT, local)
        });
    join_all(calls).await.contains(&Ok(true))
}

/// Uploads the last commits of a group, if this node leads it. Serves [`Archive`].
pub(crate) async fn archive_here(registry: &Registry, key: GroupKey) -> Result<bool> {
    match registry.get(key) {
        Some(replica) => Ok(replica.archive(ARCHIVE_TIMEOUT).await),
        None => Ok(false),
    }
}

const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(3);
