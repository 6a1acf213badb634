//! The entry point for programs: decides which node runs one, and whether as a read or as a write.

use std::time::{Duration, Instant};

use super::node::Node;
use super::routing::{NoLeaderPolicy, RequestKey};
use crate::api::outcomes::RequestClass;
use crate::api::{Level, RequestError, SqlRequest, SqlResponse, active_requests};
use crate::parts::router::Route;
use crate::peers::forward::{ForwardedRequest, Operation, Run};
use sql::RequestKind;
use transport::BoxFuture;

impl Node {
    /// Runs a program. One of the kind [`RequestKind::Unified`] runs as a write if at least one of
    /// its statements writes, and otherwise as a read.
    ///
    /// # Errors
    ///
    /// See [`RequestError`], which also says when a write may have committed.
    pub fn run(&self, request: SqlRequest) -> BoxFuture<'_, Result<SqlResponse, RequestError>> {
        Box::pin(async move {
            let is_write = match request.program.kind {
                RequestKind::Execute => true,
                RequestKind::Query => false,
                RequestKind::Unified => request.program.has_write_keyword(),
            };
            let mut attempt = self.outcomes().begin(RequestClass::Read, request.timeout);
            match is_write {
                true => attempt.mark_as_write(),
                false => attempt.may_wait = request.index_min > 0,
            }
            let is_local = match request.level {
                Level::None => true,
                // A node whose disk hangs cannot catch up, so the leader serves the read.
                Level::Linearizable => self.host.health.disk.hung().is_none(),
                Level::Strong | Level::Weak => false,
            };
            let result = match is_local && !is_write {
                true => self.run_here(request).await,
                false => self.run_routed(&request).await,
            };
            attempt.finish(&result);
            result
        })
    }

    /// Serves a read on this node, unless it turns out to write.
    async fn run_here(&self, mut request: SqlRequest) -> Result<SqlResponse, RequestError> {
        let deadline = Instant::now() + request.timeout;
        if request.program.kind == RequestKind::Unified {
            let is_read_only = self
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
            _ => self.replica()?.reads.read_local(request, deadline).await,
        }
    }

    /// Has the leader run a program. A forwarded write gets an idempotency key, so that it can be
    /// retried on the next leader if the reply is lost. A traced write always gets a key, which
    /// identifies it on all nodes.
    async fn run_routed(&self, request: &SqlRequest) -> Result<SqlResponse, RequestError> {
        let (program, deadline) = (&request.program, Instant::now() + request.timeout);
        let policy = match program.kind {
            RequestKind::Query => NoLeaderPolicy::WaitBriefly,
            // libSQL's clients do not try another node.
            _ if request.key.is_some() || program.is_session => NoLeaderPolicy::Wait,
            _ => NoLeaderPolicy::Reject,
        };
        let key = &RequestKey::new(request.key);
        self.route_to_leader(deadline, policy, key, |replica, route, left| async move {
            replica.restore.check_readable()?;
            let key = match route {
                Route::Local if !active_requests::is_traced() => key.known(),
                _ if program.kind == RequestKind::Query => None,
                _ if program.runs_alone() || replica.reply_cache.is_crowded() => key.known(),
                _ => Some(key.get_or_generate(&replica.router.keys)),
            };
            let run = Run {
                program: program.clone(),
                key,
                level: request.level,
                index_min: request.index_min,
            };
            if matches!(route, Route::Local) {
                // Errors quote the timeout, in whole milliseconds.
                let fraction = Duration::from_nanos((left.subsec_nanos() % 1_000_000).into());
                return replica.serve(run, left.saturating_sub(fraction)).await;
            }
            let work = Operation::Run(Box::new(run));
            let forwarded = ForwardedRequest::new(work, left, request.caller.clone());
            Box::pin(replica.dispatch(route, forwarded))
                .await?
                .into_sql_response()
        })
        .await
    }
}
