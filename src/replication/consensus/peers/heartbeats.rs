//! Pipelines the heartbeats to one peer.
//!
//! openraft sends a heartbeat only when the previous one has returned. A distant peer would then
//! miss its leader, one lost reply would end the lease, and a ReadIndex round would have to queue.
//! Here each heartbeat runs on its own, and openraft is told that the peer follows this leader
//! whenever the reply to *any* heartbeat has just arrived.
//!
//! openraft uses that only to decide whether to accept proposals and to reject votes, neither of
//! which affects safety. Reads rely on [`Quorum`](super::quorum::Quorum), which attributes each
//! reply to its own request.

use std::time::{Duration, Instant};

use openraft::errors::{RPCError, Unreachable};
use openraft::raft::{AppendError, AppendResult};
use tokio::task::JoinSet;
use tokio::time::timeout_at;

use wallaby_raft_log::{LogId, TypeConfig};

/// The result of one heartbeat.
pub(super) type HeartbeatResult = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

/// The heartbeats in flight to one peer, under one leadership. Dropping it cancels them.
pub(super) struct Heartbeats {
    in_flight: JoinSet<Completed>,
    /// The peer counts as following until this time.
    followed_until: Option<Instant>,
    interval: Duration,
    lease: Duration,
}

struct Completed {
    sent: Instant,
    /// The entry that the heartbeat expected the peer to have.
    previous: Option<LogId>,
    /// If the peer accepted the leader, that is evidence until this time.
    valid_until: Instant,
    result: HeartbeatResult,
}

impl Heartbeats {
    pub(super) fn new(interval: Duration, lease: Duration) -> Self {
        Self {
            in_flight: JoinSet::new(),
            followed_until: None,
            interval,
            lease,
        }
    }

    /// Starts `exchange`, the heartbeat that expects the entry `previous`. Returns at once if the
    /// peer has replied recently, and otherwise waits for any reply until the next one is due.
    pub(super) async fn send(
        &mut self,
        previous: Option<LogId>,
        exchange: impl Future<Output = HeartbeatResult> + Send + 'static,
    ) -> HeartbeatResult {
        // A reply stays valid for up to one and a half intervals, because the next heartbeat may be
        // late.
        let sent = Instant::now();
        let lease = self.lease;
        let validity_max = self.interval * 3 / 2;
        self.in_flight.spawn(async move {
            let result = exchange.await;
            // The validity also scales with the round trip. On a local network it ends before the
            // next heartbeat, which then waits for its own reply and keeps openraft's lease exact.
            let round_trip = sent.elapsed();
            let validity = validity_max.min(round_trip * VALID_ROUND_TRIPS);
            Completed {
                sent,
                previous,
                valid_until: sent + lease.min(round_trip + validity),
                result,
            }
        });
        loop {
            let completed = match self.in_flight.try_join_next() {
                None if self.followed_until > Some(Instant::now()) => {
                    return Ok(Ok(previous));
                }
                None => {
                    let next_due = (sent + self.interval).into();
                    let joined = timeout_at(next_due, self.in_flight.join_next()).await;
                    joined.ok().flatten()
                }
                completed => completed,
            };
            let Some(Ok(completed)) = completed else {
                let reason = "the peer has not replied yet";
                return Err(RPCError::Unreachable(Unreachable::from_string(reason)));
            };
            match completed.result {
                result @ Ok(Err(AppendError::HigherVote(_))) => return result,
                // openraft attributes a conflict to the current heartbeat, so return one only if it
                // is about the same entry.
                result @ Ok(Err(AppendError::Conflict { .. }))
                    if completed.previous == previous =>
                {
                    return result;
                }
                Ok(_) => {
                    self.followed_until = self.followed_until.max(Some(completed.valid_until));
                    if completed.sent == sent {
                        return Ok(Ok(previous));
                    }
                }
                Err(error) if self.in_flight.is_empty() => return Err(error),
                Err(_) => {}
            }
        }
    }
}

/// A reply stands in for those of later heartbeats for at most this many round trips.
const VALID_ROUND_TRIPS: u32 = 8;
