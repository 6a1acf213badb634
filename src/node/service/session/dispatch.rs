//! Sends the next segment of a session to the connection that must run it.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use super::Runner;
use super::remote::{send, send_to_member};
use crate::api::active_requests;
use crate::api::auth::Permission;
use crate::api::client;
use crate::api::outcomes::{Attempt, RequestClass, is_server_fault};
use crate::api::session::{TransactionHandle, TransactionId, TransactionState};
use crate::api::{RequestError, WriteRequest};
use crate::peers::forward::ReadPurpose;
use crate::peers::session::{Continuation, SessionOperation, SessionReply};
use crate::service::node::{Inner, REPAIRS_MAX, await_reader};
use crate::service::read_index::ReadIndexKey;
use crate::service::routing::{NoLeaderPolicy, RequestKey, Route};
use crate::store::transaction::{Location, ReadTransaction, lost};
use crate::store::transactions::ReaderSlot;
use sql::{
    ErrorCode, Execution, HeldReader, Plan, Progress, Request, RequestKind, StatementResult,
    StepError, StepOutcome, StepResult, StepsError, Stop,
};

/// The reply to a segment, with the handle of the connection that the session may now hold.
type Dispatched = Result<(SessionReply, Option<TransactionHandle>), RequestError>;

impl Runner {
    pub(super) async fn dispatch(&mut self, attempt: &mut Attempt<'_>) -> Dispatched {
        let deadline = Instant::now() + self.timeout;
        let held = match self.transaction {
            TransactionState::Open(handle) => Some(handle),
            _ => self.cursor,
        };
        let plan = match held {
            Some(handle) if handle.reader.is_some() => Plan::Read,
            Some(_) => Plan::Interactive,
            None => self.segment.plan(self.stop),
        };
        let (permission, may_commit) = match plan {
            Plan::Read => (Permission::Query, false),
            Plan::Interactive => (Permission::Execute, self.segment.may_commit()),
            Plan::Batch | Plan::Vacuum => (Permission::Execute, true),
        };
        self.may_commit = may_commit;
        if may_commit || (held.is_none() && !matches!(plan, Plan::Read)) {
            attempt.mark_as_write();
        }
        // Rare paths are boxed, to keep the future of every request small.
        let work = pin!(async {
            match (held, plan) {
                (Some(handle), _) => Box::pin(self.resume(handle, deadline)).await,
                (None, Plan::Read) => self.read(deadline).await,
                (None, Plan::Batch) => self.write(deadline).await,
                (None, Plan::Interactive) => Box::pin(self.begin(deadline)).await,
                (None, Plan::Vacuum) => Box::pin(self.vacuum()).await,
            }
        });
        match self.client.serve(&[permission], work).await {
            Ok(dispatched) => dispatched,
            Err(revoked) if may_commit => Err(RequestError::Unknown(revoked.to_string())),
            Err(revoked) => {
                let error = StepError::new(ErrorCode::DENIED, revoked.to_string());
                Ok((SessionReply::Failed(error), None))
            }
        }
    }

    /// Counts the outcome of a segment for the health checks.
    pub(super) fn count(&self, attempt: Attempt<'_>, dispatched: &Dispatched) {
        let error = match dispatched {
            Err(error) => return attempt.fail(error),
            Ok((SessionReply::Failed(error), _)) => Some(error).filter(|it| is_server_fault(it)),
            Ok((SessionReply::Ran(progress), _)) => {
                progress.results.iter().find_map(|it| match &it.outcome {
                    StepOutcome::Failed(error) if is_server_fault(error) => Some(error),
                    _ => None,
                })
            }
            Ok(_) => None,
        };
        // A transaction that could begin may still be unable to commit.
        if error.is_none() && attempt.class() == RequestClass::Write && !self.may_commit {
            return attempt.skip();
        }
        attempt.end(error.map(|it| it.message.as_str()));
    }

