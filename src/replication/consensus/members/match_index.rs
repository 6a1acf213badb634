//! Asks the leader how much of the log a member has acknowledged.

use std::time::Duration;

use openraft::RaftMetrics;
use openraft::async_runtime::WatchReceiver as _;
use serde::{Deserialize, Serialize};

use crate::consensus::Consensus;
use crate::raft::Raft;
use wallaby_raft_log::TypeConfig;
use wallaby_runtime::peers::call::call;
use wallaby_runtime::request;

/// Requests the match index of the member with this Raft ID. Only a leader knows it.
#[derive(Debug, Deserialize, Serialize)]
pub struct MatchIndexRequest(pub u64);
request!(MatchIndex, Data, MatchIndexRequest => Option<MatchIndex>);

/// The last index that a member has acknowledged to the leader of `term`.
#[derive(Debug, Deserialize, Serialize)]
pub struct MatchIndex {
    pub(crate) index: u64,
    term: u64,
}

/// The match index of a member, if this node leads.
pub(crate) fn of(metrics: &RaftMetrics<TypeConfig>, node: u64) -> Option<u64> {
    let matched = metrics.replication.as_ref()?.get(&node).copied().flatten();
    Some(matched.map_or(0, |matched| matched.index))
}

/// Serves a peer's request.
pub fn serve(raft: &Raft, MatchIndexRequest(node): MatchIndexRequest) -> Option<MatchIndex> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    Some(MatchIndex {
        index: of(&metrics, node)?,
        term: metrics.current_term,
    })
}

/// Asks the leader for this node's match index. Returns `None` unless the leader replies in
/// this node's current term.
pub(crate) async fn acknowledged(consensus: &Consensus) -> Option<u64> {
    let raft = consensus.raft();
    let (leader, term) = {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        (metrics.current_leader?, metrics.current_term)
    };
    let members = consensus.known_members();
    let peer = consensus.peer(members.iter().find(|member| member.raft_id == leader)?);
    let request = MatchIndexRequest(consensus.raft_id());
    let matched = call(&peer, &request, TIMEOUT).await.ok()??;
    (matched.term == term).then_some(matched.index)
}

const TIMEOUT: Duration = Duration::from_secs(2);
