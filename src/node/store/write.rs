//! The leader's write queue, which executes and proposes requests one batch at a time.
//!
//! While one batch waits for the quorum, the next one fills. This is group commit: all writes that
//! arrive meanwhile, or during the group-commit delay (see [`GroupCommitDelay`]), share one SQLite
//! transaction, one log entry, one fsync and one round trip.
//!
//! The writer thread takes batches from the queue and delivers the results itself, because thread
//! wake-ups dominate the cost of a small write. If the requests are slow, the writer splits them
//! into several time-bounded batches, so that early requests do not wait long for later ones.
//!
//! Interactive transactions wait here too, in arrival order. Each has the writer to itself. One
//! batch runs between two transactions, so that neither kind of write starves.

mod activity;
mod conclude;

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

pub(crate) use activity::Executing;

use super::group_commit::GroupCommitDelay;
use super::proposer::{Consensus, Ticket};
use super::reply_cache::{CacheLookup, ReplyCache};
use super::stages::{Stage, Stages};
use super::waiters::{Waiter, Waiters, deliver, respond};
use super::writer_thread::{BatchSource, Begin, Job, Load, LoadKind, RunBatch, WriterHandle};
use crate::api::LeaderError;
use crate::api::active_requests;
use crate::api::client;
use crate::api::health::Health;
use crate::api::idempotency_key::IdempotencyKey;
use crate::api::{NodeOptions, RequestError, SqlResponse};
use raft::LeaderId;
use sql::{CancelToken, Reply, SqlCommit, Write};
use transport::BoxFuture;

/// Requests that were submitted together and join the same batch. Usually there is only one.
struct QueuedWrite {
    requests: Vec<Write>,
    bytes: usize,
    since: Instant,
    /// Cancels all of the requests together.
    cancel_token: CancelToken,
    /// One for each request.
    waiters: Vec<Waiter>,
}

/// Why the wait for a write's result ended without one.
#[derive(Clone, Copy)]
enum NoResult {
    TimedOut,
    /// This node gave up leadership because its disk hangs.
    Resigned,
}

/// The write path's view of this node's leadership.
pub(crate) trait Leadership: Consensus {
    /// The current leader ID if this node is the leader and ready to execute writes.
    fn leading(&self) -> Option<LeaderId>;

    /// Whether this node still leads as `leader`, even if it starts no new writes.
    fn is_leader(&self, leader: LeaderId) -> bool;

    /// Starts a new heartbeat round, and returns whether a quorum confirms the leadership within
    /// `timeout`.
    fn confirm(&self, timeout: Duration) -> BoxFuture<'_, bool>;
}

/// The entry point of the write path.
pub(crate) struct WriteQueue {
    state: Mutex<WaitingWrites>,
    /// The writer thread waits on this during the group-commit delay.
    batch_ready: Condvar,
    /// One permit for each byte that may be queued. Beyond that, writes are rejected.
    capacity: Arc<Semaphore>,
    bytes_max: usize,
    writer_thread: Arc<WriterHandle>,
    leadership: Arc<dyn Leadership>,
    /// The election timeout.
    election_timeout: Duration,
    reply_cache: Arc<ReplyCache>,
    stages: Arc<Stages>,
    health: Arc<Health>,
}

#[derive(Default)]
struct WaitingWrites {
    writes: VecDeque<QueuedWrite>,
    /// The transactions that wait for the write lock, each with its share of the queue's capacity
    /// and the time of its arrival.
    begins: VecDeque<(Begin, OwnedSemaphorePermit, Instant)>,
    /// When the running batch started, and its remaining waiters.
    running: Option<(Instant, Waiters)>,
    /// Whether a transaction has begun since the last batch.
    is_batch_due: bool,
    /// Whether a `Job::Writes` is queued or running on the writer thread.
    is_scheduled: bool,
    is_closed: bool,
    delay: GroupCommitDelay,
}

