//! Installs a received snapshot through Raft.

use openraft::errors::{Fatal, RaftError};
use openraft::raft::{AppendEntriesRequest, AppendError};

use crate::peers::snapshot_error::SnapshotReceiveError;
use crate::peers::wire::WireVote;
use crate::raft::{Raft, agree};
use wallaby_raft_log::{Snapshot, SnapshotMeta, TypeConfig, Vote, log_id_of};
use wallaby_store::apply::SnapshotData;
use wallaby_store::snapshot::received::ReceivedSnapshot;

/// Installs a verified snapshot that was sent under `vote`, and returns this node's vote.
pub(crate) async fn install(
    raft: &Raft,
    vote: Vote,
    received: ReceivedSnapshot,
) -> Result<WireVote, SnapshotReceiveError> {
    let manifest = &received.manifest;
    // A deposed leader may have applied entries of its successor. openraft treats a snapshot from
    // beyond the sender's own term as an invariant violation.
    let applied = manifest.applied;
    let leader = vote.leader_id;
    if (applied.term, applied.node) > (leader.term, leader.node_id) {
        return Err(SnapshotReceiveError::LaterTerm);
    }
    let applied = log_id_of(applied);
    // openraft stops with a panic if a snapshot contradicts a locally committed entry, so check
    // that first. Once Raft has accepted this vote, no other leader can advance the commit index
    // between the check and the installation.
    let heartbeat = AppendEntriesRequest {
        vote,
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    };
    let followed = raft.append_entries(heartbeat).await;
    if let Err(AppendError::HigherVote(higher)) = followed.map_err(Box::new)? {
        return Ok(higher.into());
    }
    let committed = raft.with_raft_state(|state| state.local_committed().copied());
    let committed = committed.await.map_err(stopped)?;
    if committed.is_some_and(|committed| !agree(&applied, &committed)) {
        return Err(SnapshotReceiveError::ConflictsWithCommitted);
    }
    let meta = SnapshotMeta {
        last_log_id: Some(applied),
        last_membership: manifest.membership.clone(),
    };
    let snapshot = Snapshot {
        meta,
        snapshot: SnapshotData::Incoming(Box::new(received)),
    };
    let response = raft.install_full_snapshot(vote, snapshot).await;
    Ok(response.map_err(stopped)?.vote.into())
}

fn stopped(fatal: Fatal<TypeConfig>) -> Box<RaftError<TypeConfig>> {
    Box::new(RaftError::Fatal(fatal))
}
