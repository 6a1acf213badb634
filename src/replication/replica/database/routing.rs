//! Routes a request to the leader, and retries it while that is safe: if the request is known to
//! have had no effect, or has an idempotency key.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::forwarding::messages::{ForwardedRequest, Operation, OperationResult};
use crate::forwarding::request_key::RequestKey;
use crate::forwarding::router::Route;
use crate::instance::Replica;
use crate::slot::Slot;
use wallaby_runtime::auth::Credentials;
use wallaby_runtime::requests::{LeaderError, RequestError};

/// How a request behaves while no leader is known.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum NoLeaderPolicy {
    /// Wait until the deadline.
    Wait,
    /// Wait for one election. For reads, which the client can safely retry on any node.
    WaitBriefly,
    /// Wait while the leader may only be stalled, or is transferring its leadership, and otherwise
    /// reject the request. The request may be a client's retry of a write that the previous leader
    /// committed just before it failed; holding it until the next election would execute it twice.
    /// A request that the previous leader had already accepted waits instead.
    Reject,
}

/// Calls `attempt` with the route to the leader. Retries on [`LeaderError::NotLeader`] until
/// the deadline, or as `policy` allows. A request with an idempotency key is also retried after
/// an unknown outcome, which the next leader resolves from its reply cache.
///
/// # Errors
///
/// The error of the attempt, or [`RequestError::LeaderNotFound`] if no leader was found in
/// time.
pub(crate) async fn route_to_leader<T, F>(
    slot: &Slot,
    deadline: Instant,
    policy: NoLeaderPolicy,
    key: &RequestKey,
    attempt: impl Fn(Arc<Replica>, Route, Duration) -> F,
) -> Result<T, RequestError>
where
    F: Future<Output = Result<T, LeaderError>>,
{
    let mut leaderless_since = None;
    let mut was_accepted = false;
    // Set once an attempt may have committed.
    let mut unknown_outcome = None;
    // Set while the request waits for a leader that has gone silent but may only be stalled. Holds
    // the Raft vote for that leader. If the vote changes, an election has begun, and the request is
    // rejected (see `NoLeaderPolicy::Reject`).
    let mut awaited_vote = None;
    loop {
        let replica = slot.replica();
        let replica = replica.map_err(|error| key.end(unknown_outcome.as_ref(), error))?;
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(key.end(unknown_outcome.as_ref(), RequestError::LeaderNotFound));
        }
        let route = replica.router.route();
        if awaited_vote.is_some_and(|vote| vote != replica.group.consensus.leader_view().vote) {
            return Err(RequestError::LeaderNotFound);
        }
        let attempted = match route {
            Some(route) => {
                was_accepted |= matches!(route, Route::Local);
                attempt(Arc::clone(&replica), route, left).await
            }
            None => Err(LeaderError::NotLeader),
        };
        match attempted {
            Ok(done) => return Ok(done),
            Err(LeaderError::Rejected(error @ RequestError::Unknown(_)))
                if key.known().is_some() =>
            {
                unknown_outcome = Some(error);
            }
            Err(LeaderError::Rejected(error @ RequestError::ReplyNotCached(_))) => {
                return Err(error);
            }
            // Do not retry, even after an unknown outcome. The leader would deny every later
            // attempt too, so none of them could learn whether the write has committed.
            Err(LeaderError::Rejected(error @ RequestError::NotPermitted(_))) => {
                return Err(key.end(unknown_outcome.as_ref(), error));
            }
            // After an unknown outcome, a rejection does not prove that the write did not
            // commit.
            Err(LeaderError::Rejected(error)) if unknown_outcome.is_none() => {
                return Err(error);
            }
            Err(_) => {}
        }
        // A leader whose disk hangs holds its requests until it resigns, and then returns them as
        // `NotLeader`. An attempt that took longer than the election timeout therefore counts as
        // accepted by the previous leader, so the request waits for the next one.
        let took = left.saturating_sub(deadline.saturating_duration_since(Instant::now()));
        was_accepted |= took > replica.group.consensus.election_timeout();
        let since = *leaderless_since.get_or_insert_with(Instant::now);
        awaited_vote = None;
        let is_over = match (policy, slot.options.leader_wait) {
            _ if unknown_outcome.is_some() => false,
            (NoLeaderPolicy::Wait, _) => false,
            (_, Some(wait)) => since.elapsed() > wait,
            (NoLeaderPolicy::WaitBriefly, None) => since.elapsed() > ELECTION_WAIT,
            (NoLeaderPolicy::Reject, None) if was_accepted || replica.router.expects_leader() => {
                false
            }
            (NoLeaderPolicy::Reject, None) => {
                awaited_vote = replica.router.stalled_leader_vote();
                awaited_vote.is_none()
            }
        };
        if is_over {
            return Err(RequestError::LeaderNotFound);
        }
        replica.group.elections.hurry();
        Box::pin(replica.router.wait_before_retry(left)).await;
    }
}

/// Performs `work` on the leader, retrying until the timeout while it is known to have had no
/// effect.
pub(super) async fn run_on_leader(
    slot: &Slot,
    work: Operation,
    timeout: Duration,
    caller: Option<Credentials>,
) -> Result<OperationResult, RequestError> {
    let work = &work;
    let caller = &caller;
    let deadline = Instant::now() + timeout;
    // Queued writes carry their own keys inside `work`.
    let key = &RequestKey::new(None);
    route_to_leader(
        slot,
        deadline,
        NoLeaderPolicy::Wait,
        key,
        |replica, route, left| async move {
            let forwarded = ForwardedRequest::new(work.clone(), left, caller.clone());
            replica.dispatch(route, forwarded).await
        },
    )
    .await
}

/// Long enough for an election if a quorum is available.
const ELECTION_WAIT: Duration = Duration::from_secs(1);
