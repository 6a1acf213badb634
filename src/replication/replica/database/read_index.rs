//! ReadIndex: finds the log index that a node must apply before it serves a linearizable read.
//!
//! A follower sends a request to the leader. The leader confirms its leadership with a quorum and
//! replies with an index that covers every write acknowledged so far. Concurrent reads on the
//! follower share one request, and concurrent requests on the leader share one confirmation round,
//! so a read costs the leader very little. A request carries the caller's credentials, because the
//! leader also authorizes it; only reads with equal credentials share a request.

use std::time::{Duration, Instant};

use super::routing::{NoLeaderPolicy, route_to_leader};
use crate::forwarding::messages::ReadPurpose;
use crate::forwarding::request_key::RequestKey;
use crate::forwarding::router::Route;
use crate::reads::{ReadAt, ReadIndexKey};
use crate::slot::Slot;
use wallaby_mutants::Bug;
use wallaby_runtime::requests::{LeaderError, RequestError};
use wallaby_wal::Position;

/// Waits until this node has applied every write that was acknowledged before the call.
///
/// # Errors
///
/// [`RequestError::LeaderNotFound`] if no leader confirms a read index within
/// `confirm_timeout`, [`RequestError::TimedOut`] if the index is not applied by the deadline,
/// and [`RequestError::NotPermitted`] if the leader rejects the caller.
pub(crate) async fn catch_up_with_leader(
    slot: &Slot,
    index_key: &ReadIndexKey,
    confirm_timeout: Duration,
    deadline: Instant,
) -> Result<(), RequestError> {
    loop {
        let confirmed_by = deadline.min(Instant::now() + confirm_timeout);
        let confirmed = read_index(slot, index_key, confirmed_by).await?;
        if slot.replica()?.reads.reach(confirmed, deadline).await? {
            return Ok(());
        }
    }
}

/// Like [`catch_up_with_leader`], but returns `false` if this node does not apply the read index
/// within `wait`, as while it receives a snapshot or has a full disk, or if the leader changes.
pub(super) async fn is_caught_up_within(
    slot: &Slot,
    index_key: &ReadIndexKey,
    confirmed_by: Instant,
    wait: Duration,
) -> Result<bool, RequestError> {
    let confirmed = read_index(slot, index_key, confirmed_by).await?;
    let replica = slot.replica()?;
    let reached = replica.reads.reach(confirmed, Instant::now() + wait).await;
    Ok(reached == Ok(true))
}

/// Returns a log position that covers every write acknowledged before the call.
pub(super) async fn read_index(
    slot: &Slot,
    index_key: &ReadIndexKey,
    deadline: Instant,
) -> Result<Position, RequestError> {
    let policy = match index_key.purpose {
        ReadPurpose::Readiness => NoLeaderPolicy::Wait,
        _ => NoLeaderPolicy::WaitBriefly,
    };
    let key = &RequestKey::new(None);
    route_to_leader(
        slot,
        deadline,
        policy,
        key,
        |replica, route, left| async move {
            match route {
                Route::Local => {
                    replica
                        .reads
                        .read_index(index_key.purpose, ReadAt::Leader)
                        .await
                }
                Route::Remote { .. } if wallaby_mutants::is(Bug::LocalReadIndex) => replica
                    .store
                    .applied_state
                    .positions()
                    .applied
                    .ok_or(LeaderError::NotLeader),
                Route::Remote { .. } => {
                    let result = replica
                        .reads
                        .read_index_batcher
                        .submit(index_key.clone(), left)
                        .await;
                    result.unwrap_or(Err(LeaderError::NotLeader))
                }
            }
        },
    )
    .await
}

/// The key of the reads that only check that this node is up to date.
pub(super) const READINESS: ReadIndexKey = ReadIndexKey {
    purpose: ReadPurpose::Readiness,
    caller: None,
};
