//! Recognizes that too many voters have lost their data for a leader ever to be elected.
//!
//! A wiped node keeps its name, but has a new Raft ID. The members notice this when the node asks
//! to join, or responds at its old address. The wiped node has no membership from which to count
//! the voters, so it reports the problem that a member has reported. If no member is left, the
//! nodes that have lost their logs count each other.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use crate::consensus::Consensus;
use crate::members::progress::{MembersProgress, ProgressRequest};
use crate::peers::wire::Greeting;
use wallaby_runtime::config::DatabaseConfig;
use wallaby_runtime::health::Health;
use wallaby_runtime::health::checks::{self, Check, Problem};
use wallaby_runtime::peers::call::call;
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_runtime::tasks::timers::Timer;
use wallaby_store::recovery::rebuild;
use wallaby_store::repair::AppliedIndexRequest;
use wallaby_transport::{Endpoint, Peer, TransportError};

/// Records that the node `raft_id` is running under `name`. Any unreachable member with the same
/// name and a different Raft ID is marked as wiped.
pub fn note_node(consensus: &Consensus, progress: &MembersProgress, raft_id: u64, name: &str) {
    for member in consensus.known_members() {
        if member.name == name && member.raft_id != raft_id {
            progress.record_wiped(member.raft_id);
        }
    }
}

/// Periodically looks for wiped members among those that reject this node's polls, and reports a
/// lost quorum under `Check::Leader`. Never returns.
pub(crate) async fn watch(
    consensus: Arc<Consensus>,
    progress: Arc<MembersProgress>,
    endpoint: Endpoint,
    health: Arc<Health>,
    options: Arc<DatabaseConfig>,
) {
    loop {
        Timer::Health.wait().await;
        if !consensus.known_members().is_empty() {
            check(&consensus, &progress, &endpoint, &health).await;
        } else if let Some(problem) = rebuild_problem(&consensus, &endpoint, &options).await {
            health.reported.set(Check::Leader, Some(problem));
        }
    }
}

/// The problem of a node that awaits a rebuild, if at least half of the nodes that it knows have no
/// data, or none responds.
async fn rebuild_problem(
    consensus: &Consensus,
    endpoint: &Endpoint,
    options: &DatabaseConfig,
) -> Option<Problem> {
    let dir = options.data_dir.clone();
    blocking(move || rebuild::quarantine(&dir)).await?;
    let own = &consensus.member().raft_addr;
    let others = options.join.iter().filter(|addr| *addr != own);
    let applied = others.map(|addr| async move {
        call(&endpoint.peer(addr, None), &AppliedIndexRequest, TIMEOUT).await
    });
    let applied = join_all(applied).await;
    if applied.iter().all(Result::is_err) {
        return Some(Problem::critical(
            "This node has set its data aside, and reaches no node to copy the database from.",
            "Empty no data directory. Start the other nodes. If they are lost, run `wallaby \
             recover`.",
        ));
    }
    let empty = applied.iter().filter(|it| matches!(it, Ok(0))).count();
    (empty > 0 && 2 * (empty + 1) > applied.len()).then(|| {
        Problem::critical(
            "The quorum is lost, because too many voters have lost their logs.",
            "Empty no data directory. Start all nodes, and run `wallaby recover`.",
        )
    })
}

async fn check(
    consensus: &Consensus,
    progress: &MembersProgress,
    endpoint: &Endpoint,
    health: &Health,
) {
    let members = consensus.known_members();
    // A rejected connection does not prove that the member was wiped, because intact members may
    // have exchanged addresses. `identify` therefore asks the node at that address for its name and
    // Raft ID.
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

/// Returns the problem to report if there is no leader and at least half of the voters have lost
/// their data, so that no leader can be elected.
pub fn problem(consensus: &Consensus, progress: &MembersProgress) -> Option<Problem> {
    let members = consensus.known_members();
    let voters = || members.iter().filter(|member| member.voter);
    let wiped = voters().filter(|voter| progress.health(voter.raft_id).is_wiped);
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
        format!(
            "If their data directories still exist, start them on those. Otherwise run {}.",
            recover_command(consensus, progress)
        ),
    ))
}

/// The command that recovers the cluster if the members that do not respond are lost.
pub fn recover_command(consensus: &Consensus, progress: &MembersProgress) -> String {
    let mut silent = consensus.known_members();
    silent.retain(|member| {
        let peer = progress.health(member.raft_id);
        peer.is_unreachable && !peer.is_wiped
    });
    checks::recover_command(&Vec::from_iter(silent.iter().map(|it| it.name.as_str())))
}

/// Copies the `Check::Leader` problem from the health report of `peer`. Does so only if this node
/// knows no members, and therefore cannot count the wiped voters itself.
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