    /// Runs steps on a reader of this node, once it has caught up with the leader.
    async fn read(&self, deadline: Instant) -> Dispatched {
        let index_key = ReadIndexKey {
            purpose: ReadPurpose::Query,
            caller: self.owner.caller.clone(),
        };
        // libSQL's clients do not try another node, so the read waits until a leader is elected.
        loop {
            match self
                .node
                .catch_up_with_leader(&index_key, self.timeout, deadline)
                .await
            {
                Err(RequestError::LeaderNotFound) if Instant::now() < deadline => {}
                caught_up => break caught_up?,
            }
        }
        let mut slot = None;
        loop {
            let inner = &self.node.inner()?;
            let (reply, held) = self.run_on_reader(inner, deadline).await?;
            let Some(held) = held else {
                return Ok((reply, None));
            };
            let transactions = &inner.cluster.transactions;
            if let Some(slot) = slot.take().or_else(|| transactions.free_reader_slot()) {
                return Ok((reply, Some(self.hold(inner, held, slot))));
            }
            // A waiting request holds no connection. Its steps have only read, and run again.
            drop((reply, held));
            slot =
                Some(Box::pin(transactions.wait_reader_slot(self.client.key(), deadline)).await?);
        }
    }

    /// Returns the reply of a reader, and its connection if the session still needs it.
    async fn run_on_reader(
        &self,
        inner: &Inner,
        deadline: Instant,
    ) -> Result<(SessionReply, Option<HeldReader>), RequestError> {
        inner.check_readable()?;
        let cancel_token = client::cancel_token();
        let _cancel_on_drop = cancel_token.drop_guard();
        active_requests::set_running_locally(&cancel_token);
        let readers = inner.readers()?;
        let disk = &inner.cluster.health.disk;
        if let Some(_inline) = disk.inline_read()
            && let Some(progress) = readers.try_steps(&self.segment, &cancel_token)
        {
            return Ok((SessionReply::Ran(progress), None));
        }
        for _ in 0..REPAIRS_MAX {
            let (sender, read) = oneshot::channel();
            let done = Box::new(move |read| drop(sender.send(read)));
            readers
                .submit_steps(self.segment.clone(), None, cancel_token.clone(), done)
                .map_err(|full| RequestError::Overloaded(full.to_string()))?;
            match disk.unless_hung(await_reader(deadline, read)).await?? {
                Ok((progress, held)) => return Ok((SessionReply::Ran(progress), held)),
                Err(StepsError::Failed(error)) => return Ok((SessionReply::Failed(error), None)),
                Err(StepsError::Corrupt(page)) => {
                    inner.cluster.repairs.wait_repaired(page, deadline).await?;
                }
            }
        }
        Err(RequestError::Corrupt(
            "the query repeatedly hit corrupt pages on this node".to_owned(),
        ))
    }

    /// Registers the connection that a read-only transaction or a suspended query keeps.
    fn hold(&self, inner: &Inner, held: HeldReader, slot: ReaderSlot) -> TransactionHandle {
        let cluster = &inner.cluster;
        let reader = Location::Reader(ReadTransaction {
            held: Some(held),
            slot: Some(slot),
            base: None,
            wal_bytes: cluster.watches.db_stats.borrow().wal_bytes,
        });
        let id = TransactionId(inner.keys.generate(false).id);
        let transaction = cluster.transactions.insert(id, self.owner.clone(), reader);
        cluster.transactions.limit_memory();
        transaction.show(self.segment.steps.last().map_or("", |it| &it.statement.sql));
        TransactionHandle::new(id, Some(cluster.membership.raft_id()), 0)
    }

    /// Runs steps in a batch on the leader. As on rqlite's API, a forwarded write has a key.
    async fn write(&self, deadline: Instant) -> Dispatched {
        let key = &RequestKey::new(None);
        let attempt = |inner: Arc<Inner>, route, left| {
            let key = match route {
                Route::Local if !active_requests::is_traced() => key.known(),
                _ if inner.reply_cache.is_crowded() => key.known(),
                _ => Some(key.get_or_generate(&inner.keys)),
            };
            let segment = self.segment.clone();
            let work = SessionOperation::Batch { segment, key };
            send(inner, route, work, left, self.owner.caller.clone())
        };
        let reply = self
            .node
            .route_to_leader(deadline, NoLeaderPolicy::Wait, key, attempt);
        Ok((reply.await?, None))
    }

