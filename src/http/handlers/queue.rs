//! Queued writes: `/db/execute?queue` puts them here, and they are sent to the leader in batches.
//!
//! * The writes of this node reach the database in the order in which they were accepted. What is
//!   in the queue is in memory only: a node that crashes loses it, as in rqlite.
//! * Each request of a batch is run by itself: one that is refused, or whose statements fail,
//!   leaves the others alone. It is logged and counted.
//! * With `transaction` a batch is one transaction. If a statement fails, nothing of it is kept,
//!   and its requests are run again one by one, each a transaction of its own, so that a good
//!   request never depends on who else was in the queue.
//! * A batch holds requests of one caller, whose credentials travel with it.
//! * What is not known to be committed is sent again, until the node stops. Each request has a key,
//!   its client's or one that is drawn here, so it is done once. Only one with a VACUUM has none,
//!   and is not sent again if it may be committed.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use node::{Credentials, Node, Refusal, Request, Shape, WriteBrief, WriteKey};

/// How writes are queued.
#[derive(Clone, Copy, Debug)]
pub struct QueueOptions {
    /// Requests that the queue holds; further ones wait for room.
    pub capacity: usize,
    /// Requests of one batch.
    pub batch_size: usize,
    /// The longest that a request waits for others to share its batch.
    pub batch_time_max: Duration,
    /// Whether a batch is one transaction.
    pub transaction: bool,
}

impl Default for QueueOptions {
    fn default() -> Self {
        Self {
            capacity: 1024,
            batch_size: 128,
            batch_time_max: Duration::from_millis(50),
            transaction: false,
        }
    }
}

/// The queue's state, for `/status`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueueStatus {
    pub(crate) options: QueueOptions,
    /// The number of the last request accepted.
    pub(crate) sequence_number: u64,
    /// Requests accepted whose fate is open.
    pub(crate) waiting: u64,
    /// Statements that failed or were refused since the node started.
    pub(crate) statements_failed: u64,
    /// Requests given up since the node started: of unknown outcome, or never accepted by the
    /// leader.
    pub(crate) requests_lost: u64,
}

/// Why a request was not queued: there was no room in time.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("queue is full; send the request again later")]
pub(crate) struct Full;

/// The outcome of a request with `wait`. `Ok(Some(_))` describes writes that were not applied.
pub(crate) type Fate = Result<Option<String>, Refusal>;

/// The entrance of the queue.
pub(crate) struct Queue {
    options: QueueOptions,
    entrance: Mutex<Entrance>,
    requests: Arc<Semaphore>,
    bytes: Arc<Semaphore>,
    counts: Arc<Counts>,
    courier: Mutex<Option<JoinHandle<()>>>,
}

struct Entrance {
    sequence_number: u64,
    /// `None` once closed.
    line: Option<mpsc::UnboundedSender<Queued>>,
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
    /// Without statements it only waits for those before it.
    request: Request,
    key: Option<WriteKey>,
    bytes: usize,
    caller: Option<Credentials>,
    sequence_number: u64,
    done: Option<oneshot::Sender<Fate>>,
    _room: [OwnedSemaphorePermit; 2],
}

impl Queue {
    /// Starts a queue in front of a node.
    pub(crate) fn start(node: Node, options: QueueOptions) -> Self {
        let (line, queue) = mpsc::unbounded_channel();
        let counts = Arc::new(Counts::default());
        let courier = Courier {
            node,
            options,
            counts: Arc::clone(&counts),
        };
        let started = SystemTime::now().duration_since(UNIX_EPOCH);
        let started = started.map_or(0, |since| since.as_nanos());
        Self {
            options,
            entrance: Mutex::new(Entrance {
                // As in rqlite: numbers go on rising over restarts.
                sequence_number: u64::try_from(started).unwrap_or(0),
                line: Some(line),
            }),
            requests: Arc::new(Semaphore::new(options.capacity)),
            bytes: Arc::new(Semaphore::new(BYTES_MAX)),
            counts,
            courier: Mutex::new(Some(tokio::spawn(courier.run(queue)))),
        }
    }