impl BatchSource for WriteQueue {
    /// Runs on the writer thread.
    fn run_next(self: Arc<Self>, run: &mut RunBatch<'_>) -> Option<(LeaderId, Begin)> {
        let begin = self.state.lock().take_begin();
        if let Some(begin) = begin {
            self.schedule_next(self.state.lock());
            let Some(leader) = self.leadership.leading() else {
                begin.job.finish(Err(LeaderError::NotLeader));
                return None;
            };
            return Some((leader, begin));
        }
        self.delay_batch();
        let started = Instant::now();
        let (requests, waiters, completed) = self.state.lock().take_batch();
        if !requests.is_empty() {
            match self.leadership.leading() {
                Some(leader) => self.run_batch(leader, requests, waiters, run),
                None => respond(waiters, || Err(LeaderError::NotLeader)),
            }
        }
        self.stages.record_batch(completed, started.elapsed());
        let mut state = self.state.lock();
        state.running = None;
        let waiting = state.writes.len();
        state
            .delay
            .record_batch(completed, waiting, started.elapsed());
        self.schedule_next(state);
        None
    }

    fn has_waiters(&self) -> bool {
        self.waiting() > 0
    }

    fn is_leader(&self, leader: LeaderId) -> bool {
        self.leadership.is_leader(leader)
    }

    fn consensus(&self) -> Arc<dyn Consensus> {
        Arc::clone(&self.leadership) as _
    }
}

impl WriteQueue {
    pub(crate) fn new(
        writer_thread: &Arc<WriterHandle>,
        leadership: Arc<dyn Leadership>,
        options: &NodeOptions,
        reply_cache: &Arc<ReplyCache>,
        stages: &Arc<Stages>,
        health: &Arc<Health>,
    ) -> Arc<Self> {
        let bytes_max = options.memory.waiting_writes_bytes();
        Arc::new(Self {
            state: Mutex::default(),
            batch_ready: Condvar::new(),
            capacity: Arc::new(Semaphore::new(bytes_max)),
            bytes_max,
            writer_thread: Arc::clone(writer_thread),
            leadership,
            election_timeout: options.election_timeout(),
            reply_cache: Arc::clone(reply_cache),
            stages: Arc::clone(stages),
            health: Arc::clone(health),
        })
    }

