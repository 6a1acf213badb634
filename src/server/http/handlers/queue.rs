//! The write queue behind `/db/execute?queue`, which sends writes to the leader in batches.
//!
//! * Writes queued on one node reach the database in the order in which they were accepted. The
//!   queue is in memory only, so a crash loses its content, as in rqlite.
//! * Each request in a batch runs independently. A request that is rejected or has failing
//!   statements is logged and counted, and does not affect the others.
//! * With `transaction`, a batch runs as one transaction. If a statement fails, the batch is rolled
//!   back and each request is rerun in its own transaction. A valid request therefore never fails
//!   because of another request in the queue.
//! * A batch holds requests of a single user, whose credentials are forwarded with it. They are
//!   dropped once that user has lost the `execute` permission.
//! * A request that is not known to be committed is retried until the node stops. Each request has
//!   an idempotency key, supplied by the client or generated here, so it is applied at most once. A
//!   request with a VACUUM has no key and is not retried if its outcome is unknown.
//! * Each database has its own queue, with a worker only while it has requests. They keep a named
//!   database awake, and delay a move of its replica. They are dropped once the replica is gone.

use std::collections::VecDeque;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use wallaby_host::{DatabaseError, DatabaseGuard, DatabaseId, Host, Location};
use wallaby_replica::Database;
use wallaby_runtime::auth::Permission;
use wallaby_runtime::auth::client::Client;
use wallaby_runtime::auth::logins::LoginError;
use wallaby_runtime::memory::pool::{Permit, Share};
use wallaby_runtime::requests::active_requests::RequestInfo;
use wallaby_runtime::requests::idempotency_key::IdempotencyKey;
use wallaby_runtime::requests::{RequestError, WriteSummary};
use wallaby_sql::{Program, RequestKind, RqliteProgram};

/// The configuration of the write queue.
#[derive(Clone, Copy, Debug)]
pub struct QueueOptions {
    /// The maximum number of queued requests. Further requests wait for capacity.
    pub capacity: usize,
    /// The maximum number of requests in one batch.
    pub batch_size: usize,
    /// How long a request waits for more requests to join its batch.
    pub batch_timeout: Duration,
    /// Whether a batch is one transaction.
    pub transaction: bool,
}

impl Default for QueueOptions {
    fn default() -> Self {
        Self {
            capacity: 1024,
            batch_size: 128,
            batch_timeout: Duration::from_millis(50),
            transaction: false,
        }
    }
}

/// The queue's state, for `/status`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueueStatus {
    pub(crate) options: QueueOptions,
    /// The sequence number of the last accepted request.
    pub(crate) sequence_number: u64,
    /// Accepted requests that have not completed yet.
    pub(crate) waiting: u64,
    /// Statements that failed or were rejected since the node started.
    pub(crate) statements_failed: u64,
    /// Requests dropped since the node started, because their outcome is unknown or the leader
    /// never accepted them.
    pub(crate) requests_lost: u64,
}

/// The queue had no capacity before the timeout, or is closed.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("queue is full; send the request again later")]
pub(crate) struct QueueFull;

/// The outcome of a request with `wait`. `Ok(Some(_))` describes writes that were not applied.
pub(crate) type QueueOutcome = Result<Option<String>, RequestError>;

/// The handle through which requests are queued.
pub(crate) struct QueuedWrites {
    host: Host,
    /// `None` for the default database.
    uuid: Option<DatabaseId>,
    options: QueueOptions,
    producer: Mutex<Producer>,
    requests: Arc<Semaphore>,
    /// The total size of the requests in this queue. The lock keeps those that wait in order.
    bytes: tokio::sync::Mutex<Share>,
    /// Set for all queues at shutdown.
    is_closed: Arc<AtomicBool>,
    counts: Counts,
}

struct Producer {
    sequence_number: u64,
    /// `None` while the queue is empty, and once it is closed.
    worker: Option<(mpsc::UnboundedSender<Queued>, JoinHandle<()>)>,
}

