//! Sends the next segment of a session to the connection that must run it.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use super::Runner;
use crate::database::read_index::catch_up_with_leader;
use crate::database::routing::{NoLeaderPolicy, route_to_leader};
use crate::forwarding::messages::ReadPurpose;
use crate::forwarding::request_key::RequestKey;
use crate::forwarding::session::{Continuation, SessionOperation, SessionReply};
use crate::instance::Replica;
use crate::reads::ReadIndexKey;
use wallaby_runtime::auth::Permission;
use wallaby_runtime::auth::client::cancel_token;
use wallaby_runtime::health::outcomes::{Attempt, RequestClass, first_fault};
use wallaby_runtime::requests::active_requests;
use wallaby_runtime::requests::idempotency_key::IdempotencyKey;
use wallaby_runtime::requests::session::{TransactionHandle, TransactionId, TransactionState};
use wallaby_runtime::requests::{Level, RequestError, SqlRequest, SqlResponse};
use wallaby_sql::{
    ErrorCode, Execution, Locking, Plan, Program, Progress, RequestKind, Segment, StepError,
    StepOutcome, StepResult, Stop,
};
use wallaby_store::transaction::lost;

/// The reply to a segment, with the handle of the connection that the session may now hold.
pub(super) type Dispatched = Result<(SessionReply, Option<TransactionHandle>), RequestError>;

impl Runner {
    pub(super) async fn dispatch(&mut self) -> Dispatched {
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
        if held.is_none()
            && plan == Plan::Interactive
            && let locking @ (Locking::Deferred | Locking::Concurrent) = self.locking()
        {
            return Box::pin(self.begin_unlocked(locking, deadline)).await;
        }
        self.may_commit = match plan {
            Plan::Read => false,
            Plan::Interactive => self.segment.may_commit(),
            Plan::Batch | Plan::Vacuum => true,
        };
        // Rare paths are boxed, to keep the future of every request small.
        let work = pin!(async {
            match (held, plan) {
                (Some(handle), _) => Box::pin(self.resume(handle, deadline)).await,
                (None, Plan::Read) => self.read(self.level, deadline).await,
                (None, Plan::Batch) => self.write().await,
                (None, Plan::Interactive) => Box::pin(self.begin(deadline)).await,
                (None, Plan::Vacuum) => Box::pin(self.vacuum()).await,
            }
        });
        self.supervise(plan, held.is_some(), work).await
    }

    /// Awaits a segment for as long as the client has the permission, and counts its outcome.
    pub(super) async fn supervise(
        &self,
        plan: Plan,
        is_held: bool,
        work: Pin<&mut impl Future<Output = Dispatched>>,
    ) -> Dispatched {
        let may_commit = self.may_commit;
        let permission = match plan {
            Plan::Read => Permission::Query,
            _ => Permission::Execute,
        };
        // `Database::run` counts the others.
        let attempt = matches!(plan, Plan::Read | Plan::Interactive).then(|| {
            let is_write = may_commit || (!is_held && plan == Plan::Interactive);
            let class = if is_write {
                RequestClass::Write
            } else {
                RequestClass::Read
            };
            self.database.outcomes().begin(class, self.timeout)
        });
        let dispatched = match self.client.serve(&[permission], work).await {
            Ok(dispatched) => dispatched,
            Err(revoked) if may_commit => Err(RequestError::Unknown(revoked.to_string())),
            Err(revoked) => {
                let error = StepError::new(ErrorCode::DENIED, revoked.to_string());
                Ok((SessionReply::Failed(error), None))
            }
        };
        if let Some(attempt) = attempt {
            self.count(attempt, &dispatched);
        }
        dispatched
    }

    fn program(&self) -> Program {
        Program::Session(Arc::clone(&self.segment))
    }

    /// Counts the outcome of a segment for the health checks.
    fn count(&self, attempt: Attempt<'_>, dispatched: &Dispatched) {
        let error = match dispatched {
            Err(error) => return attempt.fail(error),
            Ok((SessionReply::Failed(error), _)) => first_fault([error].into_iter()),
            Ok((SessionReply::Ran(progress, _), _)) => first_fault(
                progress
                    .results
                    .iter()
                    .filter_map(|result| match &result.outcome {
                        StepOutcome::Failed(error) => Some(error),
                        _ => None,
                    }),
            ),
            Ok(_) => None,
        };
        // A transaction that could begin may still be unable to commit.
        if error.is_none() && attempt.class() == RequestClass::Write && !self.may_commit {
            return attempt.skip();
        }
        attempt.end(error);
    }

