//! Recognizes that too many voters have lost their data for a leader ever to be elected.
//!
//! A wiped node keeps its name, but has a new Raft ID. The members notice it when it asks to join,
//! or responds at the old address. The wiped node knows no members, so it repeats their verdict.

use std::time::Duration;

use futures_util::future::join_all;

use crate::Cluster;
use crate::peers::wire::Greeting;
use crate::progress::ProgressRequest;
use runtime::call::call;
use runtime::checks::{Check, Problem};
use transport::{Peer, TransportError};

/// Records that a node runs under this name, and so that any other member of that name is wiped.
pub fn note_node(cluster: &Cluster, raft_id: u64, name: &str) {
    for member in cluster.known_members() {
        if member.name == name && member.raft_id != raft_id {
            cluster.progress.record_wiped(member.raft_id);
        }
    }
}

/// Looks for wiped members after a poll, and reports the verdict.
pub async fn check(cluster: &Cluster) {
    let members = cluster.known_members();
    // The host judges the quorum of a named database, which has another remedy.
    if members.is_empty() || cluster.options.is_named {
        return;
    }
    // A rejection alone proves nothing, because intact members may have exchanged addresses.
    let suspects = members.iter().filter(|member| {
        let peer = cluster.progress.health(member.raft_id);
        !peer.is_wiped
            && matches!(
                peer.error,
                Some(TransportError::Rejected { cluster: None, .. })
            )
    });
    join_all(suspects.map(|member| identify(cluster, &member.raft_addr))).await;
    cluster.health.reported.set(Check::Leader, problem(cluster));
}

async fn identify(cluster: &Cluster, addr: &str) {
    let greeting = Greeting {
        raft_id: cluster.membership.raft_id(),
        member: cluster.member().clone().into(),
        bootstrap_expect: 0,
        caller: None,
    };
    if let Ok(reply) = call(&cluster.endpoint.peer(addr, None), &greeting, TIMEOUT).await {
        note_node(cluster, reply.raft_id, &reply.member.name);
    }
}

/// The problem of a member without a leader, if the voters that may have data are no majority.
pub fn problem(cluster: &Cluster) -> Option<Problem> {
    let members = cluster.known_members();
    let voters = || members.iter().filter(|member| member.voter);
    let wiped = voters().filter(|voter| cluster.progress.health(voter.raft_id).is_wiped);
    let mut names: Vec<&str> = wiped.map(|voter| voter.name.as_str()).collect();
    let lost = names.len();
    let total = voters().count();
    if lost == 0 || 2 * lost < total || members.iter().any(|member| member.leader) {
        return None;
    }
    names.sort_unstable();
    let names = names.join(", ");
    Some(Problem::critical(
        format!(
            "The quorum is lost: {lost} of the {total} voters ({names}) restarted without their \
             data, and cannot rejoin without a leader."
        ),
        "If their data directories still exist, start them on those. Otherwise stop all nodes, \
         start those that have data with a raft/peers.json that lists only them, and then start \
         the others with newly emptied data directories. See: wallaby help cluster",
    ))
}

/// Repeats the verdict of a peer that has no leader, if this node cannot form its own.
pub async fn ask(cluster: &Cluster, peer: &Peer) {
    if cluster.known_members().is_empty()
        && let Ok((_, report)) = call(peer, &ProgressRequest { purge_bytes: None }, TIMEOUT).await
    {
        let mut problems = report.problems.into_iter();
        if let Some((_, problem)) = problems.find(|(check, _)| check == Check::Leader.name()) {
            cluster.health.reported.set(Check::Leader, Some(problem));
        }
    }
}

const TIMEOUT: Duration = Duration::from_secs(1);