    /// Queues a request, as soon as there is room, and returns its number. `done` is told what came
    /// of it.
    pub(crate) async fn push(
        &self,
        (request, key): (Request, Option<WriteKey>),
        caller: Option<Credentials>,
        done: Option<oneshot::Sender<Fate>>,
        patience: Duration,
    ) -> Result<u64, Full> {
        let bytes = request.weight().min(BYTES_MAX);
        let permits = u32::try_from(bytes).expect("capped by the queue");
        let room = async {
            let place = Arc::clone(&self.requests).acquire_owned().await.ok()?;
            let bytes = Arc::clone(&self.bytes).acquire_many_owned(permits).await;
            Some([place, bytes.ok()?])
        };
        let Ok(Some(room)) = timeout(patience, room).await else {
            return Err(Full);
        };
        // Numbers are given in the order of the queue.
        let mut entrance = self.entrance.lock();
        let sequence_number = entrance.sequence_number + 1;
        let queued = Queued {
            request,
            key,
            bytes,
            caller,
            sequence_number,
            done,
            _room: room,
        };
        let line = entrance.line.as_ref().ok_or(Full)?;
        line.send(queued).map_err(|_| Full)?;
        self.counts.waiting.fetch_add(1, Ordering::Relaxed);
        entrance.sequence_number = sequence_number;
        Ok(sequence_number)
    }

    /// Accepts nothing more, and waits until what is queued has been sent, or for the deadline.
    pub(crate) async fn close(&self, deadline: Instant) {
        self.entrance.lock().line = None;
        let Some(mut courier) = self.courier.lock().take() else {
            return;
        };
        if timeout_at(deadline, &mut courier).await.is_err() {
            courier.abort();
            let requests = self.counts.waiting.load(Ordering::Relaxed);
            tracing::error!(
                requests,
                "queued writes could not be sent before the node stopped"
            );
        }
    }

    /// The state now.
    pub(crate) fn status(&self) -> QueueStatus {
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        QueueStatus {
            options: self.options,
            sequence_number: self.entrance.lock().sequence_number,
            waiting: count(&self.counts.waiting),
            statements_failed: count(&self.counts.statements_failed),
            requests_lost: count(&self.counts.requests_lost),
        }
    }
}

/// Takes requests out of the queue and to the leader.
struct Courier {
    node: Node,
    options: QueueOptions,
    counts: Arc<Counts>,
}

impl Courier {
    async fn run(self, mut queue: mpsc::UnboundedReceiver<Queued>) {
        let mut next = None;
        loop {
            let first = match next.take() {
                Some(first) => first,
                None => match queue.recv().await {
                    Some(first) => first,
                    None => return,
                },
            };
            let mut batch = self.gather(first, &mut queue, &mut next).await;
            if self.options.transaction {
                for queued in &mut batch {
                    queued.request.transaction = true;
                }
                // What may have been sent before stays what it was.
                let is_new = batch.iter().all(|queued| queued.key.is_none());
                if is_new && batch.len() > 1 {
                    batch = self.deliver_as_one(batch).await;
                }
            }
            self.deliver(batch).await;
        }
    }

    /// Adds to the first request those that may share its batch. Somebody who waits is not kept
    /// waiting for others to come.
    async fn gather(
        &self,
        first: Queued,
        queue: &mut mpsc::UnboundedReceiver<Queued>,
        next: &mut Option<Queued>,
    ) -> Vec<Queued> {
        let deadline = Instant::now() + self.options.batch_time_max;
        let mut awaited = first.done.is_some();
        let mut bytes = first.bytes;
        let mut batch = vec![first];
        while batch.len() < self.options.batch_size {
            let come = if awaited {
                queue.try_recv().ok()
            } else {
                timeout_at(deadline, queue.recv()).await.ok().flatten()
            };
            let Some(come) = come else { break };
            bytes += come.bytes;
            if come.caller != batch[0].caller || bytes > BATCH_BYTES_MAX {
                *next = Some(come);
                break;
            }
            awaited |= come.done.is_some();
            batch.push(come);
        }
        batch
    }