#[derive(Default)]
struct Counts {
    waiting: AtomicU64,
    statements_failed: AtomicU64,
    requests_lost: AtomicU64,
    /// Requests dropped since the last flush (`[]` with `wait`) that no client was told about.
    unreported: AtomicU64,
}

/// A request in the queue.
struct Queued {
    /// A request without statements is a flush: it only waits for the requests before it.
    request: RqliteProgram,
    key: Option<IdempotencyKey>,
    bytes: usize,
    client: Client,
    sequence_number: u64,
    done: Option<oneshot::Sender<QueueOutcome>>,
    guard: Option<DatabaseGuard>,
    _permits: (OwnedSemaphorePermit, Permit),
}

impl Queued {
    /// Whether the request can be sent on behalf of the client of `first`. Only the audit log needs
    /// the address.
    fn can_join(&self, first: &Self) -> bool {
        self.client.caller() == first.client.caller()
            && (self.client.address() == first.client.address()
                || !self.request.may_change_schema())
    }
}

impl QueuedWrites {
    pub(crate) fn new(
        host: &Host,
        uuid: Option<DatabaseId>,
        options: QueueOptions,
        bytes: Share,
        is_closed: Arc<AtomicBool>,
    ) -> Self {
        let started = SystemTime::now().duration_since(UNIX_EPOCH);
        let started = started.map_or(0, |since| since.as_nanos());
        Self {
            host: host.clone(),
            uuid,
            options,
            producer: Mutex::new(Producer {
                // As in rqlite, starting from the clock keeps numbers increasing across restarts.
                sequence_number: u64::try_from(started).unwrap_or(0),
                worker: None,
            }),
            requests: Arc::new(Semaphore::new(options.capacity)),
            bytes: bytes.into(),
            is_closed,
            counts: Counts::default(),
        }
    }

    /// Queues a request once there is capacity and returns its sequence number. `done` receives the
    /// outcome.
    pub(crate) async fn push(
        self: Arc<Self>,
        (request, key): (RqliteProgram, Option<IdempotencyKey>),
        (client, guard): (Client, Option<DatabaseGuard>),
        done: Option<oneshot::Sender<QueueOutcome>>,
        enqueue_timeout: Duration,
    ) -> Result<u64, QueueFull> {
        let bytes = request.weight();
        let capacity = async {
            let slot = Arc::clone(&self.requests).acquire_owned().await.ok()?;
            Some((slot, self.bytes.lock().await.take(bytes).await))
        };
        let Ok(Some(capacity)) = timeout(enqueue_timeout, capacity).await else {
            return Err(QueueFull);
        };
        // Assign the number under the lock, so that numbers follow the queue order.
        let mut producer = self.producer.lock();
        let sequence_number = producer.sequence_number + 1;
        let queued = Queued {
            request,
            key,
            bytes,
            client,
            sequence_number,
            done,
            guard,
            _permits: capacity,
        };
        if self.is_closed.load(Ordering::Acquire) {
            return Err(QueueFull);
        }
        let (sender, _) = producer.worker.get_or_insert_with(|| {
            let (sender, requests) = mpsc::unbounded_channel();
            let worker = Worker {
                database: self.host.database().clone(),
                queue: Arc::clone(&self),
            };
            (sender, tokio::spawn(worker.run(requests)))
        });
        sender.send(queued).map_err(|_| QueueFull)?;
        self.counts.waiting.fetch_add(1, Ordering::Relaxed);
        producer.sequence_number = sequence_number;
        Ok(sequence_number)
    }

    /// Rolls back a transaction that has kept queued writes waiting for `grace_period`.
    pub(crate) async fn unblock(&self, grace_period: Duration) {
        if self.status().waiting > 0
            && let Ok(guard) = self.locate().await
        {
            let database = guard.as_deref().unwrap_or(self.host.database());
            database.preempt_transaction(grace_period).await;
        }
    }

