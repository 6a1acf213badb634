//! The writer thread, which owns the database.
//!
//! It executes batches on the leader, injects deltas on followers, runs checkpoints and pins
//! snapshots, one job at a time in arrival order. While an interactive transaction is open, most
//! jobs are postponed; see `interactive`.
//!
//! Only batches, transactions and short checkpoint steps run while commits are pending. The thread
//! publishes the decided ones before each job, and lets the state machine do so while it runs SQL.
//! Before any other work that may take long, it waits for all of them. Such a wait has no timeout,
//! so a caller that needs the thread must first decide the in-flight proposals.
//!
//! The database belongs to `Storage`, the current checkpoint to `Checkpointer`, and the open
//! transaction to `WriteLock`. `batches` and loads keep no state between jobs.
//!
//! When the replica fails, the thread runs no further job. It drops the database without writing
//! anything, as a crash would, and exits.

mod audit;
mod batches;
mod checkpoint_error;
mod checkpoints;
mod interactive;
mod load;
mod recorder;
pub(crate) mod setup;
mod storage;
pub mod submit;
pub mod watches;

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use crate::apply::chunks::StagedChunks;
use crate::commit::gate::GateState;
use crate::commit::in_flight::InFlight;
use crate::commit::proposer::Ticket;
use crate::recovery::commit_hint::CommitHint;
use crate::snapshot::received::ReceivedSnapshot;
use crate::snapshot::{PinnedSnapshot, SnapshotRegistry};
use crate::transaction::{TransactionJob, lost};
use crate::write::WriteQueue;
use crate::write::batch::Turn;
use batches::BatchRunner;
use checkpoints::Checkpointer;
use interactive::{LEADER_CHANGED, WriteLock};
use setup::WriterSetup;
use storage::Storage;
use submit::{Submit, SubmitResult, SubmitRunner};
use wallaby_mutants::Bug;
use wallaby_pages::{PageHashes, StartLock, Wait};
use wallaby_runtime::error::Error;
use wallaby_runtime::health::Health;
use wallaby_runtime::status::CheckpointResult;
use wallaby_sql::STACK_BYTES;
use wallaby_wal::{Delta, PageNumber, Position};

pub use checkpoint_error::CheckpointError;
pub use load::{Load, LoadKind, LoadSource, LoadStep};

/// A job for the writer thread. The result, if any, is sent to `done`.
pub enum Job {
    /// Checkpoint as far as possible, unless the replica has failed. Then stop.
    Close {
        /// Notified when the files are closed.
        done: oneshot::Sender<()>,
    },
    /// Run the next batch of queued writes, or begin the next interactive transaction.
    Writes(Arc<WriteQueue>),
    /// Return large writes to their queue.
    Resume(Arc<WriteQueue>),
    /// Continue the interactive transaction that holds the write lock.
    Steps(Box<TransactionJob>),
    /// Checkpoint as far as possible now.
    Checkpoint {
        /// Receives the result.
        done: oneshot::Sender<Result<CheckpointResult, CheckpointError>>,
    },
    /// Restore the checkpoint record, the page hashes, and deleted database files.
    RepairFiles {
        /// Receives what was wrong.
        done: oneshot::Sender<Result<Vec<String>, Error>>,
    },
    /// Run a load as a batch of its own.
    Load {
        /// The validated data.
        load: Box<Load>,
        /// The leadership to commit under, and the client that waits.
        ticket: Ticket,
        /// Sends the reply.
        queue: Arc<WriteQueue>,
    },
    /// Commit the pages of a mount.
    Submit {
        /// The mount's transaction.
        submit: Box<Submit>,
        /// Receives the outcome.
        done: oneshot::Sender<SubmitResult>,
    },
    /// Wake up, because SQLite's heap is short of memory and the write connection must free its
    /// caches.
    ReleaseMemory,
    /// Wake up, because a pending commit has been decided.
    Settle,
    /// Serve the queued snapshot requests.
    PinSnapshot,
    /// Inject an accepted delta. For the last chunk of a transaction, `earlier` has the other
    /// chunks.
    Inject {
        /// The whole delta, or its last chunk.
        delta: Box<Delta>,
        /// The chunks before it.
        earlier: Option<StagedChunks>,
        /// The position of its log entry.
        position: Position,
        /// Notified when readers can see the pages.
        done: oneshot::Sender<Result<(), Error>>,
    },
    /// Replace the database with a received snapshot.
    Install {
        /// The verified snapshot.
        received: Box<ReceivedSnapshot>,
        /// Receives the result.
        done: oneshot::Sender<Result<(), Error>>,
    },
}

