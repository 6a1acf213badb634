//! Recognizes that too many voters have lost their data for a leader ever to be elected.
//!
//! A wiped node keeps its name, but has a new Raft ID. The members notice it when it asks to join,
//! or responds at the old address. The wiped node knows no members, so it repeats their verdict.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use crate::consensus::Consensus;
use crate::members::progress::{MembersProgress, ProgressRequest};
use crate::peers::wire::Greeting;
use wallaby_runtime::health::Health;
use wallaby_runtime::health::checks::{Check, Problem};
use wallaby_runtime::peers::call::call;
use wallaby_runtime::tasks::timers::Timer;
use wallaby_transport::{Endpoint, Peer, TransportError};

/// Records that a node runs under this name, and so that any other member of that name is wiped.
pub fn note_node(consensus: &Consensus, progress: &MembersProgress, raft_id: u64, name: &str) {
    for member in consensus.known_members() {
        if member.name == name && member.raft_id != raft_id {
            progress.record_wiped(member.raft_id);
        }
    }
}

/// Looks for wiped members in the results of the polls, and reports the verdict. Never returns.
pub(crate) async fn watch(
    consensus: Arc<Consensus>,
    progress: Arc<MembersProgress>,
    endpoint: Endpoint,
    health: Arc<Health>,
) {
    loop {
        Timer::Health.wait().await;
        check(&consensus, &progress, &endpoint, &health).await;
    }
}

async fn check(
    consensus: &Consensus,
    progress: &MembersProgress,
    endpoint: &Endpoint,
    health: &Health,
) {
    let members = consensus.known_members();
    if members.is_empty() && problem(consensus, progress).is_none() {
        return;
    }
    // A rejection alone proves nothing, because intact members may have exchanged addresses.
    let suspects = members.iter().filter(|member| {
        let peer = progress.health(member.raft_id);
        !peer.is_wiped
            && matches!(
                peer.error,
                Some(TransportError::Rejected { cluster: None, .. })
            )
    });
    join_all(
        suspects
            .map(|member| identify(consensus, progress, endpoint.peer(&member.raft_addr, None))),
    )
    .await;
    health
        .reported
        .set(Check::Leader, problem(consensus, progress));
}

async fn identify(consensus: &Consensus, progress: &MembersProgress, peer: Peer) {
    let greeting = Greeting {
        raft_id: consensus.raft_id(),
        member: consensus.member().clone().into(),
        bootstrap_expect: 0,
        caller: None,
    };
    if let Ok(reply) = call(&peer, &greeting, TIMEOUT).await {
        note_node(consensus, progress, reply.raft_id, &reply.member.name);
    }
}

/// The problem of a member without a leader, if the voters that may have data are no majority.
pub fn problem(consensus: &Consensus, progress: &MembersProgress) -> Option<Problem> {
    let members = consensus.known_members();
    if members.is_empty() {
        return progress
            .remains
            .problem()
            .filter(|_| progress.remains.lacks_majority());
    }
    let voters = || members.iter().filter(|member| member.voter);
    let wiped = voters().filter(|voter| progress.health(voter.raft_id).is_wiped);
    let mut names: Vec<&str> = wiped.map(|voter| voter.name.as_str()).collect();
    let lost = names.len();
    let total = voters().count();
    if lost == 0 || 2 * lost < total || members.iter().any(|member| member.leader) {
        return None;
    }
    if let Some(problem) = progress.remains.problem() {
        return Some(problem);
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
pub(crate) async fn ask(consensus: &Consensus, health: &Health, peer: &Peer) {
    if consensus.known_members().is_empty()
        && let Ok((_, report)) = call(peer, &ProgressRequest { purge_bytes: None }, TIMEOUT).await
    {
        let mut problems = report.problems.into_iter();
        if let Some((_, problem)) = problems.find(|(check, _)| *check == Check::Leader) {
            health.reported.set(Check::Leader, Some(problem));
        }
    }
}

const TIMEOUT: Duration = Duration::from_secs(1);