    /// Rejects new writes and drops the queued ones, which will not be executed.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        let writes = (
            std::mem::take(&mut state.writes),
            std::mem::take(&mut state.begins),
        );
        drop(state);
        self.batch_ready.notify_one();
        drop(writes);
    }

    /// Queues a write and waits for its result. Fails immediately if the queue is full.
    ///
    /// A timeout or a dropped future cancels the write, unless it may already have committed.
    pub(crate) async fn write(
        self: &Arc<Self>,
        write: Write,
        key: Option<IdempotencyKey>,
        timeout: Duration,
    ) -> Result<(Reply, Option<u64>), LeaderError> {
        let mut written = self.write_all(vec![(write, key)], timeout).await?;
        let missing = || RequestError::NotCommitted("the request was not executed".to_owned());
        match written.pop().ok_or_else(missing)? {
            // Clients expect a JSON error for a failed write.
            Err(LeaderError::Rejected(RequestError::Busy(reason))) => Err(not_committed(reason)),
            written => written,
        }
    }

    /// Queues writes that run in order in one batch, and waits for their results. Each write
    /// succeeds or fails on its own, but they are cancelled together.
    pub(crate) async fn write_all(
        self: &Arc<Self>,
        keyed: Vec<(Write, Option<IdempotencyKey>)>,
        timeout: Duration,
    ) -> Result<Vec<Result<(Reply, Option<u64>), LeaderError>>, LeaderError> {
        let (requests, keys): (Vec<_>, Vec<_>) = keyed.into_iter().unzip();
        let bytes = requests.iter().map(Write::weight).sum::<usize>();
        let permit = Arc::new(self.reserve(bytes)?);
        let cancel_token = client::cancel_token();
        // If the client disconnects, this future is dropped and the guard cancels the writes.
        let _cancel_on_drop = cancel_token.drop_guard();
        active_requests::set_running_locally(&cancel_token);
        let waiter = |key| Waiter::new(Some(cancel_token.clone()), key, Some(Arc::clone(&permit)));
        let (waiters, receivers): (Vec<_>, Vec<_>) = keys.into_iter().map(waiter).unzip();
        let since = Instant::now();
        let queued = QueuedWrite {
            requests,
            bytes,
            since,
            cancel_token: cancel_token.clone(),
            waiters,
        };
        if !self.push(queued) {
            return Err(LeaderError::NotLeader);
        }
        let deadline = tokio::time::Instant::from_std(since) + timeout;
        let count = receivers.len();
        let mut written = Vec::with_capacity(count);
        for mut receiver in receivers {
            let mut result = self.wait(deadline, &mut receiver).await;
            if matches!(result, Err(NoResult::TimedOut)) && cancel_token.is_uncancellable() {
                result = self.wait(deadline + COMMIT_GRACE_PERIOD, receiver).await;
            }
            let one = match result {
                Ok(Ok(written)) => written.map(|written| (written.reply, written.raft_index)),
                // This node is shutting down, and the next leader can run the write.
                Ok(Err(_)) if cancel_token.cancel() => Err(LeaderError::NotLeader),
                Ok(Err(_)) => Err(unknown("the node stopped while the write was in progress")),
                // The writes are cancelled together, so none of the others will run.
                Err(cause) if cancel_token.cancel() => return Err(self.cancelled(cause, timeout)),
                Err(cause) => {
                    // The remaining writes share the token. Their results may now say that they
                    // were skipped because of this timeout, which the client must not take as
                    // final.
                    written.resize(count, Err(self.undecided(cause, timeout)));
                    break;
                }
            };
            written.push(one);
        }
        Ok(written)
    }

    /// Waits for a result until the deadline, or until this node resigns.
    async fn wait<T>(
        &self,
        deadline: tokio::time::Instant,
        result: impl Future<Output = T>,
    ) -> Result<T, NoResult> {
        tokio::select! {
            biased;
            result = tokio::time::timeout_at(deadline, result) => {
                result.map_err(|_| NoResult::TimedOut)
            }
            () = self.health.disk.wait_resigned() => Err(NoResult::Resigned),
        }
    }

    /// The error for a write that has no result and was cancelled in time.
    fn cancelled(&self, cause: NoResult, timeout: Duration) -> LeaderError {
        let late = format!("the request did not finish within {timeout:?}");
        match (cause, self.health.disk.describe()) {
            (NoResult::Resigned, _) => LeaderError::NotLeader,
            (NoResult::TimedOut, Some(hung)) => not_committed(format!("on the leader, {hung}")),
            (NoResult::TimedOut, None) => not_committed(late),
        }
    }

    /// The error for a write that has no result and may still commit.
    fn undecided(&self, cause: NoResult, timeout: Duration) -> LeaderError {
        match (cause, self.health.disk.describe()) {
            (NoResult::Resigned, _) => unknown("the leader stepped down because its disk is hung"),
            (NoResult::TimedOut, Some(hung)) => unknown(format!("on the leader, {hung}")),
            (NoResult::TimedOut, None) => {
                unknown(format!("no reply from a quorum within {timeout:?}"))
            }
        }
    }

    fn reserve(&self, bytes: usize) -> Result<OwnedSemaphorePermit, RequestError> {
        let permits = u32::try_from(bytes.min(self.bytes_max)).expect("capped by the queue");
        let acquire = || Arc::clone(&self.capacity).try_acquire_many_owned(permits);
        let permit = acquire().or_else(|_| {
            // The writes of clients that have gone stay queued while the writer is busy.
            let mut state = self.state.lock();
            state.writes.retain(|it| !it.cancel_token.is_cancelled());
            state.begins.retain(|(it, ..)| !it.is_cancelled());
            acquire()
        });
        let reason = || format!("more than {} MiB are queued", self.bytes_max >> 20);
        permit.map_err(|_| RequestError::Overloaded(reason()))
    }

    /// Queues a transaction for the write lock, unless `waiters_max` are waiting already.
    pub(crate) fn begin(self: &Arc<Self>, begin: Begin, waiters_max: usize) {
        let permit = self.reserve(begin.job.segment.weight());
        let mut state = self.state.lock();
        if state.begins.len() >= waiters_max {
            state.begins.retain(|(begin, ..)| !begin.is_cancelled());
        }
        let rejection = match permit {
            Err(error) => error.into(),
            Ok(_) if state.is_closed => LeaderError::NotLeader,
            Ok(_) if state.begins.len() >= waiters_max => {
                let reason = format!("-transaction-max-waiters is {waiters_max}");
                RequestError::Overloaded(reason).into()
            }
            Ok(permit) => {
                state.begins.push_back((begin, permit, Instant::now()));
                if !state.is_scheduled {
                    self.schedule_next(state);
                }
                return;
            }
        };
        drop(state);
        begin.job.finish(Err(rejection));
    }

    /// The number of writes and transactions that wait for the writer.
    pub(crate) fn waiting(&self) -> usize {
        let state = self.state.lock();
        let writes = state
            .writes
            .iter()
            .filter(|it| !it.cancel_token.is_cancelled());
        let begins = state.begins.iter().filter(|(it, ..)| !it.is_cancelled());
        writes.count() + begins.count()
    }

    /// Queues the write. Returns `false` if the queue is closed.
    fn push(self: &Arc<Self>, queued: QueuedWrite) -> bool {
        let mut state = self.state.lock();
        if state.is_closed {
            return false;
        }
        state.writes.push_back(queued);
        let is_complete = state.delay.is_complete(state.writes.len());
        let is_scheduled = std::mem::replace(&mut state.is_scheduled, true);
        drop(state);
        if is_complete {
            self.batch_ready.notify_one();
        }
        if !is_scheduled {
            self.schedule();
        }
        true
    }

    /// Submits a job for the next batch, behind the jobs that are already queued.
    fn schedule(self: &Arc<Self>) {
        let batches = Arc::clone(self);
        self.writer_thread.submit(Job::Writes(batches));
    }

    /// Applies the group-commit delay, if any.
    fn delay_batch(&self) {
        let mut state = self.state.lock();
        let waiting = state.writes.len();
        // The writes of waiting transactions cannot join the batch.
        let limit = state.begins.is_empty().then(|| state.delay.begin(waiting));
        let Some(limit) = limit.flatten() else {
            return;
        };
        let started = Instant::now();
        let is_missing = |state: &mut WaitingWrites| {
            !state.is_closed && state.delay.is_incomplete(state.writes.len())
        };
        // The batch runs whether it filled up or the delay expired.
        let _ = self
            .batch_ready
            .wait_while_for(&mut state, is_missing, limit);
        let arrived = state.writes.len().saturating_sub(waiting);
        state
            .delay
            .record_delay(waiting, arrived, started.elapsed());
    }

    /// Schedules the next batch or transaction, if any is queued.
    fn schedule_next(self: &Arc<Self>, mut state: MutexGuard<'_, WaitingWrites>) {
        state.is_scheduled = !state.writes.is_empty() || !state.begins.is_empty();
        let is_scheduled = state.is_scheduled;
        drop(state);
        if is_scheduled {
            self.schedule();
        }
    }

    fn run_batch(
        self: &Arc<Self>,
        leader: LeaderId,
        mut requests: Vec<Write>,
        waiters: Vec<Waiter>,
        run: &mut RunBatch<'_>,
    ) {
        self.stages.add(Stage::Grouped, requests.len() as u64);
        let ticket = Ticket {
            consensus: self.consensus(),
            leader,
            waiters: Waiters::new(waiters),
        };
        let started = Instant::now();
        self.state.lock().running = Some((started, ticket.waiters.clone()));
        loop {
            let repeated = self.reply_from_cache(&ticket.waiters, &mut requests);
            if requests.is_empty() {
                return;
            }
            let cancel_tokens = ticket.waiters.cancel_tokens();
            let Some(mut end) = run(requests, &cancel_tokens, &ticket) else {
                return respond(ticket.waiters.take_all(), || Err(LeaderError::NotLeader));
            };
            requests = std::mem::take(&mut end.rest);
            requests.extend(repeated);
            // A rejected transaction has no valid replies, so all waiters receive the error.
            let waiters = match end.sql_commit {
                SqlCommit::Done => ticket.waiters.take(end.replies.len()),
                SqlCommit::Rejected { .. } => {
                    requests.clear();
                    ticket.waiters.take_all()
                }
            };
            // Each pipelined write has a time limit of its own, so together they have none.
            let must_yield = !requests.is_empty() && started.elapsed() >= PIPELINE_TIME_MAX;
            if end.rejection.is_some() || must_yield {
                let left_out = ticket.waiters.take_same_client(waiters.last());
                requests.drain(..left_out.len());
                let reason = "an earlier pipelined write was not committed, or took too long";
                respond(left_out, || Err(not_committed(reason)));
            }
            self.conclude(leader, waiters, end);
        }
    }

    /// Resolves and removes the requests whose idempotency key is already in the reply cache.
    ///
    /// If a key occurs twice in the batch, returns the requests from the second occurrence on. They
    /// must wait until the first occurrence is decided.
    fn reply_from_cache(&self, waiters: &Waiters, requests: &mut Vec<Write>) -> Vec<Write> {
        let (mut offset, mut seen_keys) = (0, HashSet::new());
        let keys = waiters.keys();
        // Do not run requests whose waiters were already told that the outcome is unknown.
        requests.truncate(keys.len());
        for key in keys {
            let Some(key) = key else {
                offset += 1;
                continue;
            };
            let result = match self
                .reply_cache
                .lookup_request(key, requests[offset].runs_alone())
            {
                CacheLookup::Miss if !seen_keys.insert(key.id) => {
                    return requests.split_off(offset);
                }
                CacheLookup::Miss => {
                    offset += 1;
                    continue;
                }
                CacheLookup::Hit(reply, index) => Ok((reply, index)),
                CacheLookup::Rejected(rejection) => Err(LeaderError::Rejected(rejection)),
            };
            requests.remove(offset);
            let waiter = waiters.take_one(offset);
            match result {
                Ok((reply, index)) => deliver(waiter, vec![reply], Some(index)),
                Err(rejection) => respond(waiter, || Err(rejection.clone())),
            }
        }
        Vec::new()
    }

    /// Runs a load as a batch of its own. It bypasses the queue, but the writer thread still
    /// serializes it with other batches.
    pub(crate) async fn write_alone(
        self: &Arc<Self>,
        leader: LeaderId,
        load: Load,
        key: Option<IdempotencyKey>,
        timeout: Duration,
        deadline: Instant,
    ) -> Result<(Reply, Option<u64>), LeaderError> {
        self.stages.add(Stage::Grouped, 1);
        // Replacing the database cannot be cancelled, because the copy may commit at any time.
        let cancel_token = match &load.kind {
            LoadKind::Import(_, cancel_token) => Some(cancel_token.clone()),
            LoadKind::Database { .. } => None,
        };
        let _cancel_on_drop = cancel_token.as_ref().map(CancelToken::drop_guard);
        let (waiter, result) = Waiter::new(None, key, None);
        let ticket = Ticket {
            consensus: self.consensus(),
            leader,
            waiters: Waiters::new(vec![waiter]),
        };
        let waiters = ticket.waiters.clone();
        // Use a separate task, because the client may disconnect while the proposal is in flight.
        let queue = Arc::clone(self);
        tokio::spawn(async move {
            let (done, end) = oneshot::channel();
            queue.writer_thread.submit(Job::Load { load, ticket, done });
            match end.await {
                Ok(Some(end)) => queue.conclude(leader, waiters.take_all(), end),
                Ok(None) => respond(waiters.take_all(), || Err(LeaderError::NotLeader)),
                Err(_) => {
                    let reason = "the node is stopping";
                    respond(waiters.take_all(), || Err(unknown(reason)));
                }
            }
        });
        match self.wait(deadline.into(), result).await {
            Ok(Ok(written)) => written.map(|written| (written.reply, written.raft_index)),
            Ok(Err(_)) => {
                let reason = "the node stopped while the write was in progress";
                Err(unknown(reason))
            }
            Err(cause) if cancel_token.is_some_and(|cancel_token| cancel_token.cancel()) => {
                Err(self.cancelled(cause, timeout))
            }
            Err(cause) => Err(self.undecided(cause, timeout)),
        }
    }
}