impl Job {
    /// How long the job waits for the pending commits.
    const fn wait(&self) -> Wait {
        match self {
            Self::Inject { .. }
            | Self::Install { .. }
            | Self::Load { .. }
            | Self::Submit { .. }
            | Self::RepairFiles { .. } => Wait::FOR_ALL,
            _ => Wait::NEVER,
        }
    }

    /// Returns the job if it can run now. An import is postponed while the `SubmitLock` is held,
    /// because its commit would invalidate the transaction that a mount is building.
    fn unless_postponed(self) -> Option<Self> {
        match &self {
            Self::Load { load, queue, .. } if matches!(load.kind, LoadKind::Import(_)) => {
                Arc::clone(queue).unless_locked(self)
            }
            _ => Some(self),
        }
    }
}

/// The channel for the jobs of a writer thread that has not started yet.
pub(crate) struct JobChannel(Arc<mpsc::Sender<Job>>, mpsc::Receiver<Job>);

impl JobChannel {
    pub(crate) fn new() -> Self {
        let (jobs, queue) = mpsc::channel();
        Self(Arc::new(jobs), queue)
    }

    /// Returns a function that submits [`Job::Settle`]. It does not keep the thread running.
    pub(crate) fn notifier(&self) -> impl Fn() + Send + Sync + use<> {
        let jobs = Arc::downgrade(&self.0);
        move || drop(jobs.upgrade().inspect(|jobs| drop(jobs.send(Job::Settle))))
    }
}

/// A handle for submitting jobs to the writer thread.
pub struct WriterHandle {
    jobs: Arc<mpsc::Sender<Job>>,
    gate_state: Arc<GateState>,
    in_flight: Arc<InFlight>,
    thread: parking_lot::Mutex<Option<JoinHandle<()>>>,
}

impl WriterHandle {
    /// Starts the thread. If `hashes` is given the database exists, and the thread opens it first.
    pub(crate) fn start(
        setup: WriterSetup,
        JobChannel(jobs, queue): JobChannel,
        lock: StartLock,
        hashes: Option<PageHashes>,
        corrupted: Vec<PageNumber>,
    ) -> Result<Arc<Self>, Error> {
        let gate_state = Arc::clone(&setup.gate_state);
        let in_flight = Arc::clone(&setup.in_flight);
        let (opened, result) = mpsc::channel();
        let thread = std::thread::Builder::new()
            .name("writer".to_owned())
            .stack_size(STACK_BYTES)
            .spawn(move || {
                setup.health.disk.calls.attach_thread();
                let _span = setup.health.enter_span();
                let _tenant = setup.health.tenant.enter();
                match Storage::new(&setup, lock, hashes, &corrupted) {
                    // If the caller is no longer waiting for the result, the thread is not needed.
                    Ok(storage) if opened.send(Ok(())).is_ok() => {
                        WriterThread::new(&setup, storage).run(&queue);
                    }
                    Ok(_) => {}
                    Err(error) => drop(opened.send(Err(error))),
                }
            })
            .map_err(Error::io("start the writer thread"))?;
        result
            .recv()
            .map_err(|_| Error::Raft("the writer thread exited unexpectedly".to_owned()))??;
        Ok(Arc::new(Self {
            jobs,
            gate_state,
            in_flight,
            thread: parking_lot::Mutex::new(Some(thread)),
        }))
    }

    pub(crate) fn in_flight(&self) -> &InFlight {
        &self.in_flight
    }

    /// Queues a job. After `Close`, jobs are dropped together with their `done` senders.
    pub fn submit(&self, job: Job) {
        // If the queue is closed, the caller sees its oneshot channel close.
        drop(self.jobs.send(job));
    }

    /// Pins a snapshot of the published database state, even while a batch waits for the quorum.
    /// Returns `None` if the database does not exist yet or pinning fails.
    pub async fn pin_snapshot(&self) -> Option<PinnedSnapshot> {
        let (done, snapshot) = oneshot::channel();
        self.gate_state.request_snapshot(done);
        self.submit(Job::PinSnapshot);
        self.in_flight.interrupt();
        snapshot.await.ok().flatten()
    }

    /// Waits for the thread to exit after `Close`. Blocks.
    pub fn join(&self) {
        let thread = self.thread.lock().take();
        if let Some(thread) = thread {
            // The thread has closed its files even if it panicked.
            drop(thread.join());
        }
    }
}