    /// libSQL's clients do not try another node, so this waits until a leader is elected.
    pub(super) async fn catch_up(
        &self,
        purpose: ReadPurpose,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let caller = self.owner.caller.clone();
        let index_key = ReadIndexKey { purpose, caller };
        loop {
            match catch_up_with_leader(&self.database.slot, &index_key, self.timeout, deadline)
                .await
            {
                Err(RequestError::LeaderNotFound) if Instant::now() < deadline => {}
                caught_up => return caught_up,
            }
        }
    }

    /// Runs steps on a reader of this node, once it is as current as `level` requires.
    pub(super) async fn read(&self, level: Level, deadline: Instant) -> Dispatched {
        let purpose = match level {
            Level::Linearizable | Level::Strong => Some(ReadPurpose::Query),
            Level::Weak => Some(ReadPurpose::WeakQuery),
            Level::None => None,
        };
        if let Some(purpose) = purpose {
            self.catch_up(purpose, deadline).await?;
        } else {
            let replica = self.database.slot.replica()?;
            replica.reads.check_locally_readable(deadline).await?;
        }
        let mut slot = None;
        loop {
            let replica = &self.database.slot.replica()?;
            replica.restore.check_readable()?;
            let (reply, held) = replica
                .reads
                .read_on_pool(self.program(), cancel_token(), deadline)
                .await?;
            let reply = SessionReply::from(reply);
            let Some(held) = held else {
                return Ok((reply, None));
            };
            let transactions = &replica.store.transactions;
            if let Some(slot) = slot.take().or_else(|| transactions.free_reader_slot()) {
                return Ok((
                    reply,
                    Some(replica.hold_reader(self.owner.clone(), &self.segment, held, slot)),
                ));
            }
            // A waiting request holds no connection. Its steps have only read, and run again.
            drop((reply, held));
            slot =
                Some(Box::pin(transactions.wait_reader_slot(self.client.key(), deadline)).await?);
        }
    }

    /// Runs steps in a batch on the leader.
    async fn write(&self) -> Dispatched {
        // The same key would get the same reply again, which has made no progress.
        if self.key.is_some() && self.stop == Stop::Interrupted {
            let reason = "an attempt with this idempotency key was cancelled";
            return Err(RequestError::NotCommitted(reason.to_owned()));
        }
        // A retry gets the cached progress of each segment, and so divides the steps alike.
        let key = self.key.map(|key| key.part(self.segment.statuses.len()));
        let served = self.run_as_write(self.program(), key).await?;
        let batch = served
            .raft_index
            .filter(|_| key.is_none() && active_requests::is_traced());
        let mut reply = served.reply;
        // Clients see a specific code for a batch only if their own steps have failed it.
        if let Some(error) = &mut reply.error
            && !matches!(
                error.code,
                ErrorCode::CANCELLED | ErrorCode::FULL | ErrorCode::TemporaryObjectLost
            )
        {
            error.code = ErrorCode::OTHER;
        }
        Ok((SessionReply::new(reply, batch), None))
    }

    async fn run_as_write(
        &self,
        program: Program,
        key: Option<IdempotencyKey>,
    ) -> Result<SqlResponse, RequestError> {
        let request = SqlRequest {
            key,
            caller: self.owner.caller.clone(),
            ..SqlRequest::new(program, self.timeout)
        };
        let served = self.database.run(request).await;
        served.map_err(|error| match error {
            // With a key, this is how an unknown outcome is reported.
            RequestError::TimedOut(_) if key.is_some() => error.in_doubt(),
            error => error,
        })
    }