    /// Returns the current replica of a named database. A repair replaces it despite any guard.
    async fn locate(&self) -> Result<Option<DatabaseGuard>, RequestError> {
        let Some(uuid) = self.uuid else {
            return Ok(None);
        };
        let is_placed_here = || {
            let record = self.host.databases().catalog().by_uuid(uuid);
            let own = self.host.database().monitor().status().name;
            record.is_some_and(|record| record.nodes.contains(&own))
        };
        match self.host.databases().locate(uuid).await {
            Ok(Location::Elsewhere(_)) if is_placed_here() => Ok(None),
            Ok(Location::Here(guard)) => Ok(Some(guard)),
            // This error ends the retries.
            Ok(Location::Elsewhere(_)) | Err(DatabaseError::NotFound(_)) => {
                Err(RequestError::InvalidInput(REPLICA_GONE.to_owned()))
            }
            Err(_) => Ok(None),
        }
    }

    /// Waits until the queue is drained or the deadline passes.
    pub(crate) async fn close(&self, deadline: Instant) {
        let Some((sender, mut worker)) = self.producer.lock().worker.take() else {
            return;
        };
        drop(sender);
        if timeout_at(deadline, &mut worker).await.is_err() {
            worker.abort();
            let requests = self.counts.waiting.load(Ordering::Relaxed);
            tracing::error!(requests, "queued writes could not be sent before shutdown");
        }
    }

    /// Returns the current state of the queue.
    pub(crate) fn status(&self) -> QueueStatus {
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        QueueStatus {
            options: self.options,
            sequence_number: self.producer.lock().sequence_number,
            waiting: count(&self.counts.waiting),
            statements_failed: count(&self.counts.statements_failed),
            requests_lost: count(&self.counts.requests_lost),
        }
    }
}

/// The task that takes requests from the queue and sends them to the leader.
struct Worker {
    /// The replica that accepted the current batch.
    database: Database,
    queue: Arc<QueuedWrites>,
}

impl Worker {
    async fn run(mut self, mut queue: mpsc::UnboundedReceiver<Queued>) {
        let mut next = None;
        while let Some(first) = next.take().or_else(|| self.next_or_retire(&mut queue)) {
            if let Some(guard) = &first.guard {
                self.database = Database::clone(guard);
            }
            let mut batch = self.collect_batch(first, &mut queue, &mut next).await;
            if self.queue.options.transaction {
                for queued in &mut batch {
                    queued.request.transaction = true;
                }
                // A request with a key may be a retry, so it must not be merged with others.
                let is_new = batch.iter().all(|queued| queued.key.is_none());
                let can_merge = |queued: &Queued| {
                    queued.request.quotes == batch[0].request.quotes
                        && !queued.request.uses_request_state()
                };
                if is_new && batch.len() > 1 && batch.iter().all(can_merge) {
                    batch = self.send_as_transaction(batch).await;
                }
            }
            self.send(batch).await;
        }
    }

    /// Takes the next request. Without one, leaves it to the next request to start a worker.
    fn next_or_retire(&self, queue: &mut mpsc::UnboundedReceiver<Queued>) -> Option<Queued> {
        let mut producer = self.queue.producer.lock();
        let next = queue.try_recv().ok();
        if next.is_none() {
            producer.worker = None;
        }
        next
    }

    /// Collects the requests that can share a batch with `first`. Once a client is waiting for the
    /// batch, only requests that are already queued are added.
    async fn collect_batch(
        &self,
        first: Queued,
        queue: &mut mpsc::UnboundedReceiver<Queued>,
        next: &mut Option<Queued>,
    ) -> Vec<Queued> {
        let deadline = Instant::now() + self.queue.options.batch_timeout;
        let mut awaited = first.done.is_some();
        let mut bytes = first.bytes;
        let mut batch = vec![first];
        while batch.len() < self.queue.options.batch_size {
            let queued = if awaited {
                queue.try_recv().ok()
            } else {
                timeout_at(deadline, queue.recv()).await.ok().flatten()
            };
            let Some(queued) = queued else { break };
            bytes += queued.bytes;
            if !queued.can_join(&batch[0]) || bytes > BATCH_BYTES_MAX {
                *next = Some(queued);
                break;
            }
            awaited |= queued.done.is_some();
            batch.push(queued);
        }
        batch
    }