/// The job loop. It decides which of its parts may use the database next.
struct WriterThread<'a> {
    gate_state: &'a GateState,
    in_flight: &'a InFlight,
    pinned_snapshots: &'a SnapshotRegistry,
    health: &'a Health,
    batches: BatchRunner<'a>,
    submissions: SubmitRunner<'a>,
    storage: Storage<'a>,
    checkpointer: Checkpointer<'a>,
    commit_hint: &'a parking_lot::Mutex<CommitHint>,
    write_lock: WriteLock<'a>,
    /// When the oldest pending snapshot request arrived. Such a request may wait for a checkpoint.
    snapshot_requested_at: Option<Instant>,
    /// The jobs that wait for the end of the transaction that holds the write lock.
    postponed: VecDeque<Job>,
    /// The large transactions that wait for the checkpoint of a flooded WAL.
    deferred: Vec<Job>,
}

impl<'a> WriterThread<'a> {
    fn new(setup: &'a WriterSetup, storage: Storage<'a>) -> Self {
        Self {
            gate_state: &setup.gate_state,
            in_flight: &setup.in_flight,
            pinned_snapshots: &setup.pinned_snapshots,
            health: &setup.health,
            batches: BatchRunner::new(setup),
            submissions: SubmitRunner::new(setup),
            checkpointer: Checkpointer::new(setup),
            commit_hint: &setup.commit_hint,
            storage,
            write_lock: WriteLock::new(setup),
            snapshot_requested_at: None,
            postponed: VecDeque::new(),
            deferred: Vec::new(),
        }
    }

    fn run(mut self, queue: &mpsc::Receiver<Job>) {
        // `AssertUnwindSafe` is sound here: after a panic the thread runs no further job, and only
        // closes the database.
        let done = catch_unwind(AssertUnwindSafe(|| {
            let done = self.serve(queue);
            self.prepare_close();
            done
        }));
        if done.is_err() {
            let cause = "the writer thread has panicked".to_owned();
            self.health.fail(cause);
        }
        self.close();
        if let Ok(Some(done)) = done {
            // The caller may have stopped waiting.
            let _ = done.send(());
        }
    }

    /// Runs jobs until the replica fails or is closed. Returns the sender of [`Job::Close`].
    fn serve(&mut self, queue: &mpsc::Receiver<Job>) -> Option<oneshot::Sender<()>> {
        loop {
            let job = self.next_job(queue);
            if self.health.failure().is_some() {
                return None;
            }
            match job {
                Ok(Job::Close { done }) => return Some(done),
                Ok(job) => job.unless_postponed().map_or((), |job| self.work(job)),
                Err(RecvTimeoutError::Timeout) if self.write_lock.is_held() => {}
                Err(RecvTimeoutError::Timeout) => {
                    if let Some(open) = self.storage.get_mut() {
                        self.checkpointer.step_when_idle(open);
                    }
                }
                Err(RecvTimeoutError::Disconnected) => return None,
            }
            if wallaby_sql::watchdog::is_thread_deprioritized() {
                self.health
                    .reopen("a runaway statement has left the writer at a low priority");
                return None;
            }
            self.serve_snapshot_requests();
            self.storage.publish_stats();
        }
    }

    /// Waits for a job that can run now.
    fn next_job(&mut self, queue: &mpsc::Receiver<Job>) -> Result<Job, RecvTimeoutError> {
        if !self.write_lock.is_held() {
            if !self.checkpointer.is_wal_flooded() {
                self.postponed.extend(self.deferred.drain(..));
            }
            let postponed = self.postponed.pop_front();
            let is_settled = self.snapshot_requested_at.is_none()
                && self
                    .storage
                    .get_mut()
                    .is_some_and(|open| self.checkpointer.is_settled(open));
            let timeout = if is_settled {
                Duration::MAX
            } else {
                self.checkpointer.step_timeout()
            };
            self.storage.set_idle(true);
            let job = postponed.map_or_else(|| queue.recv_timeout(timeout), Ok);
            self.storage.set_idle(false);
            return job;
        }
        let is_waiting = |job: &Job| match job {
            Job::Writes(queue) => queue.waiting() > 0,
            job => matches!(job, Job::Load { .. }),
        };
        let has_waiters = self.postponed.iter().any(is_waiting);
        let since = Instant::now();
        let job = queue.recv_timeout(POLL_INTERVAL);
        let blocked = has_waiters.then(|| since.elapsed());
        self.write_lock.supervise(&mut self.storage, blocked);
        match job? {
            job @ (Job::Steps(_)
            | Job::Resume(_)
            | Job::PinSnapshot
            | Job::ReleaseMemory
            | Job::Settle
            | Job::Close { .. }) => Ok(job),
            job @ (Job::Inject { .. } | Job::Install { .. }) => {
                self.write_lock
                    .abort(&mut self.storage, lost(LEADER_CHANGED));
                Ok(job)
            }
            job @ (Job::Writes(_)
            | Job::Load { .. }
            | Job::Submit { .. }
            | Job::RepairFiles { .. }
            | Job::Checkpoint { .. }) => {
                self.postponed.push_back(job);
                Err(RecvTimeoutError::Timeout)
            }
        }
    }

