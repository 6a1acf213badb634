//! The leader's write queue, from which the writer thread takes one batch at a time.
//!
//! While one batch waits for the quorum, the next one fills for up to a few milliseconds. This is
//! group commit: all writes that arrive meanwhile, or during the group-commit delay (see
//! `GroupCommitDelay`), share one SQLite transaction, one log entry, one fsync and one round trip.
//!
//! The writer thread delivers the results itself, because thread wake-ups dominate the cost of a
//! small write. A batch is bounded in time, and the requests that it has not started by then return
//! to the queue. Interactive transactions wait here too, and each has the writer to itself. See
//! `lanes` for the order.

pub mod batch;
pub(crate) mod fairness;
mod group_commit;
mod lanes;
pub mod submit_lock;
pub(crate) mod waiters;

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::oneshot;
use tokio::time::timeout_at;

use crate::commit::proposer::{Leadership, Ticket};
use crate::commit::stages::{Stage, Stages};
use crate::write::group_commit::GroupCommitDelay;
pub use crate::write::waiters::WriteResult;
use crate::write::waiters::{Waiter, Waiters};
use crate::writer_thread::{Job, Load, WriterHandle};
use batch::{Executed, LockRequest, Outcome, Pending, Turn, WriteBatch, waiters_of};
use lanes::Lanes;
use submit_lock::SubmitTurn;
use wallaby_mutants::Bug;
use wallaby_raft_log::LeaderId;
use wallaby_runtime::auth::client::{self, ClientKey};
use wallaby_runtime::health::Health;
use wallaby_runtime::memory::pool::{Permit, Share};
use wallaby_runtime::requests::active_requests;
use wallaby_runtime::requests::idempotency_key::IdempotencyKey;
use wallaby_runtime::requests::{LeaderError, RequestError, SqlResponse};
use wallaby_runtime::tasks::Tasks;
use wallaby_sql::{CancelToken, Program, Reply};

/// The entry point of the write path.
pub struct WriteQueue {
    state: Mutex<State>,
    /// The writer thread waits on this during the group-commit delay.
    batch_ready: Condvar,
    /// The bytes that are queued. Beyond its limit, writes are rejected.
    capacity: Share,
    writer_thread: Arc<WriterHandle>,
    pub(crate) leadership: Arc<dyn Leadership>,
    election_timeout: Duration,
    stages: Arc<Stages>,
    health: Arc<Health>,
    tasks: Tasks,
}

#[derive(Default)]
struct State {
    lanes: Lanes,
    /// Large writes that wait for a checkpoint. They keep their share of the capacity.
    deferred: Vec<Pending>,
    /// When the running batch started, and its waiters.
    running: Option<(Instant, Waiters)>,
    /// Whether a `Job::Writes` is queued or running on the writer thread, or a mount or a load
    /// holds the `SubmitLock`. While this is set, no further `Job::Writes` is submitted.
    is_scheduled: bool,
    submit_turn: Option<SubmitTurn>,
    is_closed: bool,
    delay: GroupCommitDelay,
}

/// The state of the write queue at one moment, for the health checks.
pub struct Activity {
    /// The time since which the oldest write has been waiting behind other work. Cancelled writes
    /// count too. Otherwise clients with short timeouts would hide a stuck writer thread from the
    /// health checks.
    pub waiting_since: Option<Instant>,
    /// When the batch started that is executing, or the oldest in-flight commit was proposed.
    pub batch_since: Option<Instant>,
    /// Whether a large write waits for a checkpoint.
    pub has_deferred: bool,
    /// The request whose statements are running, if any.
    pub executing: Option<Executing>,
}

/// The request whose statements are running.
pub struct Executing {
    /// When its batch started.
    pub since: Instant,
    /// The timeout that its client has chosen.
    pub timeout: Duration,
    /// Identifies the request on the node that runs it.
    pub cancel_token: CancelToken,
    /// Identifies it on the node that forwarded it.
    pub key: Option<IdempotencyKey>,
}