    /// Runs a batch as one transaction. If that fails, returns the requests to be run one by one.
    async fn send_as_transaction(&self, batch: Vec<Queued>) -> Vec<Queued> {
        let statements = batch.iter().flat_map(|queued| &queued.request.statements);
        let combined = RqliteProgram {
            transaction: true,
            statement_timeout: batch[0].request.statement_timeout,
            quotes: batch[0].request.quotes,
            ..RqliteProgram::new(RequestKind::Execute, statements.cloned())
        };
        let key = self.database.generate_key(&combined);
        // The unknown outcome of an earlier attempt, and the rejections since then.
        let mut unknown = None;
        let mut rejections = 0;
        let outcome = loop {
            let sent = vec![(combined.clone().into(), key)];
            let sent = self.execute(sent, &batch[0].client).await;
            let missing = || Ok(WriteSummary::default());
            match sent.and_then(|mut outcomes| outcomes.pop().unwrap_or_else(missing)) {
                Err(error @ RequestError::Unknown(_)) if key.is_some() => unknown = Some(error),
                Err(RequestError::ReplyNotCached(_)) => break Ok(WriteSummary::default()),
                // A rejection does not prove that the earlier attempt did not commit, so the
                // requests must not run again under other keys.
                Err(error) if unknown.is_some() => {
                    rejections += u32::from(is_request_specific(&error));
                    if is_final(&error, key) || rejections > REJECTIONS_MAX {
                        break Err(unknown.unwrap_or(error));
                    }
                }
                outcome => break outcome,
            }
            sleep(RETRY_DELAY).await;
        };
        match outcome {
            Ok(summary) if summary.failed == 0 && !summary.rejected => {
                for queued in batch {
                    self.complete(queued, Ok(WriteSummary::default()));
                }
                Vec::new()
            }
            Err(error) if is_final(&error, None) => {
                for queued in batch {
                    self.complete(queued, Err(error.clone()));
                }
                Vec::new()
            }
            _ => batch,
        }
    }

    /// Sends requests until each has a final outcome. Outcomes are tracked per request, so a
    /// committed request is never resent, even if an earlier one is retried.
    async fn send(&self, mut batch: Vec<Queued>) {
        for queued in &mut batch {
            queued.key = queued
                .key
                .or_else(|| self.database.generate_key(&queued.request));
        }
        let mut waiting = VecDeque::from(batch);
        let mut run_length = waiting.len();
        // The weighted number of rejections of the request at the front.
        let mut rejections = 0;
        while let Some(first) = waiting.front() {
            if first.request.statements.is_empty() {
                if let Some(flush) = waiting.pop_front() {
                    self.complete(flush, Ok(WriteSummary::default()));
                }
                continue;
            }
            let client = first.client.clone();
            let number = first.sequence_number;
            // A flush completes only after the writes before it, including their retries.
            let writes = waiting.iter().take(run_length);
            let writes = writes
                .take_while(|write| !write.request.statements.is_empty() && write.can_join(first));
            let sent: Vec<_> = waiting.drain(..writes.count()).collect();
            let start = Instant::now();
            let outcomes = self.attempt(&sent, &client).await;
            let mut retries = Vec::new();
            for (queued, outcome) in sent.into_iter().zip(outcomes) {
                match outcome {
                    Err(RequestError::ReplyNotCached(_)) => {
                        self.complete(queued, Ok(WriteSummary::default()));
                    }
                    Err(error) if !is_final(&error, queued.key) => {
                        retries.push((queued, error));
                    }
                    outcome => self.complete(queued, outcome),
                }
            }
            let Some((first, error)) = retries.first() else {
                rejections = 0;
                continue;
            };
            let error = error.clone();
            if first.sequence_number != number {
                rejections = 0;
            }
            for (queued, _) in retries.into_iter().rev() {
                waiting.push_front(queued);
            }
            sleep(RETRY_DELAY).await;
            if !is_request_specific(&error) {
                // There is no working leader. That is temporary, so retry without limit.
                continue;
            }
            // One request may be unacceptable to every leader. Send them singly to isolate it.
            let was_alone = run_length == 1;
            run_length = 1;
            rejections += weight(&error, start.elapsed());
            let is_too_long = was_alone && start.elapsed() >= ATTEMPT_TIMEOUT;
            if (is_too_long || rejections > REJECTIONS_MAX)
                && let Some(queued) = waiting.pop_front()
            {
                self.complete(queued, Err(error));
                rejections = 0;
            }
        }
    }

