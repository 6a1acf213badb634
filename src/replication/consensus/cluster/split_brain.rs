//! Keeps a node that has lost its data from starting a second cluster beside its own.
//!
//! The first node of a cluster has no `--join`, so with an empty data directory its flags ask for a
//! new cluster. The only sign of the old one is that its voters keep dialing this address:
//!
//! * The node listens for them before it bootstraps. If one dials, the node adopts that cluster's
//!   id, so that no later start bootstraps either, and exits.
//! * If they dial only later, for example after a partition, the check `split_brain` fails. A
//!   single-node cluster also stops serving if the dialer is a leader. A voter without a quorum
//!   must not have that effect: it may be a leftover of the cluster that this one has replaced.
//!
//! The same check fails if a cluster that was replaced with `peers.json` has a quorum. Its nodes
//! stop by themselves (see `superseded`), unless an operator has resumed them.

use std::time::{Duration, Instant};

use crate::consensus::Consensus;
use crate::members::membership::Membership;
use wallaby_runtime::health::Health;
use wallaby_runtime::health::checks::{Check, Problem};
use wallaby_transport::{DialerRole, Endpoint, MisdirectedDial};

/// Listens for the voters of a cluster that has a member at this node's address.
pub(crate) async fn listen_for_old_peers(
    endpoint: &Endpoint,
    awaits_restore: bool,
    election_timeout: Duration,
) -> Option<MisdirectedDial> {
    let wait = if awaits_restore {
        WAIT_BEFORE_RESTORE
    } else {
        WAIT_BEFORE_BOOTSTRAP
    };
    // Peers of the previous process dial again only when their connections have timed out.
    let wait = || {
        if endpoint.has_stray_packets() {
            election_timeout + WAIT_AFTER_TIMEOUT
        } else {
            wait
        }
    };
    let started = Instant::now();
    while endpoint.last_misdirected_dial().is_none() && started.elapsed() < wait() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    endpoint.last_misdirected_dial()
}

/// The error of a node without data whose former cluster is running.
pub(crate) fn replacement_message(dial: &MisdirectedDial) -> String {
    let MisdirectedDial { cluster, addr, .. } = dial;
    format!(
        "this node has no data, but the running cluster {cluster} has a member at its address, so \
         it does not start a second cluster. To replace that member, start the node with --join \
         {addr}. If a majority of the voters has no data, the quorum is lost; then run \
         `wallaby recover`. To start a new cluster, first stop all nodes of the \
         old one, then empty this node's data directory"
    )
}

/// Publishes this node's role to the nodes that it dials, and reacts to misdirected dials.
pub(crate) fn check(
    consensus: &Consensus,
    membership: &Membership,
    endpoint: &Endpoint,
    health: &Health,
) {
    let members = consensus.known_members();
    let own = members
        .iter()
        .find(|member| member.raft_id == membership.raft_id());
    endpoint.set_role(match own {
        Some(_) if consensus.leads_quorum() => DialerRole::Leader,
        Some(own) if own.voter => DialerRole::Voter,
        _ => DialerRole::Other,
    });
    let dial = endpoint.last_misdirected_dial();
    let dial = dial.filter(|dial| dial.at.elapsed() < DIAL_TTL);
    let foreign = dial.filter(|dial| Some(dial.cluster) != membership.cluster());
    let problem = foreign.as_ref().map(problem);
    if let Some(problem) = &problem
        && members.len() == 1
        && foreign.is_some_and(|dial| dial.is_leader && !dial.is_predecessor)
    {
        let reason = format!("{} {}", problem.cause, problem.remedy.trim_end_matches('.'));
        health.mark_removed(reason);
    }
    health.reported.set(Check::SplitBrain, problem);
    // This node has no members, yet has the dialer's cluster id: an earlier start adopted that id
    // and exited. The flags still name no node to join, so fail with the same error.
    if let Some(dial) = dial.filter(|_| foreign.is_none() && members.is_empty())
        && membership.search.is_alone(&membership.member.raft_addr)
    {
        health.fail_permanently(replacement_message(&dial));
    }
}

fn problem(dial: &MisdirectedDial) -> Problem {
    let MisdirectedDial { cluster, addr, .. } = dial;
    let cause = format!(
        "The node at {addr} belongs to another cluster, {cluster}, which has a member at this \
         node's address. Clients may be writing to both clusters."
    );
    let remedy = if dial.is_predecessor {
        RECOVERY_REMEDY
    } else {
        REMEDY
    };
    Problem::critical(cause, remedy)
}

const RECOVERY_REMEDY: &str = "This cluster was recovered from that one, but that \
    one has a quorum. Decide which data to keep. Stop the nodes that have the other data, move \
    their data directories aside, and start them with --join.";
const REMEDY: &str = "If this node only reuses the address of a former member, its data is intact: \
    remove that member from the other cluster, or stop that cluster, and restart this node. Only \
    if this node should be that member, move its data directory aside and start it with --join.";
/// How long a node listens for old peers before it bootstraps. A leader dials an unreachable member
/// four times a second. The wait is short because it delays every first start.
const WAIT_BEFORE_BOOTSTRAP: Duration = Duration::from_secs(1);
/// The wait if the new cluster would start from a restored database. Such a cluster is easily
/// mistaken for the real one, so the wait is long enough for the followers' progress polls too.
const WAIT_BEFORE_RESTORE: Duration = Duration::from_secs(3);
/// The wait in addition to an election timeout if peers still have connections to the previous
/// process. It allows for a follower's poll that was in progress, and for its next poll.
const WAIT_AFTER_TIMEOUT: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a misdirected dial counts as evidence of another cluster. Every voter polls every
/// member at least twice in this time, so the evidence stays current while that cluster runs.
const DIAL_TTL: Duration = Duration::from_secs(10);
