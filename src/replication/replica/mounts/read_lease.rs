//! Grants a mount its read lease, without which it lets no program begin a transaction.
//!
//! A commit is acknowledged once each mount has applied it, or has no lease that is valid without
//! it. Three rules make that enough:
//! * A renewal is recorded before its index is chosen. An acknowledgement therefore either waits
//!   for the lease, or is covered by the index, which the mount must reach first.
//! * A quorum confirms the leader after the request, so no later leader has acknowledged a commit.
//! * The other voters hear of the renewal, so the next leader waits for the lease too.

use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::link::{Disconnect, Link};
use wallaby_mount_protocol::{HEARTBEAT_INTERVAL, LeaderMessage, READ_LEASE_TIME};
use wallaby_runtime::peers::call::call;
use wallaby_wal::ClusterVersion;

/// Replies to each renewal. Its value tells whether the registry has recorded it.
pub(super) async fn serve(
    link: &Link<'_>,
    mut renewals: mpsc::Receiver<bool>,
) -> Result<Infallible, Disconnect> {
    loop {
        let is_recorded = renewals.recv().await.ok_or(Disconnect::Closed)?;
        let mut index = None;
        if is_recorded {
            announce(link);
            if link.mounts.confirm(link.leader).await {
                index = Some(link.registration.required_index());
            }
        }
        link.output.send(&LeaderMessage::ReadLease(index))?;
        sleep(RENEWAL_INTERVAL_MIN).await;
    }
}

/// The renewal does not wait for the replies, or a dead voter would delay each one.
fn announce(link: &Link<'_>) {
    let consensus = &link.mounts.consensus;
    if consensus.cluster_version() < ANNOUNCED_SINCE {
        return;
    }
    let mut voters = consensus.known_members();
    voters.retain(|member| member.voter && member.raft_id != consensus.raft_id());
    let peers: Vec<_> = voters.iter().map(|voter| consensus.peer(voter)).collect();
    let holder = link.registration.holder();
    link.mounts
        .tasks
        .spawn("announce a read lease", async move {
            join_all(
                peers
                    .iter()
                    .map(|peer| call(peer, &holder, READ_LEASE_TIME)),
            )
            .await;
        });
}

/// Takes the lease back before this node ends the connection. The commits in progress would
/// otherwise wait until it expires.
pub(super) async fn recall(link: &Link<'_>) {
    let has_lease = link.registration.stop_renewals();
    if has_lease && link.output.send(&LeaderMessage::RecallReadLease).is_ok() {
        let _ = timeout(HEARTBEAT_INTERVAL, link.registration.wait_lease_ended()).await;
    }
}

const ANNOUNCED_SINCE: ClusterVersion = ClusterVersion(6);
/// Each renewal costs requests to all voters.
const RENEWAL_INTERVAL_MIN: Duration = Duration::from_millis(20);
