//! Has the leader of a group upload its last commits now, for an operation that depends on them.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::error::Result;
use crate::lifecycle::table::ReplicaTable;
use crate::peers::messages::Archive;
use crate::peers::nodes::Nodes;
use crate::record::GroupKey;

/// Asks the nodes `names` to upload the commits of an open group. Returns whether the leader, which
/// is one of them, has done so in time.
pub(crate) async fn archive_now(
    nodes: &Nodes,
    table: &ReplicaTable,
    key: GroupKey,
    names: &[String],
) -> bool {
    let list = nodes.list();
    let request = Archive(key);
    let calls = names
        .iter()
        .filter(|name| list.is_reachable(name))
        .map(|name| {
            let local = Box::pin(archive_here(table, key));
            nodes.call_or(name, &request, ARCHIVE_TIMEOUT, local)
        });
    join_all(calls).await.contains(&Ok(true))
}

/// Uploads the last commits of a group, if this node leads it. Serves [`Archive`].
pub(crate) async fn archive_here(table: &ReplicaTable, key: GroupKey) -> Result<bool> {
    let Some(replica) = table.get(key) else {
        return Ok(false);
    };
    // A follower learns of a new leader before that leader is ready, as on every wake.
    let deadline = Instant::now() + ARCHIVE_TIMEOUT;
    while !replica.database().group().has_route() && Instant::now() < deadline {
        sleep(LEADER_POLL).await;
    }
    Ok(replica.archive(ARCHIVE_TIMEOUT).await)
}

const LEADER_POLL: Duration = Duration::from_millis(5);
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(3);