    /// Runs a batch as one transaction. Returns the requests if it failed.
    async fn deliver_as_one(&self, batch: Vec<Queued>) -> Vec<Queued> {
        let statements = batch.iter().flat_map(|queued| &queued.request.statements);
        let whole = Request {
            statements: statements.cloned().collect(),
            transaction: true,
            shape: Shape::Execute,
            statement_time_max: batch[0].request.statement_time_max,
            qualify_columns: false,
        };
        let key = self.node.draw_key(&whole);
        let fate = loop {
            let (sent, caller) = (vec![(whole.clone(), key)], batch[0].caller.clone());
            let sent = self.node.execute_all(sent, ATTEMPT, caller).await;
            let missing = || Ok(WriteBrief::default());
            match sent.and_then(|mut fates| fates.pop().unwrap_or_else(missing)) {
                Err(Refusal::Unknown(_)) if key.is_some() => sleep(PAUSE).await,
                Err(Refusal::AnswerLost(_)) => break Ok(WriteBrief::default()),
                fate => break fate,
            }
        };
        match fate {
            Ok(brief) if brief.failed == 0 && !brief.refused => {
                for queued in batch {
                    self.conclude(queued, Ok(WriteBrief::default()));
                }
                Vec::new()
            }
            Err(refusal @ (Refusal::NotPermitted(_) | Refusal::Unknown(_))) => {
                for queued in batch {
                    self.conclude(queued, Err(refusal.clone()));
                }
                Vec::new()
            }
            _ => batch,
        }
    }

    /// Sends requests until the fate of each is known. Each has its own: what is committed is never
    /// sent again, whatever became of those before it.
    async fn deliver(&self, mut batch: Vec<Queued>) {
        for queued in &mut batch {
            queued.key = queued.key.or_else(|| self.node.draw_key(&queued.request));
        }
        let mut waiting = VecDeque::from(batch);
        let mut run_length = waiting.len();
        // How often the request that is first now was refused.
        let mut refusals = 0;
        while let Some(first) = waiting.front() {
            if first.request.statements.is_empty() {
                if let Some(flush) = waiting.pop_front() {
                    self.conclude(flush, Ok(WriteBrief::default()));
                }
                continue;
            }
            let (caller, number) = (first.caller.clone(), first.sequence_number);
            // A flush completes only after the writes before it, including their retries.
            let writes = waiting.iter().take(run_length);
            let writes = writes.take_while(|it| !it.request.statements.is_empty());
            let sent: Vec<_> = waiting.drain(..writes.count()).collect();
            let keyed = sent.iter().map(|it| (it.request.clone(), it.key));
            let requests = keyed.collect();
            let start = Instant::now();
            let fates = match self.node.execute_all(requests, ATTEMPT, caller).await {
                Ok(fates) => fates,
                // Nothing was done with any of them, or nobody knows.
                Err(refusal) => vec![Err(refusal); sent.len()],
            };
            let missing = || Err(Refusal::Unknown("the leader has not said".to_owned()));
            let fates = fates.into_iter().chain(std::iter::repeat_with(missing));
            let mut put_back = Vec::new();
            for (queued, fate) in sent.into_iter().zip(fates) {
                match fate {
                    Err(Refusal::AnswerLost(_)) => {
                        self.conclude(queued, Ok(WriteBrief::default()));
                    }
                    Err(refusal) if !is_final(&refusal, queued.key) => {
                        put_back.push((queued, refusal));
                    }
                    fate => self.conclude(queued, fate),
                }
            }
            let Some((first, refusal)) = put_back.first() else {
                refusals = 0;
                continue;
            };
            let refusal = refusal.clone();
            if first.sequence_number != number {
                refusals = 0;
            }
            for (queued, _) in put_back.into_iter().rev() {
                waiting.push_front(queued);
            }
            sleep(PAUSE).await;
            if !is_its_own(&refusal) {
                // Nobody leads, or not well: that passes.
                continue;
            }
            // One of them may be what no leader ever takes; alone it is found out.
            let was_alone = run_length == 1;
            run_length = 1;
            refusals += weight(&refusal, start.elapsed());
            let is_too_long = was_alone && start.elapsed() >= ATTEMPT;
            if (is_too_long || refusals > REFUSALS_MAX)
                && let Some(queued) = waiting.pop_front()
            {
                self.conclude(queued, Err(refusal));
                refusals = 0;
            }
        }
    }