    /// Sends requests once, and returns exactly one outcome for each.
    async fn attempt(
        &self,
        sent: &[Queued],
        client: &Client,
    ) -> Vec<Result<WriteSummary, RequestError>> {
        let requests = sent
            .iter()
            .map(|write| (write.request.clone().into(), write.key))
            .collect();
        let result = self.execute(requests, client).await;
        // An error means that the whole batch was rejected, or that its outcome is unknown.
        let mut outcomes = result.unwrap_or_else(|error| vec![Err(error); sent.len()]);
        let missing = || RequestError::Unknown("the leader reported no outcome".to_owned());
        outcomes.resize_with(sent.len(), || Err(missing()));
        outcomes
    }

    /// Runs requests under the current permissions and the time limit of their client, and lists
    /// them in `/statements` as one request.
    async fn execute(
        &self,
        requests: Vec<(Program, Option<IdempotencyKey>)>,
        client: &Client,
    ) -> Result<Vec<Result<WriteSummary, RequestError>>, RequestError> {
        let permissions = &[Permission::Execute];
        if !client.permits(permissions) {
            if let Some(error @ LoginError::CatalogUnavailable) = client.login_error() {
                return Err(RequestError::Overloaded(error.to_string()));
            }
            return Err(RequestError::NotPermitted("Execute".to_owned()));
        }
        let caller = client.caller().cloned();
        let statements = || {
            requests
                .iter()
                .flat_map(|(program, _)| program.statements())
        };
        let info = RequestInfo {
            client: client.address().unwrap_or(Ipv4Addr::UNSPECIFIED.into()),
            caller: caller.clone(),
            request: None,
            statements: statements().count(),
            sql: RequestInfo::excerpt(statements().next().map_or("", |first| &first.sql)),
            is_traced: false,
        };
        let (guard, gone, timeout) = match self.queue.locate().await {
            Ok(guard) => (guard, None, ATTEMPT_TIMEOUT),
            Err(gone) => (None, Some(gone), LAST_ATTEMPT_TIMEOUT),
        };
        let database = guard.as_deref().unwrap_or(&self.database);
        let executing = database.execute_all(requests, timeout, caller);
        let executing = database.active_requests().serve(info, executing);
        match client.serve(permissions, executing).await {
            Ok((_, Some(executed))) => {
                let or_gone = |error| gone.clone().unwrap_or(error);
                let outcomes = executed.map_err(or_gone)?.into_iter();
                Ok(outcomes.map(|outcome| outcome.map_err(or_gone)).collect())
            }
            // This error ends the retries.
            Ok((_, None)) => Err(RequestError::InvalidInput(CANCELLED.to_owned())),
            Err(revoked) => Err(RequestError::Unknown(revoked.to_string())),
        }
    }

    /// Counts, logs and reports the outcome of a request. SQL is never logged, and statement
    /// errors, which quote SQL, are logged only at debug level.
    fn complete(&self, queued: Queued, outcome: Result<WriteSummary, RequestError>) {
        let sequence_number = queued.sequence_number;
        let statements = queued.request.statements.len() as u64;
        match &outcome {
            Ok(summary) if summary.failed > 0 || summary.rejected => {
                let failed = if summary.rejected {
                    statements
                } else {
                    summary.failed
                };
                let counter = &self.queue.counts.statements_failed;
                counter.fetch_add(failed, Ordering::Relaxed);
                // The reason for rejecting a whole request contains no SQL.
                let reason = summary.error.as_ref().filter(|_| summary.rejected);
                let reason = reason.map(|reason| reason.message.as_str());
                tracing::warn!(
                    sequence_number,
                    failed,
                    statements,
                    reason,
                    "queued statements failed"
                );
                let error = summary.error.as_ref().map(|error| &error.message);
                tracing::debug!(sequence_number, ?error, "first statement error");
            }
            Ok(_) => {}
            Err(error) => {
                self.queue
                    .counts
                    .requests_lost
                    .fetch_add(1, Ordering::Relaxed);
                tracing::error!(sequence_number, %error, "dropped a queued write");
            }
        }
        self.queue.counts.waiting.fetch_sub(1, Ordering::Relaxed);
        self.respond(queued, outcome);
    }

