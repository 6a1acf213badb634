//! Tests whether the operator's certificates would still allow each connection to a member.
//!
//! TLS verifies a certificate only in a handshake, so an open connection hides one that has expired
//! or was replaced by an untrusted one. A cluster key neither expires nor changes in a process.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use crate::consensus::Consensus;
use wallaby_runtime::health::Health;
use wallaby_runtime::health::checks::{Check, Problem};
use wallaby_runtime::status::MemberStatus;
use wallaby_runtime::tasks::timers::Timer;
use wallaby_transport::TransportError;

/// Repeats the handshakes until the replica closes.
pub(crate) async fn monitor(consensus: Arc<Consensus>, health: Arc<Health>) {
    let mut reports = Vec::new();
    loop {
        let members = consensus.known_members();
        let problems = join_all(members.iter().map(|member| test(&consensus, member))).await;
        // A watchdog with a zero timeout reports its problem for as long as it is kept. Setting the
        // check directly would overwrite the result of the certificate expiry test, which reports
        // under the same check.
        let report = |problem| {
            health
                .reported
                .watchdog(Check::NodeCertificate, Duration::ZERO, problem)
        };
        let current = problems.into_iter().flatten().map(report).collect();
        drop(std::mem::replace(&mut reports, current));
        Timer::Handshakes.wait().await;
    }
}

async fn test(consensus: &Consensus, member: &MemberStatus) -> Option<Problem> {
    let peer = consensus.peer(member);
    // Without a connection, the polls of the member fail, and report the cause.
    peer.remote()?;
    let tested = tokio::time::timeout(TIMEOUT, peer.test_handshake()).await;
    let Ok(Err(TransportError::Security { reason, .. })) = tested else {
        return None;
    };
    let cause = format!(
        "The node could not connect to node {} again after a network fault or a restart: {reason}.",
        member.name
    );
    let remedy = "Correct --node-cert and --node-ca-cert of both nodes, and check their clocks. A \
                  node loads new files without a restart.";
    Some(if member.voter {
        Problem::critical(cause, remedy)
    } else {
        Problem::warning(cause, remedy)
    })
}

/// A member that has just stopped must not delay the next round.
const TIMEOUT: Duration = Duration::from_secs(3);