/// The clients' side of the queue.
impl WriteQueue {
    /// An empty queue for `writer_thread`, whose waiting bytes count against `capacity`.
    pub fn new(
        writer_thread: &Arc<WriterHandle>,
        leadership: Arc<dyn Leadership>,
        capacity: Share,
        election_timeout: Duration,
        stages: &Arc<Stages>,
        health: &Arc<Health>,
        tasks: &Tasks,
    ) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::default(),
            batch_ready: Condvar::new(),
            capacity,
            writer_thread: Arc::clone(writer_thread),
            leadership,
            election_timeout,
            stages: Arc::clone(stages),
            health: Arc::clone(health),
            tasks: tasks.clone(),
        })
    }

    /// Rejects new writes, drops the queued ones, and cancels the running ones if that is possible.
    pub fn close(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        let lanes = std::mem::take(&mut state.lanes);
        let running = state.running.take();
        let deferred = std::mem::take(&mut state.deferred);
        drop(state);
        self.batch_ready.notify_one();
        drop((lanes, deferred));
        for waiter in running.iter().flat_map(|(_, waiters)| waiters.0.iter()) {
            waiter.cancel_token.cancel();
        }
    }

    /// Queues a write and waits for its result. Fails immediately if the queue is full.
    ///
    /// A timeout or a dropped future cancels the write, unless it may already have committed.
    pub async fn write(
        self: &Arc<Self>,
        program: Program,
        key: Option<IdempotencyKey>,
        timeout: Duration,
    ) -> WriteResult {
        let mut written = self.write_all(vec![(program, key)], timeout).await?;
        match written.pop().expect("each write has a result") {
            // Clients expect a JSON error for a failed write. The HTTP layer sends `Busy` as plain
            // text and `NotCommitted` as JSON.
            Err(LeaderError::Rejected(RequestError::Busy(reason))) => Err(not_committed(reason)),
            written => written,
        }
    }

    /// Queues a pipeline, and waits for its results. The writes run in order, and each succeeds or
    /// fails on its own, but they are cancelled together.
    pub async fn write_all(
        self: &Arc<Self>,
        writes: Vec<(Program, Option<IdempotencyKey>)>,
        timeout: Duration,
    ) -> Result<Vec<WriteResult>, LeaderError> {
        let cancel_token = client::cancel_token();
        // If the client disconnects, this future is dropped and the guard cancels the writes.
        let _cancel_on_drop = cancel_token.drop_guard();
        active_requests::set_running_locally(&cancel_token);
        let count = writes.len();
        let deadline = Instant::now() + timeout;
        let mut written = Vec::with_capacity(count);
        for receiver in self.push(writes, &cancel_token, timeout)? {
            match self.wait(receiver, &cancel_token, deadline, timeout).await {
                Ok(result) => written.push(result),
                // A write of this pipeline has executed, and the outcome is unknown. The remaining
                // writes share its cancellation token, so their own results may only say that they
                // were skipped because of this timeout. The client must not take that as final, so
                // they all get this error.
                Err(error) if cancel_token.is_uncancellable() => {
                    written.resize(count, Err(error));
                    break;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(written)
    }

    /// Runs one transaction of a load. It bypasses the queue, but the writer thread still
    /// serializes it with batches.
    pub async fn write_alone(
        self: &Arc<Self>,
        leader: LeaderId,
        load: Load,
        key: Option<IdempotencyKey>,
        timeout: Duration,
        deadline: Instant,
    ) -> WriteResult {
        self.stages.add(Stage::Grouped, 1);
        let cancel_token = load.cancel_token.clone();
        let _cancel_on_drop = cancel_token.drop_guard();
        let (waiter, receiver) = Waiter::new(key, &cancel_token, timeout);
        let waiters = Waiters([waiter].into());
        let ticket = self.ticket(leader, waiters);
        let queue = Arc::clone(self);
        self.writer_thread.submit(Job::Load {
            load: Box::new(load),
            ticket,
            queue,
        });
        // `close` cancels only queued writes and the running batch, and a load is neither. Cancel
        // the load when the replica fails, because the replica cannot reopen while the load
        // occupies the writer thread.
        let cancel_on_failure = async {
            drop(self.health.watch().wait_for(Option::is_some).await);
            cancel_token.cancel();
            std::future::pending().await
        };
        tokio::select! {
            result = self.wait(receiver, &cancel_token, deadline, timeout) => result?,
            never = cancel_on_failure => never,
        }
    }

    /// Queues a request for the write lock, of which at most `waiters_max` may wait.
    pub fn request_lock(self: &Arc<Self>, request: LockRequest, waiters_max: usize) {
        let client = request.client();
        let is_full = |lanes: &Lanes| lanes.begins() >= waiters_max;
        let full = || overloaded(format!("--transaction-max-waiters is {waiters_max}"));
        let mut state = self.state.lock();
        if is_full(&state.lanes) {
            state.lanes.remove_cancelled();
        }
        if is_full(&state.lanes) {
            state.lanes.evict_begin(client, &full());
        }
        let reserved = if is_full(&state.lanes) {
            Err(full())
        } else {
            self.reserve(&mut state, client, request.weight())
        };
        match reserved {
            Ok(permit) => {
                state.lanes.push_begin(request, permit);
                self.schedule(state);
            }
            Err(error) => request.fail(error),
        }
    }

    /// The number of writes and transactions that wait for the writer.
    pub fn waiting(&self) -> usize {
        self.state.lock().lanes.waiting()
    }

    /// What the writer is doing, and since when writes have been waiting.
    pub fn activity(&self) -> Activity {
        let state = self.state.lock();
        let oldest = state.lanes.oldest();
        let running = state.running.clone();
        let has_deferred = !state.deferred.is_empty();
        drop(state);
        let proposed = self.writer_thread.in_flight().oldest_since();
        let started = running.as_ref().map(|(since, _)| *since);
        let mut activity = Activity {
            waiting_since: oldest,
            batch_since: started.into_iter().chain(proposed).min(),
            has_deferred,
            executing: None,
        };
        let Some((since, Waiters(waiters))) = running else {
            return activity;
        };
        let mut waiters = waiters.iter().filter(|waiter| !waiter.has_result());
        let is_running = |token: &CancelToken| token.has_started() && !token.is_uncancellable();
        if let Some(running) = waiters
            .clone()
            .find(|waiter| is_running(&waiter.cancel_token))
        {
            if waiters.any(|other| !other.is_pipelined_with(running)) {
                activity.waiting_since = Some(oldest.map_or(since, |oldest| oldest.min(since)));
            }
            activity.executing = Some(Executing {
                since,
                cancel_token: running.cancel_token.clone(),
                key: running.key,
                timeout: running.timeout,
            });
        }
        activity
    }

    /// Queues a pipeline for the current client, and returns a receiver for each result.
    fn push(
        self: &Arc<Self>,
        writes: Vec<(Program, Option<IdempotencyKey>)>,
        cancel_token: &CancelToken,
        timeout: Duration,
    ) -> Result<Vec<oneshot::Receiver<WriteResult>>, LeaderError> {
        if writes.is_empty() {
            return Ok(Vec::new());
        }
        let client = ClientKey::current();
        let since = Instant::now();
        let bytes = writes.iter().map(|(program, _)| program.weight()).sum();
        let alone: Vec<bool> = writes
            .iter()
            .map(|(program, _)| program.runs_alone())
            .collect();
        let mut state = self.state.lock();
        let mut reserved = self.reserve(&mut state, client, bytes)?;
        let pending = |((program, key), runs_alone): ((Program, _), _)| {
            let (waiter, receiver) = Waiter::new(key, cancel_token, timeout);
            let permit = reserved.split(program.weight());
            let pending = Pending {
                program,
                runs_alone,
                waiter,
                client,
                since,
                permit,
            };
            (pending, receiver)
        };
        let (pipeline, receivers) = writes.into_iter().zip(alone).map(pending).unzip();
        state.lanes.push_write(pipeline);
        self.schedule(state);
        Ok(receivers)
    }

    /// Reserves capacity, if necessary at the expense of a client that has queued more.
    fn reserve(
        &self,
        state: &mut State,
        client: ClientKey,
        bytes: usize,
    ) -> Result<Permit, LeaderError> {
        if state.is_closed {
            return Err(LeaderError::NotLeader);
        }
        if let Some(permit) = self.capacity.try_take(bytes) {
            return Ok(permit);
        }
        let bytes_max = self.capacity.limit();
        let mib = bytes_max as f64 / f64::from(1 << 20);
        let full = overloaded(format!("more than {mib:.1} MiB are queued"));
        state.lanes.remove_cancelled();
        loop {
            match self.capacity.try_take(bytes) {
                Some(permit) => return Ok(permit),
                None if state.lanes.evict_bytes(client, bytes.min(bytes_max), &full) => {}
                None => return Err(full),
            }
        }
    }

    /// Submits a `Job::Writes` if requests are queued and no turn is scheduled yet. Also asks the
    /// holder of the `SubmitLock` to return it, and ends the group-commit delay if enough writes
    /// have arrived.
    fn schedule(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        let has_requests = state.lanes.writes() + state.lanes.begins() > 0;
        if has_requests && let Some(turn) = &mut state.submit_turn {
            turn.recall();
        }
        let is_due = !state.is_scheduled && has_requests;
        let is_complete = state.delay.is_complete(state.lanes.writes());
        state.is_scheduled |= is_due;
        drop(state);
        if is_complete {
            self.batch_ready.notify_one();
        }
        if is_due {
            self.writer_thread.submit(Job::Writes(Arc::clone(self)));
        }
    }

    /// Waits for the result of a write. If there is none by the deadline, or when this node resigns
    /// or stops, cancels the write and returns what its client can be told.
    async fn wait(
        &self,
        mut receiver: oneshot::Receiver<WriteResult>,
        cancel_token: &CancelToken,
        deadline: Instant,
        timeout: Duration,
    ) -> Result<WriteResult, LeaderError> {
        let received = async {
            match timeout_at(deadline.into(), &mut receiver).await {
                Err(_) if cancel_token.is_uncancellable() => {
                    timeout_at((deadline + COMMIT_GRACE_PERIOD).into(), receiver).await
                }
                received => received,
            }
        };
        let disk = &self.health.disk;
        let interruption = tokio::select! {
            biased;
            received = received => match received {
                Ok(Ok(result)) => return Ok(result),
                Ok(Err(_)) => Some("the node stopped while the write was in progress"),
                Err(_) => None,
            },
            () = disk.wait_resigned() => Some("the leader stepped down because its disk is hung"),
        };
        let hung = disk.describe().map(|hung| format!("on the leader, {hung}"));
        let late = |what| hung.unwrap_or_else(|| format!("{what} within {timeout:?}"));
        Err(match (interruption, cancel_token.cancel()) {
            // The next leader can run the write.
            (Some(_), true) => LeaderError::NotLeader,
            (Some(reason), false) => RequestError::Unknown(reason.to_owned()).into(),
            (None, true) => not_committed(late("the request did not finish")),
            (None, false) => RequestError::Unknown(late("no reply from a quorum")).into(),
        })
    }
}

/// The writer thread's side of the queue.
impl WriteQueue {
    /// The time until which the writer thread lets the next batch fill, unless the pending commits
    /// are decided earlier. Without that wait, a fast network would get many tiny batches. Returns
    /// `None` if no commit is pending, or if a request for the write lock is queued, which must not
    /// be delayed.
    pub(crate) fn next_batch_at(&self) -> Option<Instant> {
        let newest = self.writer_thread.in_flight().newest()?;
        let state = self.state.lock();
        (state.lanes.begins() == 0).then(|| newest.since + state.delay.overlap_after())
    }

    /// Takes the next transaction or batch. A batch must be ended with [`Self::end_batch`].
    pub(crate) fn next_turn(self: &Arc<Self>) -> Option<Turn> {
        let mut state = self.state.lock();
        if let Some(request) = state.lanes.take_begin() {
            drop(state);
            return self.start_locked_turn(request);
        }
        // Skip the group-commit delay while commits are pending: the writer thread sleeps during
        // the delay, so it could not publish them.
        if !self.writer_thread.in_flight().is_active() {
            self.delay_batch(&mut state);
        }
        let requests = state.lanes.take_writes();
        let since = Instant::now();
        let waiters = waiters_of(&requests);
        state.running = Some((since, waiters.clone()));
        drop(state);
        let Some(leader) = self.leadership.leading() else {
            waiters.fail(&LeaderError::NotLeader);
            self.end_turn(self.state.lock());
            return None;
        };
        Some(Turn::Batch(WriteBatch {
            leader,
            requests,
            since,
            charged_until: since,
            completed: 0,
        }))
    }

    fn start_locked_turn(self: &Arc<Self>, request: LockRequest) -> Option<Turn> {
        let turn = match (self.leadership.leading(), request) {
            (Some(leader), LockRequest::Submit(client, grantee)) => {
                return Some(Turn::Submit(leader, client, grantee));
            }
            (Some(leader), LockRequest::Transaction(begin)) => Some(Turn::Begin(leader, begin)),
            (None, request) => {
                request.fail(LeaderError::NotLeader);
                None
            }
        };
        self.end_turn(self.state.lock());
        turn
    }

    /// The ticket with which the gate proposes the commits of one transaction.
    pub(crate) fn ticket(&self, leader: LeaderId, waiters: Waiters) -> Ticket {
        Ticket {
            leadership: Arc::clone(&self.leadership) as _,
            leader,
            waiters,
        }
    }

    /// Responds to the requests of `batch` that were executed, and charges their clients for the
    /// writer's time. Requests that have not started return to the queue. A request that has
    /// started and was preempted stays in the batch and runs first in the next transaction, where
    /// it cannot be preempted. From the queue, it could be preempted again and again.
    pub(crate) fn conclude(self: &Arc<Self>, batch: &mut WriteBatch, executed: Executed) {
        let count = executed.replies.len();
        let now = Instant::now();
        let (ran, rest) = batch.requests.split_at(count);
        self.stages.add(Stage::Grouped, count as u64);
        let is_stepwise = matches!(ran, [only] if only.runs_alone);
        let is_pipelined = |a: &Pending, b: &Pending| a.waiter.is_pipelined_with(&b.waiter);
        batch.completed += ran.chunk_by(is_pipelined).count();
        // The rest of the last pipeline fails without running in two cases. If this transaction has
        // failed or its outcome is unknown, a later write must not commit, because a pipeline
        // commits in order. If the batch has run for `PIPELINE_TIME_MAX`, the pipeline must give up
        // the writer, because the time limit of a write does not bound a whole pipeline.
        let has_failed = matches!(
            executed.outcome,
            Outcome::NotCommitted(_) | Outcome::Unknown(_)
        );
        let must_stop = has_failed || now - batch.since >= PIPELINE_TIME_MAX;
        let last = ran.last().filter(|_| must_stop);
        let is_left_out = |request: &&Pending| last.is_some_and(|last| is_pipelined(last, request));
        let left_out = rest.iter().take_while(is_left_out).count();
        let has_started = |request: &&Pending| request.waiter.cancel_token.has_started();
        let kept = left_out + rest[left_out..].iter().take_while(has_started).count();

        let mut state = self.state.lock();
        let time = now - std::mem::replace(&mut batch.charged_until, now);
        for own in ran.chunk_by(|a, b| a.client == b.client) {
            let share = time.mul_f64(own.len() as f64 / count as f64);
            state.lanes.usage.charge(own[0].client, share, now);
        }
        let unstarted = batch.requests.split_off(count + kept);
        if !state.is_closed {
            state.lanes.put_back(unstarted);
        }
        drop(state);

        self.respond(batch.leader, batch.take(count), executed, is_stepwise);
        if left_out > 0 {
            let reason = "an earlier pipelined write was not committed, or took too long";
            batch.take(left_out).fail(&not_committed(reason));
        }
    }

    /// Ends the turn of a batch whose requests have all run, or have returned to the queue.
    pub(crate) fn end_batch(self: &Arc<Self>, batch: &WriteBatch) {
        let (queue, completed, since) = (Arc::clone(self), batch.completed, batch.since);
        let newest = self.writer_thread.in_flight().newest();
        let has_proposed = newest.as_ref().is_some_and(|newest| newest.since >= since);
        let record = move || {
            let elapsed = since.elapsed();
            queue.stages.record_batch(completed, elapsed);
            let mut state = queue.state.lock();
            let waiting = state.lanes.writes();
            state.delay.record_batch(completed, waiting, elapsed);
            if has_proposed {
                state.delay.record_commit(elapsed);
            }
        };
        match newest {
            Some(newest) => newest.promise.then(move |_| record()),
            None => record(),
        }
        self.end_turn(self.state.lock());
    }

    /// Sets requests aside until [`Self::resume`].
    pub(crate) fn defer(&self, requests: Vec<Pending>) {
        let mut state = self.state.lock();
        if !state.is_closed {
            state.deferred.extend(requests);
        }
    }

    /// Returns the deferred requests to the front of the queue.
    pub fn resume(self: &Arc<Self>) {
        let mut state = self.state.lock();
        let requests = std::mem::take(&mut state.deferred);
        state.lanes.put_back(requests);
        self.schedule(state);
    }

    /// Charges `client` for a transaction that has had the write lock from `since` until now.
    pub fn end_transaction(&self, client: ClientKey, since: Instant) {
        self.state.lock().lanes.release(client, since);
    }

    /// Tells the waiters of a transaction its outcome, as soon as that is final.
    ///
    /// Without a log entry, nothing proves that this node is still the leader, and the replies may
    /// be stale. They wait until a new ReadIndex round confirms the leadership. The same applies to
    /// a request that `is_stepwise`, which may end with reads after a committed write.
    pub(crate) fn respond(
        self: &Arc<Self>,
        leader: LeaderId,
        waiters: Waiters,
        mut executed: Executed,
        is_stepwise: bool,
    ) {
        executed.outcome.update();
        let index = match executed.outcome {
            Outcome::Proposed(ref promise) | Outcome::DependsOn(ref promise) => {
                let (queue, promise) = (Arc::clone(self), promise.clone());
                return promise
                    .then(move |_| queue.respond(leader, waiters, executed, is_stepwise));
            }
            Outcome::Committed(index) if is_stepwise => Some(index),
            Outcome::Committed(index) => return waiters.deliver(executed.replies, Some(index)),
            Outcome::NothingWritten => None,
            Outcome::NotCommitted(error) => return waiters.fail(&error),
            Outcome::Unknown(reason) => return waiters.report_unknown(&reason),
        };
        let Some(runtime) = waiters.0.first().map(|waiter| waiter.runtime.clone()) else {
            return;
        };
        let leadership = Arc::clone(&self.leadership);
        let timeout = self.election_timeout * 2;
        let confirm = self.tasks.adopt("confirm a write", async move {
            // The node may have been deposed and re-elected, which changes its leader ID.
            wallaby_mutants::is(Bug::EmptyBatchUnconfirmed)
                || (leadership.confirm(timeout).await && leadership.leading() == Some(leader))
        });
        runtime.spawn(async move {
            // The confirmation is one of the replica's tasks, so closing the replica stops it and
            // then waits for it to be dropped. Pinning it here keeps it alive until the end of this
            // block, so that closing also waits until the clients have their replies.
            let mut confirm = pin!(confirm);
            if confirm.as_mut().await.unwrap_or(false) {
                waiters.deliver(executed.replies, index);
            } else if index.is_some() {
                waiters.report_unknown("leadership could not be confirmed after a partial commit");
            } else {
                waiters.fail(&LeaderError::NotLeader);
            }
        });
    }

    fn end_turn(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        state.running = None;
        state.is_scheduled = false;
        self.schedule(state);
    }

    /// Applies the group-commit delay, if any.
    fn delay_batch(&self, state: &mut MutexGuard<'_, State>) {
        let waiting = state.lanes.writes();
        // Do not delay the batch while transactions wait for the write lock. The delay would hold
        // them up, and their writes cannot join the batch.
        let limit = (state.lanes.begins() == 0).then(|| state.delay.begin(waiting));
        let Some(limit) = limit.flatten() else {
            return;
        };
        let started = Instant::now();
        let is_missing =
            |state: &mut State| !state.is_closed && state.delay.is_incomplete(state.lanes.writes());
        // The batch runs whether it filled up or the delay expired.
        let _ = self.batch_ready.wait_while_for(state, is_missing, limit);
        let arrived = state.lanes.writes().saturating_sub(waiting);
        let delayed = started.elapsed();
        state.delay.record_delay(waiting, arrived, delayed);
    }
}

/// The error for a write that definitely did not commit.
pub(crate) fn not_committed(reason: impl Into<String>) -> LeaderError {
    RequestError::NotCommitted(reason.into()).into()
}

fn overloaded(reason: String) -> LeaderError {
    RequestError::Overloaded(reason).into()
}

/// Builds the response of the node that executed a request.
pub fn served(reply: Reply, raft_index: Option<u64>, served_by: &str) -> SqlResponse {
    SqlResponse {
        reply,
        raft_index,
        served_by: served_by.to_owned(),
    }
}

/// Extra wait for a write that has already executed when it times out. Its batch will end soon, and
/// a definite outcome is worth the delay.
const COMMIT_GRACE_PERIOD: Duration = Duration::from_millis(300);
/// Once a batch has run for this long, the remaining writes of its current pipeline fail as not
/// committed, and their sender retries them.
const PIPELINE_TIME_MAX: Duration = Duration::from_secs(1);