    /// Begins a transaction on the leader. If the reply is lost, a new transaction replaces the
    /// first one, which cannot commit without its handle.
    async fn begin(&self, deadline: Instant) -> Dispatched {
        let retry_key = self.database.slot.replica()?.router.keys.generate(false);
        let key = RequestKey::new((!self.may_commit).then_some(retry_key));
        let attempt = |replica: Arc<Replica>, route, wait| async move {
            let id = TransactionId(replica.router.keys.generate(false).id);
            let owner = self.owner.clone();
            let segment = Segment::clone(&self.segment);
            let work = SessionOperation::Begin {
                id,
                owner,
                segment,
                wait,
                is_traced: active_requests::is_traced(),
            };
            let reply =
                replica.send_session(route, work, self.reply_timeout(), self.owner.caller.clone());
            Ok((reply.await?, Some(TransactionHandle::new(id, None, 1))))
        };
        route_to_leader(
            &self.database.slot,
            deadline,
            NoLeaderPolicy::Wait,
            &key,
            attempt,
        )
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
            let segment = Segment::clone(&self.segment);
            SessionOperation::Continue {
                handle,
                segment,
                continuation,
                wait,
                is_traced: active_requests::is_traced(),
            }
        };
        let caller = || self.owner.caller.clone();
        let replica = &self.database.slot.replica()?;
        let reply = if let Some(node) = handle.reader {
            let reply =
                replica.send_to_member(node, work(self.timeout), self.reply_timeout(), caller());
            let unavailable =
                || SessionReply::Failed(lost("the node that holds it is unavailable"));
            reply.await.unwrap_or_else(unavailable)
        } else {
            // A repeated page would be skipped silently; anything else is detected or resolved.
            let key = (!self.is_fetching).then(|| handle.id.commit_key());
            let attempt = |replica: Arc<Replica>, route, wait| {
                replica.send_session(route, work(wait), self.reply_timeout(), caller())
            };
            let key = RequestKey::new(key);
            route_to_leader(
                &self.database.slot,
                deadline,
                NoLeaderPolicy::Wait,
                &key,
                attempt,
            )
            .await?
        };
        if matches!(reply, SessionReply::Stale) && attempts.into_inner() > 1 {
            return Ok((self.overtaken(), None));
        }
        let sequence = handle.sequence + u64::from(!self.is_fetching);
        Ok((
            reply,
            Some(TransactionHandle::new(handle.id, handle.reader, sequence)),
        ))
    }

    /// The reply if a repeated attempt finds that the transaction has moved on. The request that
    /// moved it may be the original of this one, and may still commit.
    pub(super) fn overtaken(&self) -> SessionReply {
        let reason = "a reply from the leader was lost";
        SessionReply::Failed(if self.may_commit {
            self.step_error(&RequestError::Unknown(reason.to_owned()))
        } else {
            lost(reason)
        })
    }

    /// How long another node may take for a segment of a transaction. That node enforces limits.
    pub(super) fn reply_timeout(&self) -> Duration {
        self.timeout + self.database.config().transactions.age_max
    }

    /// Rolls a transaction back in the background. If that fails, its limits end it.
    pub(super) fn release(&self, handle: TransactionHandle) {
        let Ok(replica) = self.database.slot.replica() else {
            return;
        };
        let replica = Arc::clone(&replica);
        let work = SessionOperation::Abort(handle.id);
        let timeout = self.timeout;
        replica.env.tasks.clone().spawn("roll back", async move {
            match (handle.reader, replica.router.route()) {
                (Some(node), _) => {
                    drop(replica.send_to_member(node, work, timeout, None).await);
                }
                (None, Some(route)) => drop(replica.send_session(route, work, timeout, None).await),
                (None, None) => {}
            }
        });
    }

    /// Runs the first step as a request of its own, because VACUUM cannot be in a transaction.
    async fn vacuum(&self) -> Dispatched {
        let first = self
            .segment
            .steps
            .first()
            .map(|step| step.statement.clone());
        let program = Program::new(RequestKind::Execute, first);
        let outcome = match self
            .run_as_write(program, None)
            .await?
            .reply
            .errors()
            .next()
        {
            Some(error) => StepOutcome::Failed(error.message.clone().into()),
            None => StepOutcome::Executed(Execution::default()),
        };
        Ok((self.reply_with(outcome, true), None))
    }

    /// The reply for a first step that no connection of the session has run.
    pub(super) fn reply_with(&self, outcome: StepOutcome, is_autocommit: bool) -> SessionReply {
        let progress = Progress {
            results: vec![StepResult {
                outcome,
                is_autocommit,
            }],
            state: self.segment.state,
            result_bytes: 0,
            stop: Stop::Finished,
        };
        SessionReply::Ran(progress, None)
    }
}
