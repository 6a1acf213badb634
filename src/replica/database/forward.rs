//! The operations that only the leader can perform: queued writes and membership changes.

use std::time::{Duration, Instant};

use super::node::Node;
use super::routing::{NoLeaderPolicy, RequestKey};
use crate::api::auth::Credentials;
use crate::api::idempotency_key::IdempotencyKey;
use crate::api::outcomes::RequestClass;
use crate::api::{RequestError, WriteSummary};
use crate::peers::forward::{ForwardedRequest, Operation, OperationResult};
use crate::store::reply_cache::CacheLookup;
use sql::Program;
use transport::BoxFuture;

impl Node {
    /// Runs independent writes in order. A write whose statements fail or are rejected does not
    /// affect the others. Writes commit in the given order: after one fails to commit, no later one
    /// commits, unless the failed write had nothing to write.
    ///
    /// # Errors
    ///
    /// See [`RequestError`]. No write was applied unless the error is `Unknown`.
    pub fn execute_all(
        &self,
        requests: Vec<(Program, Option<IdempotencyKey>)>,
        timeout: Duration,
        caller: Option<Credentials>,
    ) -> BoxFuture<'_, Result<Vec<Result<WriteSummary, RequestError>>, RequestError>> {
        Box::pin(async move {
            let attempt = self.outcomes().begin(RequestClass::Write, timeout);
            let work = Operation::ExecuteAll(requests);
            let result = match self.run_on_leader(work, timeout, caller).await {
                Ok(OperationResult::Written(summaries)) => Ok(summaries),
                Ok(other) => Err(other.unexpected()),
                Err(error) => Err(error),
            };
            attempt.finish_all(&result);
            result
        })
    }

    /// Removes the named member from the cluster. An unknown name is not an error. If the member is
    /// the leader, it transfers leadership first.
    ///
    /// With `force`, the removal starts even if the reachable remaining voters are not a majority.
    /// It then completes only once a majority responds.
    ///
    /// # Errors
    ///
    /// See [`RequestError`]; `Failed` if the member cannot be removed.
    pub fn remove_member(
        &self,
        name: String,
        force: bool,
        timeout: Duration,
        caller: Option<Credentials>,
    ) -> BoxFuture<'_, Result<(), RequestError>> {
        Box::pin(async move {
            let work = Operation::Remove { name, force };
            self.run_on_leader(work, timeout, caller).await.map(drop)
        })
    }

    /// Promotes the named non-voter to a voter. Does nothing if the member already votes.
    ///
    /// # Errors
    ///
    /// See [`RequestError`]; `Failed` if the member cannot be promoted.
    pub fn promote_member(
        &self,
        name: String,
        timeout: Duration,
        caller: Option<Credentials>,
    ) -> BoxFuture<'_, Result<(), RequestError>> {
        Box::pin(async move {
            let work = Operation::Promote { name };
            self.run_on_leader(work, timeout, caller).await.map(drop)
        })
    }

    /// Transfers leadership to the named member, or to any up-to-date voter. Returns when the
    /// transfer has been accepted or, with `wait`, when another node is the leader.
    ///
    /// # Errors
    ///
    /// See [`RequestError`]; `Failed` if leadership cannot be transferred.
    pub fn step_down(
        &self,
        to: Option<String>,
        wait: bool,
        timeout: Duration,
        caller: Option<Credentials>,
    ) -> BoxFuture<'_, Result<(), RequestError>> {
        Box::pin(async move {
            let work = Operation::StepDown { to, wait };
            self.run_on_leader(work, timeout, caller).await.map(drop)
        })
    }

    /// Checks, against this node's reply cache, that a write may use this idempotency key.
    ///
    /// # Errors
    ///
    /// `KeyReused` if another write used the key, `InvalidInput` if the write cannot have a key,
    /// and `NotReady` or `OutOfService` if the node is not serving.
    pub fn check_key(&self, request: &Program, key: IdempotencyKey) -> Result<(), RequestError> {
        match self
            .replica()?
            .reply_cache
            .lookup_request(key, request.runs_alone())
        {
            CacheLookup::Rejected(error) => Err(error),
            CacheLookup::Hit(..) | CacheLookup::Miss => Ok(()),
        }
    }

    /// Generates an idempotency key, so that a queued write can be retried. Returns `None` if the
    /// write cannot have a key, the cache of replies is nearly full, or the node is not serving.
    #[must_use]
    pub fn generate_key(&self, request: &Program) -> Option<IdempotencyKey> {
        let replica = self.replica().ok()?;
        let is_possible = !request.runs_alone() && !replica.reply_cache.is_crowded();
        is_possible.then(|| replica.router.keys.generate(false))
    }

    /// Performs `work` on the leader, retrying until the timeout while it is known to have had no
    /// effect.
    pub(super) async fn run_on_leader(
        &self,
        work: Operation,
        timeout: Duration,
        caller: Option<Credentials>,
    ) -> Result<OperationResult, RequestError> {
        let (work, caller) = (&work, &caller);
        let deadline = Instant::now() + timeout;
        // Queued writes carry their own keys inside `work`.
        let key = &RequestKey::new(None);
        self.route_to_leader(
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
}

impl Node {
    /// Removes this node from the cluster before shutdown. Retries a few times, as rqlite does.
    ///
    /// # Errors
    ///
    /// Returns the error of the last attempt.
    pub(crate) async fn leave(&self) -> Result<(), RequestError> {
        let name = &self.host.membership.member.name;
        let caller = &self.host.options.join_as;
        let mut tries = 1;
        loop {
            let removal = self.remove_member(name.clone(), false, LEAVE_TIMEOUT, caller.clone());
            match removal.await {
                // The leader replies once the other members have committed the removal.
                Ok(()) => return Ok(()),
                Err(error @ RequestError::Failed(_)) => return Err(error),
                Err(error) if tries >= LEAVE_ATTEMPTS => return Err(error),
                Err(_) => {}
            }
            tries += 1;
            tokio::time::sleep(LEAVE_INTERVAL).await;
        }
    }
}

const LEAVE_ATTEMPTS: u32 = 5;
const LEAVE_INTERVAL: Duration = Duration::from_millis(250);
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);
