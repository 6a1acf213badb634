//! The entry point for programs: decides which node runs one, and whether as a read or as a write.

use std::time::{Duration, Instant};

use super::Database;
use super::read_index::{catch_up_with_leader, is_caught_up_within};
use super::routing::{NoLeaderPolicy, route_to_leader, run_on_leader};
use crate::forwarding::messages::{Operation, OperationResult, ReadPurpose};
use crate::forwarding::request_key::RequestKey;
use crate::reads::ReadIndexKey;
use wallaby_runtime::auth::Credentials;
use wallaby_runtime::health::outcomes::RequestClass;
use wallaby_runtime::requests::idempotency_key::IdempotencyKey;
use wallaby_runtime::requests::{Level, RequestError, SqlRequest, SqlResponse, WriteSummary};
use wallaby_sql::{Program, RequestKind, RqliteProgram};
use wallaby_store::reply_cache::CacheLookup;
use wallaby_store::write::served;
use wallaby_transport::BoxFuture;

impl Database {
    /// Runs a program. One of the kind [`RequestKind::Unified`] runs as a write if at least one of
    /// its statements writes, and otherwise as a read.
    ///
    /// # Errors
    ///
    /// See [`RequestError`], which also says when a write may have committed.
    pub fn run(&self, request: SqlRequest) -> BoxFuture<'_, Result<SqlResponse, RequestError>> {
        Box::pin(async move {
            let is_write = match request.program.kind() {
                RequestKind::Execute => true,
                RequestKind::Query => false,
                RequestKind::Unified => request.program.has_write_keyword(),
            };
            let mut attempt = self.outcomes().begin(RequestClass::Read, request.timeout);
            if is_write {
                attempt.mark_as_write();
            } else {
                attempt.may_wait = request.index_min > 0;
            }
            let is_local = match request.level {
                Level::None => true,
                // A node whose disk hangs cannot catch up, so the leader serves the read.
                Level::Linearizable => self.slot.health.disk.hung().is_none(),
                Level::Strong | Level::Weak => false,
            };
            let result = if is_local && !is_write {
                self.run_here(request).await
            } else {
                self.run_routed(&request).await
            };
            attempt.finish(&result);
            result
        })
    }

    /// Serves a read on this node, unless it turns out to write.
    async fn run_here(&self, mut request: SqlRequest) -> Result<SqlResponse, RequestError> {
        let deadline = Instant::now() + request.timeout;
        if request.program.kind() == RequestKind::Unified {
            let is_read_only = self
                .slot
                .replica()?
                .reads
                .is_read_only(&request.program, deadline)
                .await?;
            request.timeout = deadline.saturating_duration_since(Instant::now());
            // Statements that cannot be classified with a possibly stale schema go to the leader.
            if !is_read_only {
                return Box::pin(self.run_routed(&request)).await;
            }
        }
        match request.level {
            Level::Linearizable => self.read_linearizable(request, deadline).await,
            _ => {
                self.slot
                    .replica()?
                    .reads
                    .read_local(request, deadline)
                    .await
            }
        }
    }

    /// Has the leader run a program. A forwarded write gets an idempotency key, so that it can be
    /// retried on the next leader if the reply is lost. A traced write always gets a key, which
    /// identifies it on all nodes.
    async fn run_routed(&self, request: &SqlRequest) -> Result<SqlResponse, RequestError> {
        let program = &request.program;
        let deadline = Instant::now() + request.timeout;
        let policy = match program.kind() {
            RequestKind::Query => NoLeaderPolicy::WaitBriefly,
            // A request with an idempotency key is safe to hold until a leader is elected. A
            // session request waits too, because libSQL clients do not retry on another node.
            _ if request.key.is_some() || matches!(program, Program::Session(_)) => {
                NoLeaderPolicy::Wait
            }
            _ => NoLeaderPolicy::Reject,
        };
        let key = &RequestKey::new(request.key);
        route_to_leader(
            &self.slot,
            deadline,
            policy,
            key,
            |replica, route, left| async move { replica.attempt(route, request, key, left).await },
        )
        .await
    }

    /// Serves a linearizable read on this node, whether or not it is the leader. If the request
    /// allows it, a node that lags passes the read to the leader.
    async fn read_linearizable(
        &self,
        mut read: SqlRequest,
        deadline: Instant,
    ) -> Result<SqlResponse, RequestError> {
        let purpose = match read.program.kind() {
            RequestKind::Unified => ReadPurpose::Request,
            _ => ReadPurpose::Query,
        };
        let index_key = ReadIndexKey {
            purpose,
            caller: read.caller.clone(),
        };
        let confirm_timeout = read.confirm_timeout.unwrap_or(read.timeout);
        if let Some(wait) = read.catch_up_timeout {
            let confirmed_by = deadline.min(Instant::now() + confirm_timeout);
            // The leader needs some of the time too.
            let wait = wait.min(read.timeout / 2);
            if !is_caught_up_within(&self.slot, &index_key, confirmed_by, wait).await? {
                read.timeout = deadline.saturating_duration_since(Instant::now());
                return Box::pin(self.run_routed(&read)).await;
            }
        } else {
            catch_up_with_leader(&self.slot, &index_key, confirm_timeout, deadline).await?;
        }
        let replica = self.slot.replica()?;
        replica.restore.check_readable()?;
        replica.reads.applied(read.index_min, deadline).await?;
        let reply = replica.reads.read(read.program, deadline).await?;
        Ok(served(
            reply,
            None,
            &replica.group.consensus.member().http_addr,
        ))
    }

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
            let result = match run_on_leader(&self.slot, work, timeout, caller).await {
                Ok(OperationResult::Written(summaries)) => Ok(summaries),
                Ok(other) => Err(other.unexpected()),
                Err(error) => Err(error),
            };
            attempt.finish_all(&result);
            result
        })
    }

    /// Checks, against this node's reply cache, that a write may use this idempotency key.
    ///
    /// # Errors
    ///
    /// `KeyReused` if another write used the key, `InvalidInput` if the write cannot have a key,
    /// and `NotReady` or `OutOfService` if the node is not serving.
    pub fn check_key(
        &self,
        request: &RqliteProgram,
        key: IdempotencyKey,
    ) -> Result<(), RequestError> {
        match self
            .slot
            .replica()?
            .store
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
    pub fn generate_key(&self, request: &RqliteProgram) -> Option<IdempotencyKey> {
        let replica = self.slot.replica().ok()?;
        let is_possible = !request.runs_alone() && !replica.store.reply_cache.is_crowded();
        is_possible.then(|| replica.router.keys.generate(false))
    }
}