    /// Begins a transaction on the leader. If the reply is lost, a new transaction replaces the
    /// first one, which cannot commit without its handle.
    async fn begin(&self, deadline: Instant) -> Dispatched {
        let retry_key = self.node.inner()?.keys.generate(false);
        let key = RequestKey::new((!self.may_commit).then_some(retry_key));
        let attempt = |inner: Arc<Inner>, route, wait| async move {
            let id = TransactionId(inner.keys.generate(false).id);
            let (owner, segment) = (self.owner.clone(), self.segment.clone());
            let work = SessionOperation::Begin {
                id,
                owner,
                segment,
                wait,
            };
            let reply = send(
                inner,
                route,
                work,
                self.reply_timeout(),
                self.owner.caller.clone(),
            );
            Ok((reply.await?, Some(TransactionHandle::new(id, None, 1))))
        };
        self.node
            .route_to_leader(deadline, NoLeaderPolicy::Wait, &key, attempt)
            .await
    }

    /// Runs steps in the session's transaction.
    async fn resume(&self, handle: TransactionHandle, deadline: Instant) -> Dispatched {
        let continuation = match self.stop {
            _ if self.is_fetching => Continuation::Fetch,
            Stop::NeedsWriter => Continuation::Write,
            _ => Continuation::Run,
        };
        let attempts = AtomicUsize::new(0);
        let work = |wait| {
            attempts.fetch_add(1, Ordering::Relaxed);
            let segment = self.segment.clone();
            SessionOperation::Continue {
                handle,
                segment,
                continuation,
                wait,
            }
        };
        let caller = || self.owner.caller.clone();
        let inner = &self.node.inner()?;
        let reply = if let Some(node) = handle.reader {
            let reply = send_to_member(
                inner,
                node,
                work(self.timeout),
                self.reply_timeout(),
                caller(),
            );
            let unavailable =
                || SessionReply::Failed(lost("the node that holds it is unavailable"));
            reply.await.unwrap_or_else(unavailable)
        } else {
            // A repeated page would be skipped silently; anything else is detected or resolved.
            let key = (!self.is_fetching).then(|| handle.id.commit_key());
            let attempt =
                |inner, route, wait| send(inner, route, work(wait), self.reply_timeout(), caller());
            let key = RequestKey::new(key);
            self.node
                .route_to_leader(deadline, NoLeaderPolicy::Wait, &key, attempt)
                .await?
        };
        if matches!(reply, SessionReply::Stale) && attempts.into_inner() > 1 {
            return Ok((
                SessionReply::Failed(lost("a reply from the leader was lost")),
                None,
            ));
        }
        let sequence = handle.sequence + u64::from(!self.is_fetching);
        Ok((
            reply,
            Some(TransactionHandle::new(handle.id, handle.reader, sequence)),
        ))
    }

    /// How long another node may take for a segment of a transaction. That node enforces limits.
    fn reply_timeout(&self) -> Duration {
        self.timeout + self.node.options().transactions.age_max
    }

    /// Rolls a transaction back in the background. If that fails, its limits end it.
    pub(super) fn release(&self, handle: TransactionHandle) {
        let Ok(inner) = self.node.inner() else {
            return;
        };
        let (work, timeout) = (SessionOperation::Abort(handle.id), self.timeout);
        inner.cluster.tasks.clone().spawn("roll back", async move {
            match (handle.reader, inner.route()) {
                (Some(node), _) => drop(send_to_member(&inner, node, work, timeout, None).await),
                (None, Some(route)) => drop(send(inner, route, work, timeout, None).await),
                (None, None) => {}
            }
        });
    }

    /// Runs the first step as a request of its own, because VACUUM cannot be in a transaction.
    async fn vacuum(&self) -> Dispatched {
        let first = self.segment.steps.iter().take(1);
        let request = Request {
            statements: first.map(|step| step.statement.clone()).collect(),
            transaction: false,
            kind: RequestKind::Execute,
            statement_timeout: None,
            qualify_columns: false,
        };
        let caller = self.owner.caller.clone();
        let write = WriteRequest {
            caller,
            ..WriteRequest::new(request, self.timeout)
        };
        let mut reply = self.node.execute(write).await?.reply;
        let outcome = match (reply.error, reply.outcomes.pop().map(|it| it.result)) {
            (Some(message), _) | (_, Some(StatementResult::Failed(message))) => {
                StepOutcome::Failed(StepError::new(ErrorCode::OTHER, message))
            }
            _ => StepOutcome::Executed(Execution::default()),
        };
        let progress = Progress {
            results: vec![StepResult {
                outcome,
                is_autocommit: true,
            }],
            state: self.segment.state,
            result_bytes: 0,
            stop: Stop::Finished,
        };
        Ok((SessionReply::Ran(progress), None))
    }
}