    /// Reports the outcome to the waiting client. Without one, the next flush reports a drop.
    fn respond(&self, queued: Queued, outcome: Result<WriteSummary, RequestError>) {
        let statements = queued.request.statements.len();
        let unreported = &self.queue.counts.unreported;
        let (dropped, outcome) = match outcome {
            Err(error) => (1, Err(error)),
            Ok(summary) if summary.rejected => (
                1,
                Err(RequestError::Failed(
                    summary.error.map(|error| error.message).unwrap_or_default(),
                )),
            ),
            Ok(_) if statements == 0 => {
                let count = unreported.swap(0, Ordering::Relaxed);
                let error = format!("{count} earlier queued requests were dropped; see the log");
                (count, Ok((count > 0).then_some(error)))
            }
            Ok(WriteSummary { failed, error, .. }) => {
                let describe =
                    |first| format!("{failed} of {statements} statements failed: {first}");
                (0, Ok(error.map(describe)))
            }
        };
        if queued.done.is_none_or(|done| done.send(outcome).is_err()) {
            unreported.fetch_add(dropped, Ordering::Relaxed);
        }
    }
}

/// Whether a request that failed with this error must not or need not be retried.
fn is_final(error: &RequestError, key: Option<IdempotencyKey>) -> bool {
    match error {
        RequestError::NotPermitted(_) | RequestError::KeyReused | RequestError::InvalidInput(_) => {
            true
        }
        RequestError::Unknown(_) => key.is_none(),
        _ => false,
    }
}

/// Whether the error may be specific to this request, so that other requests could succeed.
fn is_request_specific(error: &RequestError) -> bool {
    matches!(
        error,
        RequestError::Busy(_) | RequestError::Corrupt(_) | RequestError::NotCommitted(_)
    )
}

/// How many rejections this error counts for. A lack of disk space is detected only after the
/// request has run on the leader's single writer thread, so a slow request gets 3 attempts instead
/// of 21.
fn weight(error: &RequestError, elapsed: Duration) -> u32 {
    match error {
        RequestError::Busy(_) => {
            let pauses = u32::try_from(elapsed.as_millis() / RETRY_DELAY.as_millis());
            1 + pauses.unwrap_or(u32::MAX).min(REJECTIONS_MAX / 3)
        }
        _ => 1,
    }
}

const CANCELLED: &str = "the batch of queued writes was cancelled; some may have been committed";
const REPLICA_GONE: &str = "the database was deleted, or has moved off the node that queued the \
    writes; some may have been committed";
/// Matches the size of one group-commit batch on the leader.
const BATCH_BYTES_MAX: usize = 4 << 20;
/// Long enough for a lost quorum to return. A request that times out while waiting for the quorum
/// has an unknown outcome and may be dropped.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3600);
/// A replica that is being moved away may still reach the leader.
const LAST_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// With `RETRY_DELAY`, a request is dropped after about five seconds of rejections.
const REJECTIONS_MAX: u32 = 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_request_without_disk_space_gets_few_attempts() {
        let attempts = |kind: fn(String) -> RequestError, seconds| {
            let error = kind(String::new());
            REJECTIONS_MAX / weight(&error, Duration::from_secs(seconds)) + 1
        };
        assert_eq!(attempts(RequestError::Busy, 0), 21);
        assert_eq!(attempts(RequestError::Busy, 30), 3);
        assert_eq!(attempts(RequestError::NotCommitted, 30), 21);
    }
}
