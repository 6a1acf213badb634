//! Distinguishes a member that has moved to a new address from a copy of its data directory.
//!
//! A copy has the member's Raft id, but not the votes and entries that the member has stored since.
//! If the copy voted, it could elect a leader that lacks acknowledged writes. A node whose address
//! differs from the recorded one therefore does not start Raft if:
//!
//! * a node with its Raft id replies at the recorded address;
//! * its directory was copied from a node that had not shut down cleanly, because that node may
//!   have kept running, and may be down only briefly; or
//! * its directory was copied, and the leader knows that the member has acknowledged more entries
//!   than the copy has.
//!
//! The other members make the first check too, before they accept an address (see `add_member`).

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use crate::members::match_index::MatchIndexRequest;
use wallaby_pages::{CheckpointRecord, StartLock};
use wallaby_runtime::config::{DatabaseConfig, NodeConfig};
use wallaby_runtime::error::Error;
use wallaby_runtime::peers::call::call;
use wallaby_store::data_dir::member_list::MemberList;
use wallaby_transport::Endpoint;

/// Rejects a copy of a member that is running, or that was running when the copy was made. Must be
/// called before `endpoint` serves, because the recorded address may be an alias of the new one.
pub async fn check_original_stopped(
    node: &NodeConfig,
    options: &DatabaseConfig,
    raft_id: u64,
    endpoint: &Endpoint,
) -> Result<(), Error> {
    let Some((recorded, others)) = recorded_members(options, raft_id) else {
        return Ok(());
    };
    let dir = &options.data_dir;
    let advertised = node.advertised_raft_addr();
    let has_moved = recorded != advertised;
    let is_copy = others.is_copy == Some(true);
    // A copy can also listen on a new address and advertise the recorded one.
    if has_moved || (is_copy && node.raft_addr != advertised) {
        let original = endpoint.peer(&recorded, Some(raft_id));
        if original.connect().await.is_ok() {
            // The running node may be using this same directory rather than a copy. Acquiring the
            // lock then fails with a more useful error, which names that process.
            drop(StartLock::acquire(dir, Duration::ZERO)?);
            return Err(Error::Configuration(duplicate_message(options, &recorded)));
        }
    }
    let is_closed = || matches!(CheckpointRecord::load(dir), Ok(Some(record)) if record.is_closed);
    if has_moved && is_copy && !options.is_move_confirmed && !is_closed() {
        return Err(Error::Configuration(format!(
            "{} is a copy of the data directory of the member at {recorded}, made while that node \
             was running or after it had crashed. {ADVICE}. If the original stopped before the \
             copy was made and will never start again, start once with --confirm-move",
            dir.display()
        )));
    }
    Ok(())
}

/// Rejects a copy at a new address whose log ends before an entry that the member has acknowledged.
pub async fn check_up_to_date(
    node: &NodeConfig,
    options: &DatabaseConfig,
    raft_id: u64,
    endpoint: &Endpoint,
    last_index: u64,
) -> Result<(), Error> {
    let Some((recorded, others)) = recorded_members(options, raft_id) else {
        return Ok(());
    };
    if recorded == node.advertised_raft_addr() || others.is_copy == Some(false) {
        return Ok(());
    }
    let ask = |addr: &String| {
        let peer = endpoint.peer(addr, None);
        async move {
            let matched = call(&peer, &MatchIndexRequest(raft_id), REQUEST_TIMEOUT).await;
            Some(matched.ok()??.index)
        }
    };
    let addrs = others.addrs.values().chain(&options.join);
    let mut replies = FuturesUnordered::new();
    for addr in addrs.filter(|addr| **addr != recorded) {
        replies.push(ask(addr));
    }
    // Only a leader replies with an index.
    while let Some(reply) = replies.next().await {
        if let Some(acknowledged) = reply.filter(|index| *index > last_index) {
            return Err(Error::Configuration(format!(
                "{} is an outdated copy of the data directory of the member at {recorded}: its log \
                 ends at index {last_index}, but the member has acknowledged index \
                 {acknowledged}. {ADVICE}",
                options.data_dir.display()
            )));
        }
    }
    Ok(())
}

/// The error of a node whose Raft id is in use at `addr`.
pub(crate) fn duplicate_message(options: &DatabaseConfig, addr: &str) -> String {
    format!(
        "{} belongs to a member that is already running at {addr}; a copy of a data directory \
         cannot run beside the original. {ADVICE}",
        options.data_dir.display()
    )
}

/// Returns this node's recorded address, and the other members. Returns `None` if the node cannot
/// affect another: it has no peers, or `peers.json` has made it part of a new cluster.
fn recorded_members(options: &DatabaseConfig, raft_id: u64) -> Option<(String, MemberList)> {
    // Only a replica that manages its own membership has saved a list.
    let mut list = MemberList::load(&options.data_dir);
    let recorded = list.addrs.remove(&raft_id)?;
    let has_peers = !list.addrs.is_empty() || !options.join.is_empty();
    (has_peers && options.recovery.is_none()).then_some((recorded, list))
}

const ADVICE: &str = "To add a node, start it with an empty data directory, its own --node-id and \
    --join. To move a member, see `wallaby help cluster`";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