impl WaitingWrites {
    /// Takes the next transaction, unless it is the turn of a batch.
    fn take_begin(&mut self) -> Option<Begin> {
        if std::mem::take(&mut self.is_batch_due) && !self.writes.is_empty() {
            return None;
        }
        let mut begins = std::iter::from_fn(|| self.begins.pop_front());
        let (begin, ..) = begins.find(|(begin, ..)| !begin.is_cancelled())?;
        self.is_batch_due = true;
        Some(begin)
    }

    /// Takes queued writes up to the batch limits, and returns their requests, their waiters and
    /// the number of writes. A request that cannot share a transaction (VACUUM) forms its own
    /// batch.
    fn take_batch(&mut self) -> (Vec<Write>, Vec<Waiter>, usize) {
        let (mut bytes, mut requests, mut waiters) = (0, Vec::new(), Vec::new());
        let mut writes = 0;
        while let Some(write) = self.writes.front() {
            let alone = write.requests.iter().any(Write::runs_alone);
            let full =
                requests.len() >= BATCH_REQUESTS_MAX || bytes + write.bytes > BATCH_BYTES_MAX;
            if !requests.is_empty() && (alone || full) {
                break;
            }
            let write = self.writes.pop_front().expect("there is a first one");
            if write.cancel_token.is_cancelled() {
                continue;
            }
            bytes += write.bytes;
            writes += 1;
            requests.extend(write.requests);
            waiters.extend(write.waiters);
            if alone {
                break;
            }
        }
        (requests, waiters, writes)
    }
}