    /// Counts, logs and answers. No SQL and no texts of errors (they quote SQL) in the log.
    fn conclude(&self, queued: Queued, fate: Result<WriteBrief, Refusal>) {
        let sequence_number = queued.sequence_number;
        let statements = queued.request.statements.len() as u64;
        match &fate {
            Ok(brief) if brief.failed > 0 || brief.refused => {
                let failed = if brief.refused {
                    statements
                } else {
                    brief.failed
                };
                let counter = &self.counts.statements_failed;
                counter.fetch_add(failed, Ordering::Relaxed);
                // Why a request is refused as a whole quotes no SQL.
                let refusal = brief.error.as_deref().filter(|_| brief.refused);
                tracing::warn!(
                    sequence_number,
                    failed,
                    statements,
                    refusal,
                    "queued statements failed"
                );
                tracing::debug!(sequence_number, error = ?brief.error, "the first error");
            }
            Ok(_) => {}
            Err(refusal) => {
                self.counts.requests_lost.fetch_add(1, Ordering::Relaxed);
                tracing::error!(sequence_number, %refusal, "a queued write was given up");
            }
        }
        self.counts.waiting.fetch_sub(1, Ordering::Relaxed);
        self.respond(queued, fate);
    }

    /// Reports the outcome to the waiting client. Without one, the next flush reports a drop.
    fn respond(&self, queued: Queued, fate: Result<WriteBrief, Refusal>) {
        let statements = queued.request.statements.len();
        let unreported = &self.counts.unreported;
        let (dropped, outcome) = match fate {
            Err(refusal) => (1, Err(refusal)),
            Ok(brief) if brief.refused => {
                (1, Err(Refusal::Failed(brief.error.unwrap_or_default())))
            }
            Ok(_) if statements == 0 => {
                let count = unreported.swap(0, Ordering::Relaxed);
                let error = format!("{count} earlier queued requests were dropped; see the log");
                (count, Ok((count > 0).then_some(error)))
            }
            Ok(WriteBrief { failed, error, .. }) => {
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

/// Whether a request with this refusal must not, or need not, be sent again.
fn is_final(refusal: &Refusal, key: Option<WriteKey>) -> bool {
    match refusal {
        Refusal::NotPermitted(_) | Refusal::KeyReused | Refusal::Unfit(_) => true,
        Refusal::Unknown(_) => key.is_none(),
        _ => false,
    }
}

/// Whether another request might be taken where this one is not.
fn is_its_own(refusal: &Refusal) -> bool {
    matches!(
        refusal,
        Refusal::Busy(_) | Refusal::Damaged(_) | Refusal::NotCommitted(_)
    )
}

/// For how many refusals one counts. That there is no space is found out after the request has run,
/// with the leader's only writer: a slow one gets three attempts and not twenty.
fn weight(refusal: &Refusal, took: Duration) -> u32 {
    match refusal {
        Refusal::Busy(_) => {
            let pauses = u32::try_from(took.as_millis() / PAUSE.as_millis());
            1 + pauses.unwrap_or(u32::MAX).min(REFUSALS_MAX / 3)
        }
        _ => 1,
    }
}

/// Of all requests together.
const BYTES_MAX: usize = 128 << 20;
/// One group of the leader's write path takes as much.
const BATCH_BYTES_MAX: usize = 4 << 20;
/// Nobody is in a hurry here, and what times out while it waits for the quorum is of unknown
/// outcome, and lost: as long as it may take until a quorum is back.
const ATTEMPT: Duration = Duration::from_secs(3600);
const PAUSE: Duration = Duration::from_millis(250);
/// With the pause: five seconds of refusals for one and the same request.
const REFUSALS_MAX: u32 = 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_slow_request_without_space_is_given_up_after_few_attempts() {
        let attempts = |kind: fn(String) -> Refusal, seconds| {
            let refusal = kind(String::new());
            REFUSALS_MAX / weight(&refusal, Duration::from_secs(seconds)) + 1
        };
        assert_eq!(attempts(Refusal::Busy, 0), 21);
        assert_eq!(attempts(Refusal::Busy, 30), 3);
        assert_eq!(attempts(Refusal::NotCommitted, 30), 21);
    }
}