    /// Runs one job. Errors from sending to `done` are ignored, because they only mean that the
    /// caller has stopped waiting.
    fn work(&mut self, job: Job) {
        self.storage.settle(job.wait());
        match job {
            Job::Writes(queue) => {
                self.take_turn(queue);
                self.checkpoint_when_due();
            }
            Job::Resume(queue) => queue.resume(),
            Job::ReleaseMemory => {}
            Job::Settle => self.checkpoint_when_due(),
            Job::Load { ref load, .. }
                if self.checkpointer.is_wal_flooded()
                    && load.source.upload.bytes() > LARGE_BYTES =>
            {
                self.defer(job);
            }
            Job::Steps(job) => {
                self.write_lock.run_steps(&mut self.storage, *job);
                self.checkpoint_when_due();
            }
            Job::Load {
                load,
                ticket,
                queue,
            } => {
                if matches!(load.kind, LoadKind::Import(_)) {
                    self.remove_trailing_pages(&queue);
                }
                let executed = self.batches.run_load(&mut self.storage, &load, &ticket);
                drop(load);
                self.storage.publish_stats();
                queue.respond(ticket.leader, ticket.waiters, executed, false);
                self.checkpoint_when_due();
            }
            Job::Submit { submit, done } => {
                let result = self.submissions.run(&mut self.storage, *submit);
                self.storage.publish_stats();
                let _ = done.send(result);
                self.checkpoint_when_due();
            }
            Job::Checkpoint { done } => match self.storage.get_mut() {
                Some(open) => self.checkpointer.request(open, done),
                None => drop(done.send(Err(CheckpointError::NoDatabase))),
            },
            Job::RepairFiles { done } => {
                if let Some(open) = self.storage.get_mut() {
                    let _ = done.send(self.checkpointer.repair_files(open));
                }
            }
            Job::Inject {
                delta,
                earlier,
                position,
                done,
            } => {
                let result = self.storage.inject(&delta, earlier.as_ref(), position);
                self.storage.publish_stats();
                let _ = done.send(result);
                self.checkpoint_when_due();
            }
            Job::PinSnapshot => {
                self.snapshot_requested_at.get_or_insert_with(Instant::now);
                self.checkpoint_when_due();
            }
            Job::Install { received, done } => {
                let _ = done.send(self.install(*received));
            }
            Job::Close { .. } => unreachable!("`serve` handles `Job::Close`"),
        }
    }

    /// Removes the pages that an interrupted load has appended beyond the size in the database
    /// header. Must not be called while a load holds the write lock, because that load still needs
    /// its appended pages.
    fn remove_trailing_pages(&mut self, queue: &WriteQueue) {
        if let Some(open) = self.storage.get_mut()
            && open.database.header_page_count() < open.database.page_count()
            && self.batches.remove_trailing_pages(open, queue)
        {
            tracing::info!("removed the pages of an interrupted load");
            self.storage.publish_stats();
            // The next attempt of the load needs the space.
            self.checkpointer.force();
        }
    }

