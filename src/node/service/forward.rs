//! Forwards requests that only the leader can serve, and serves them on the leader.
//!
//! Every such request goes through [`Inner::dispatch`] on the node that received it. On the leader,
//! forwarded requests enter through [`Inner::serve_forwarded`], which authorizes them against the
//! leader's own credential store.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::node::{Inner, Node};
use super::routing::{NoLeaderPolicy, RequestKey, Route};
use crate::api::active_requests;
use crate::api::auth::Credentials;
use crate::api::call::{CallError, Rejection, call};
use crate::api::client::Client;
use crate::api::counters::NodeCounter;
use crate::api::idempotency_key::IdempotencyKey;
use crate::api::logins::LoginError;
use crate::api::outcomes::RequestClass;
use crate::api::{LeaderError, RequestError, SqlResponse, WriteSummary};
use crate::peers::forward::{ForwardedReply, ForwardedRequest, Operation, OperationResult};
use crate::peers::large_results::Ticket;
use crate::store::reply_cache::CacheLookup;
use raft::log_id_of;
use sql::{Program, Reply, RequestKind};
use transport::{BoxFuture, TransportError};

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
            .inner()?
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
        let inner = self.inner().ok()?;
        let is_possible = !request.runs_alone() && !inner.reply_cache.is_crowded();
        is_possible.then(|| inner.keys.generate(false))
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
            |inner, route, left| async move {
                let forwarded = ForwardedRequest::new(work.clone(), left, caller.clone());
                inner.dispatch(route, forwarded).await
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
        let name = &self.shell.membership.member.name;
        let caller = &self.shell.options.join_as;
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

impl Inner {
    /// Performs a request locally or forwards it, according to `route`.
    pub(crate) async fn dispatch(
        self: &Arc<Self>,
        route: Route,
        forwarded: ForwardedRequest,
    ) -> ForwardedReply {
        let (node, addr) = match route {
            Route::Local => {
                let timeout = forwarded.timeout();
                return self.lead(forwarded.work, timeout).await;
            }
            Route::Remote { node, addr } => (node, addr),
        };
        // Boxed so that the future of a local request is not as large as that of a forwarded one.
        let result = Box::pin(self.forward(node, &addr, &forwarded)).await;
        if let Operation::Run(run) = &forwarded.work
            && !run.program.is_session
        {
            self.count_forwarded(run.program.kind, result.is_ok());
        }
        match result? {
            OperationResult::Sql(served) => Ok(OperationResult::Sql(SqlResponse {
                served_by: addr,
                ..served
            })),
            done => Ok(done),
        }
    }

    /// Forwards a request to the leader and waits for its reply.
    async fn forward(&self, node: u64, addr: &str, forwarded: &ForwardedRequest) -> ForwardedReply {
        let peer = self.cluster.endpoint.peer(addr, Some(node));
        // The leader enforces the timeout. The margin lets its more specific error arrive first.
        let timeout = forwarded.timeout() + REPLY_MARGIN;
        let is_idempotent = forwarded.work.is_idempotent();
        active_requests::set_forwarded(forwarded.work.write_key());
        let (forwarder, has_key) = match &forwarded.work {
            Operation::Run(run) if !is_idempotent => (
                Some(&self.forwarder),
                run.key.is_some() || run.program.is_session,
            ),
            Operation::Session(work) if work.waits_for_writer() => (Some(&self.forwarder), true),
            Operation::Session(_) => (Some(&self.transaction_forwarder), true),
            _ => (None, false),
        };
        let forwarding = async {
            match forwarder {
                Some(forwarder) => forwarder.call(&peer, node, forwarded, timeout).await,
                None => call(&peer, forwarded, timeout).await,
            }
        };
        let reply = if is_idempotent || has_key {
            let lost = || {
                let lost = RequestError::Unknown("lost contact with the leader".to_owned());
                if is_idempotent {
                    LeaderError::NotLeader
                } else {
                    lost.into()
                }
            };
            self.while_leader(node, forwarding).await.ok_or_else(lost)?
        } else {
            forwarding.await
        };
        let result = reply.map_err(|error| classify_call_error(error, is_idempotent))??;
        result
            .attach(&self.large_results, &peer, is_idempotent)
            .await
    }

    fn count_forwarded(&self, kind: RequestKind, succeeded: bool) {
        use NodeCounter as Of;
        let (all, failed) = match kind {
            RequestKind::Execute => (Of::RemoteExecutions, Of::RemoteExecutionsFailed),
            RequestKind::Query => (Of::RemoteQueries, Of::RemoteQueriesFailed),
            RequestKind::Unified => (Of::RemoteRequests, Of::RemoteRequestsFailed),
        };
        self.cluster.counters.count(all);
        if !succeeded {
            self.cluster.counters.count(failed);
        }
    }

    /// Authorizes and serves a request that another node forwarded.
    pub(crate) async fn serve_forwarded(
        self: &Arc<Self>,
        mut forwarded: ForwardedRequest,
    ) -> ForwardedReply {
        let client = self.admit(&mut forwarded).await?;
        forwarded
            .work
            .restrict(|| self.authorizer.access(client.caller()));
        let timeout = forwarded.timeout();
        let (permissions, what) = forwarded.work.permissions();
        let is_idempotent = forwarded.work.is_idempotent();
        let leading = pin!(self.lead(forwarded.work, timeout));
        let ticket = || Ticket(self.keys.generate(false).id);
        match client.serve(permissions, leading).await {
            Ok(reply) => Ok(reply?.detach(&self.large_results, ticket)),
            Err(_) if is_idempotent => Err(RequestError::NotPermitted(what.to_owned()).into()),
            Err(revoked) => Err(RequestError::Unknown(revoked.to_string()).into()),
        }
    }

    /// Takes the caller's credentials, and checks them against this node's credential store.
    pub(crate) async fn admit(
        &self,
        forwarded: &mut ForwardedRequest,
    ) -> Result<Client, LeaderError> {
        let (permissions, what) = forwarded.work.permissions();
        let (caller, address) = (forwarded.caller.take(), forwarded.address);
        let mut client = self.authorizer.log_in(caller, address).await;
        client.limit_time(forwarded.time_limit);
        let error = match client.login_error() {
            Some(error @ LoginError::Overloaded) => RequestError::Overloaded(error.to_string()),
            _ if client.permits(permissions) => return Ok(client),
            _ => RequestError::NotPermitted(what.to_owned()),
        };
        Err(error.into())
    }

    /// Performs `work` if this node is the leader. A membership change continues even if the
    /// request is cancelled.
    async fn lead(self: &Arc<Self>, work: Operation, timeout: Duration) -> ForwardedReply {
        // Rare operations are boxed, to keep the future of every write small.
        match work {
            Operation::Run(run) => self.serve(*run, timeout).await.map(OperationResult::Sql),
            Operation::ReadIndex(_) => {
                self.check_readable()?;
                let position = self.confirmed().await?;
                self.awaited.record(position.index);
                Ok(OperationResult::Index(log_id_of(position).into()))
            }
            Operation::ExecuteAll(requests) => {
                let written = Box::pin(self.execute_all_as_leader(requests, timeout)).await;
                written.map(OperationResult::Written)
            }
            Operation::Remove { name, force } => {
                let removed = Box::pin(self.cluster.remove_member(name, force, timeout)).await;
                removed
                    .map(|()| OperationResult::Change)
                    .map_err(LeaderError::from)
            }
            Operation::StepDown { to, wait } => {
                let left = Box::pin(self.cluster.step_down(to, wait, timeout)).await;
                left.map(|()| OperationResult::Change)
                    .map_err(LeaderError::from)
            }
            Operation::Promote { name } => {
                let promoted = Box::pin(self.cluster.promote(name)).await;
                promoted
                    .map(|()| OperationResult::Change)
                    .map_err(LeaderError::from)
            }
            Operation::Session(work) => {
                let served = Box::pin(self.serve_session(*work, timeout)).await;
                served.map(OperationResult::Session)
            }
            Operation::Settings(request) => {
                let restored = self.check_restored();
                let served = Box::pin(self.settings_leader.serve(request, restored, timeout)).await;
                served.map(OperationResult::Settings)
            }
            Operation::Load { .. } => {
                let what = "the load request has no data stream".to_owned();
                Err(LeaderError::Rejected(RequestError::InvalidInput(what)))
            }
        }
    }

    /// Runs independent writes in order on the leader.
    async fn execute_all_as_leader(
        &self,
        requests: Vec<(Program, Option<IdempotencyKey>)>,
        timeout: Duration,
    ) -> Result<Vec<Result<WriteSummary, RequestError>>, LeaderError> {
        self.check_restored()?;
        self.settings_leader.apply_flags().await?;
        let deadline = Instant::now() + timeout;
        let mut summaries = Vec::with_capacity(requests.len());
        let mut requests = requests.into_iter().peekable();
        let mut failed = false;
        while let Some(first) = requests.next() {
            // A write that cannot share a transaction completes before the next one starts.
            let alone = first.0.runs_alone();
            let mut run = vec![first];
            while let Some(next) = requests.next_if(|next| !alone && !next.0.runs_alone()) {
                run.push(next);
            }
            if failed {
                let skipped = || {
                    Err(RequestError::NotCommitted(
                        "an earlier write failed".to_owned(),
                    ))
                };
                summaries.extend(run.iter().map(|_| skipped()));
                continue;
            }
            let left = deadline.saturating_duration_since(Instant::now());
            let written = if self.cluster.leading().is_none() {
                Err(LeaderError::NotLeader)
            } else {
                self.writes.write_all(run.clone(), left).await
            };
            let written = match written {
                Ok(written) => written,
                Err(error) if summaries.is_empty() => return Err(error),
                Err(error) => run.iter().map(|_| Err(error.clone())).collect(),
            };
            // The writes of one run have the same outcome, up to the first that did not commit.
            if summaries.is_empty()
                && written
                    .iter()
                    .all(|one| matches!(one, Err(LeaderError::NotLeader)))
            {
                return Err(LeaderError::NotLeader);
            }
            summaries.extend(written.into_iter().map(|one| match one {
                Ok((reply, _)) => Ok(summarize(&reply)),
                Err(LeaderError::Rejected(error)) => Err(error),
                Err(LeaderError::NotLeader) => {
                    Err(RequestError::NotCommitted("leadership was lost".to_owned()))
                }
            }));
            failed = summaries.iter().any(Result::is_err);
        }
        Ok(summaries)
    }
}

fn summarize(reply: &Reply) -> WriteSummary {
    let rejected = reply.error.is_some();
    WriteSummary {
        rejected,
        failed: reply.errors().skip(rejected.into()).count() as u64,
        error: reply.errors().next().cloned(),
    }
}

/// Classifies a transport error: either the request can be routed again, or it fails as not
/// committed or with an unknown outcome.
fn classify_call_error(error: CallError, is_idempotent: bool) -> LeaderError {
    let error = match error {
        CallError::Transport(error) => error,
        CallError::Decode(error) if is_idempotent => {
            return RequestError::Failed(error.to_string()).into();
        }
        CallError::Decode(error) => return RequestError::Unknown(error.to_string()).into(),
        CallError::Rejected(Rejection::Malformed(reason)) => {
            return RequestError::InvalidInput(reason).into();
        }
        // The peer has not started the request.
        CallError::Rejected(_) => return LeaderError::NotLeader,
    };
    if let TransportError::TooLong { bytes_max, .. } = error {
        let what = format!(
            "requests over {bytes_max} bytes cannot be forwarded; send the request to the leader"
        );
        return RequestError::NotCommitted(what).into();
    }
    if error.nothing_was_delivered() || is_idempotent {
        tracing::debug!(%error, "cannot reach the leader; retrying");
        return LeaderError::NotLeader;
    }
    RequestError::Unknown(format!("the leader did not reply: {error}")).into()
}

const REPLY_MARGIN: Duration = Duration::from_millis(500);
const LEAVE_ATTEMPTS: u32 = 5;
const LEAVE_INTERVAL: Duration = Duration::from_millis(250);
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);