/// The error for a write that definitely did not commit.
fn not_committed(reason: impl Into<String>) -> LeaderError {
    LeaderError::Rejected(RequestError::NotCommitted(reason.into()))
}

/// The error for a write that may or may not have committed.
fn unknown(reason: impl Into<String>) -> LeaderError {
    LeaderError::Rejected(RequestError::Unknown(reason.into()))
}

/// Builds the response of the node that executed a request.
pub(crate) fn served(reply: Reply, raft_index: Option<u64>, served_by: &str) -> SqlResponse {
    SqlResponse {
        reply,
        raft_index,
        served_by: served_by.to_owned(),
    }
}

/// Enough for thousands of clients. SQLite executes a batch of this size in about a millisecond.
const BATCH_REQUESTS_MAX: usize = 1024;
/// Maximum request bytes per batch, which keeps its changed pages near the size of one log entry.
const BATCH_BYTES_MAX: usize = 4 << 20;
/// Extra wait for a write that has already executed when it times out. Its batch will end soon, and
/// a definite outcome is worth the delay.
const COMMIT_GRACE_PERIOD: Duration = Duration::from_millis(300);
/// After this time, the remaining writes of a pipeline go back to their sender, which retries them.
const PIPELINE_TIME_MAX: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;
    use sql::{Request, RequestKind};

    /// A write with `count` pipelined requests.
    fn queued(count: usize) -> QueuedWrite {
        let request = Request {
            statements: Vec::new(),
            transaction: false,
            kind: RequestKind::Execute,
            statement_timeout: None,
            qualify_columns: false,
        };
        let requests = vec![Write::from(request); count];
        let waiters = requests
            .iter()
            .map(|_| Waiter::new(None, None, None).0)
            .collect();
        QueuedWrite {
            bytes: 1,
            since: Instant::now(),
            cancel_token: CancelToken::default(),
            requests,
            waiters,
        }
    }

    #[tokio::test]
    async fn pipelined_requests_count_as_one_write() {
        let mut state = WaitingWrites::default();
        state.writes.extend([queued(128), queued(1)]);
        let (requests, waiters, writes) = state.take_batch();
        assert_eq!((requests.len(), waiters.len(), writes), (129, 129, 2));
        state
            .delay
            .record_batch(writes, 1, Duration::from_millis(1));
        assert_eq!(
            state.delay.begin(3),
            None,
            "two writes completed and one is queued"
        );
        assert!(state.delay.begin(2).is_some());
    }
}