    fn take_turn(&mut self, queue: Arc<WriteQueue>) {
        self.remove_trailing_pages(&queue);
        let newest = self.in_flight.newest();
        if newest.is_some_and(|newest| newest.promise.waiting() >= CALLBACKS_MAX) {
            self.storage.settle(Wait::FOR_ALL);
        }
        if let Some(at) = queue.next_batch_at() {
            self.storage.settle(Wait::for_all_until(at));
            self.storage.settle(Wait::FOR_CAPACITY);
        }
        match queue.next_turn() {
            Some(Turn::Batch(batch)) => {
                let is_flooded = self.checkpointer.is_wal_flooded();
                let large = self
                    .batches
                    .run_batch(&mut self.storage, &queue, batch, is_flooded);
                if !large.is_empty() {
                    queue.defer(large);
                    self.defer(Job::Resume(queue));
                }
            }
            Some(Turn::Begin(leader, begin)) => {
                self.write_lock
                    .begin(&mut self.storage, queue, leader, *begin);
            }
            // A mount or a load builds its pages on the published database, so all pending commits
            // must be decided before it gets the lock.
            Some(Turn::Submit(leader, client, grantee)) => {
                if !wallaby_mutants::is(Bug::LockGrantedEarly) {
                    self.storage.settle(Wait::FOR_ALL);
                }
                self.storage.publish_stats();
                queue.grant(leader, client, grantee);
            }
            None => {}
        }
    }

    fn defer(&mut self, job: Job) {
        tracing::info!("a large transaction waits for the checkpoint");
        self.deferred.push(job);
    }

    fn install(&mut self, received: ReceivedSnapshot) -> Result<(), Error> {
        // The spool of a snapshot omits the pages that already match the main file. Recovery takes
        // those pages from the main file, so its pending syncs must complete first.
        self.checkpointer.wait_for_disk();
        self.storage.install(received)?;
        // The spool is kept until a checkpoint record covers the snapshot.
        self.checkpointer.force();
        Ok(())
    }

    /// Follows each job that may have committed. Takes one short step if a checkpoint is due and no
    /// transaction holds the connection.
    fn checkpoint_when_due(&mut self) {
        self.commit_hint.lock().update();
        if let Some(open) = self.storage.get_mut()
            && !self.write_lock.is_held()
        {
            self.checkpointer.step_when_due(open);
        }
    }

    /// Serves the queued snapshot requests. A checkpoint that is making progress goes first, so
    /// that back-to-back snapshots cannot starve it.
    fn serve_snapshot_requests(&mut self) {
        let Some(since) = self.snapshot_requested_at else {
            return;
        };
        let gate_state = self.gate_state;
        match self.storage.get() {
            Some(open)
                if !self.write_lock.is_held()
                    && self.checkpointer.is_backfilling(open)
                    && since.elapsed() <= SNAPSHOT_DELAY_MAX =>
            {
                return;
            }
            Some(open) => gate_state.serve_snapshot_requests(|| open.database.snapshot()),
            None => gate_state.reject_snapshot_requests(),
        }
        self.snapshot_requested_at = None;
    }

    fn prepare_close(&mut self) {
        self.write_lock.abort(&mut self.storage, lost(CLOSED));
        self.in_flight.discard_all(CLOSED);
        if self.health.failure().is_none() {
            self.storage.settle(Wait::FOR_ALL);
        }
        // Snapshot transfers must not block the final checkpoint.
        self.pinned_snapshots.revoke();
        if let Some(open) = self.storage.get_mut() {
            self.checkpointer.finish_at_shutdown(open);
        }
    }

    /// Closes the database, and marks it as cleanly closed unless the replica has failed.
    fn close(&mut self) {
        let gate_state = self.gate_state;
        let health = self.health;
        gate_state.stop(health.failure().as_deref().unwrap_or(CLOSED));
        *health.disk.checkpoint_step.lock() = None;
        // Pinned snapshots and the recorder thread both use the main file. They must finish before
        // the database closes that file, because closing it releases the file's locks.
        self.pinned_snapshots.revoke();
        self.checkpointer.wait_for_disk();
        self.storage.close();
        self.commit_hint.lock().close();
    }
}

/// The number of callbacks on the newest pending commit at which the writer thread waits for all
/// pending commits before it starts another batch. A batch that writes nothing adds two callbacks
/// to that commit: one sends its replies, and one records its statistics. Without a limit, they
/// would accumulate for as long as that commit has no quorum.
const CALLBACKS_MAX: usize = 32;
/// While the WAL is flooded, a transaction that changes more than this many bytes is deferred until
/// the checkpoint has finished.
const LARGE_BYTES: u64 = 8 << 20;
const CLOSED: &str = "this node is closing its database";
/// How soon the thread notices that an idle transaction was cancelled or has exceeded a limit.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Limits how long a checkpoint delays a snapshot. Checkpointing several GiB takes longer, and the
/// waiting transfer could time out.
const SNAPSHOT_DELAY_MAX: Duration = Duration::from_secs(2);
