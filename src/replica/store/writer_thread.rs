//! The writer thread, the only thread in the process that writes to the database.
//!
//! It executes batches on the leader, injects deltas on followers, runs checkpoints and pins
//! snapshots, one job at a time in arrival order. While a batch waits for the quorum the thread is
//! blocked in xSync, so a caller that needs the thread must first decide the in-flight proposal.
//! While an interactive transaction is open, most jobs are postponed; see [`interactive`].
//!
//! When the replica fails, the thread runs no further job. It drops the database without writing
//! anything, as a crash would, and exits.

mod audit;
mod batches;
mod checkpoint_error;
mod checkpoints;
mod inject;
mod interactive;
mod load;
mod recorder;

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

pub use checkpoint_error::CheckpointError;
use checkpoints::CheckpointState;
use interactive::Holder;
pub(crate) use load::{Load, LoadKind};
use recorder::Recorder;

use super::chunks::StagedChunks;
use super::gate::{GateState, QuorumGate};
use super::proposer::Ticket;
use super::received_snapshot::ReceivedSnapshot;
use super::repair::Repairs;
use super::reply_cache::ReplyCache;
use super::snapshot::PinnedSnapshot;
use super::transaction::{TransactionJob, lost};
use super::watches::{DatabaseStats, WatchSenders};
use super::write::WriteQueue;
use crate::api::CheckpointResult;
use crate::api::counters::{Counters, NodeCounter};
use crate::api::error::Error;
use crate::api::health::Health;
use crate::store::disk_space::DiskSpace;
use pages::{Database, DatabaseOptions, PageCheck, PageHashes, StartLock};
use raft::log::Log;
use sql::{Readers, ReadersOptions, STACK_BYTES, Writer, WriterOptions};
use wal::{Delta, PageNumber, Position};

/// A job for the writer thread. The result, if any, is sent to `done`.
pub(crate) enum Job {
    /// Checkpoint as far as possible, unless the replica has failed. Then stop.
    Close { done: oneshot::Sender<()> },
    /// Run the next batch of queued writes, or begin the next interactive transaction.
    Writes(Arc<WriteQueue>),
    /// Continue the interactive transaction that holds the write lock.
    Steps(Box<TransactionJob>),
    /// Checkpoint as far as possible now.
    Checkpoint {
        done: oneshot::Sender<Result<CheckpointResult, CheckpointError>>,
    },
    /// Run a load as a batch of its own.
    Load {
        load: Load,
        ticket: Ticket,
        queue: Arc<WriteQueue>,
    },
    /// Serve the queued snapshot requests.
    PinSnapshot,
    /// Inject an accepted delta. For the last chunk of a transaction, `earlier` has the other
    /// chunks.
    Inject {
        delta: Box<Delta>,
        earlier: Option<StagedChunks>,
        position: Position,
        done: oneshot::Sender<Result<(), Error>>,
    },
    /// Replace the database with a received snapshot.
    Install {
        received: Box<ReceivedSnapshot>,
        done: oneshot::Sender<Result<(), Error>>,
    },
}

/// The configuration and shared state of the writer thread.
pub(crate) struct WriterContext {
    pub(crate) database: DatabaseOptions,
    pub(crate) writer: WriterOptions,
    pub(crate) readers: ReadersOptions,
    pub(crate) gate_state: Arc<GateState>,
    pub(crate) log: Log,
    pub(crate) reply_cache: Arc<ReplyCache>,
    pub(crate) health: Arc<Health>,
    pub(crate) disk_space: Arc<DiskSpace>,
    pub(crate) counters: Arc<Counters<NodeCounter>>,
    /// The data directory.
    pub(crate) dir: PathBuf,
    pub(crate) checkpoint_wal_bytes: u64,
    /// Number of entries since the last checkpoint record that triggers a checkpoint; 0 disables
    /// it.
    pub(crate) checkpoint_entries: u64,
    /// Bytes by which the WAL may grow before pinned snapshots are revoked.
    pub(crate) snapshot_wal_bytes_max: u64,
    /// How often `checkpoint_entries` is checked.
    pub(crate) checkpoint_interval: Duration,
    pub(crate) watch_senders: WatchSenders,
    pub(crate) repairs: Arc<Repairs>,
    /// How long to wait for another process that has the database open.
    pub(crate) open_timeout: Duration,
}

/// A handle for submitting jobs to the writer thread.
pub(crate) struct WriterHandle {
    jobs: mpsc::Sender<Job>,
    gate_state: Arc<GateState>,
    thread: parking_lot::Mutex<Option<JoinHandle<()>>>,
}

impl WriterHandle {
    /// Starts the thread. If `hashes` is given the database exists, and the thread opens it first.
    pub(crate) fn start(
        context: WriterContext,
        lock: StartLock,
        hashes: Option<PageHashes>,
        corrupted: Vec<PageNumber>,
    ) -> Result<Arc<Self>, Error> {
        let (jobs, queue) = mpsc::channel();
        let gate_state = Arc::clone(&context.gate_state);
        let (opened, result) = mpsc::channel();
        let recorder = Recorder::new(&context);
        let thread = std::thread::Builder::new()
            .name("writer".to_owned())
            .stack_size(STACK_BYTES)
            .spawn(move || {
                context.health.disk.calls.attach_thread();
                let (state, checkpoint) = (DatabaseState::Closed(None), CheckpointState::default());
                let mut thread = WriterThread {
                    context,
                    state,
                    checkpoint,
                    recorder,
                    snapshot_requested_at: None,
                    holder: None,
                    postponed: VecDeque::new(),
                };
                let outcome = match hashes {
                    Some(hashes) => thread.open(lock, &hashes, &corrupted),
                    None => {
                        thread.state = DatabaseState::Closed(Some(lock));
                        Ok(())
                    }
                };
                let failed = outcome.is_err();
                // If the caller is no longer waiting for the result, the thread is not needed.
                if opened.send(outcome).is_ok() && !failed {
                    thread.run(&queue);
                }
            })
            .map_err(Error::io("start the writer thread"))?;
        result
            .recv()
            .map_err(|_| Error::Raft("the writer thread exited unexpectedly".to_owned()))??;
        Ok(Arc::new(Self {
            jobs,
            gate_state,
            thread: parking_lot::Mutex::new(Some(thread)),
        }))
    }

    /// Queues a job. After `Close`, jobs are dropped together with their `done` senders.
    pub(crate) fn submit(&self, job: Job) {
        // If the queue is closed, the caller sees its oneshot channel close.
        drop(self.jobs.send(job));
    }

    /// Pins a snapshot of the published database state, even while a batch waits for the quorum.
    /// Returns `None` if the database does not exist yet or pinning fails.
    pub(crate) async fn pin_snapshot(&self) -> Option<PinnedSnapshot> {
        let (done, snapshot) = oneshot::channel();
        self.gate_state.request_snapshot(done);
        self.submit(Job::PinSnapshot);
        self.gate_state.in_flight.wake();
        snapshot.await.ok().flatten()
    }

    /// Waits for the thread to exit after `Close`. Blocks.
    pub(crate) fn join(&self) {
        let thread = self.thread.lock().take();
        if let Some(thread) = thread {
            // The thread has closed its files even if it panicked.
            drop(thread.join());
        }
    }
}

struct WriterThread {
    context: WriterContext,
    state: DatabaseState,
    checkpoint: CheckpointState,
    recorder: Recorder,
    /// When the oldest pending snapshot request arrived. Such a request may wait for a checkpoint.
    snapshot_requested_at: Option<Instant>,
    /// The interactive transaction that holds the write lock.
    holder: Option<Holder>,
    /// The jobs that wait for the end of that transaction.
    postponed: VecDeque<Job>,
}

/// Whether the database exists.
enum DatabaseState {
    /// The database has not been created yet. Holds the lock under which it will be created.
    Closed(Option<StartLock>),
    Open(Box<Open>),
}

struct Open {
    writer: Writer,
    database: Database,
    /// The spool of a snapshot that is installed but not yet covered by a checkpoint record.
    installed: Option<PathBuf>,
}

impl Open {
    /// Bytes of the WAL in use. If shared memory is unreadable, the next commit reports the error.
    fn wal_bytes(&self) -> u64 {
        self.database.wal_bytes().unwrap_or(0)
    }
}

impl WriterThread {
    fn run(mut self, queue: &mpsc::Receiver<Job>) {
        // After a panic, the thread's state is only dropped.
        let done = catch_unwind(AssertUnwindSafe(|| {
            let done = self.serve(queue);
            self.prepare_close();
            done
        }));
        if done.is_err() {
            let cause = "the writer thread has panicked".to_owned();
            self.context.health.fail(cause);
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
            if self.context.health.failure().is_some() {
                return None;
            }
            match job {
                Ok(Job::Close { done }) => return Some(done),
                Ok(job) => self.work(job),
                Err(RecvTimeoutError::Timeout) if self.holder.is_some() => {}
                Err(RecvTimeoutError::Timeout) => self.checkpoint_when_idle(),
                Err(RecvTimeoutError::Disconnected) => return None,
            }
            self.serve_snapshot_requests();
            self.publish_stats();
        }
    }

    /// A failed send means that the caller has stopped waiting, and is ignored.
    fn work(&mut self, job: Job) {
        match job {
            Job::Writes(queue) => {
                self.take_turn(queue);
                self.checkpoint_when_due();
            }
            Job::Steps(job) => {
                self.run_steps(*job);
                self.checkpoint_when_due();
            }
            Job::Load {
                load,
                ticket,
                queue,
            } => {
                let executed = self.run_load(&load, &ticket);
                drop(load);
                self.publish_stats();
                queue.respond(ticket.leader, ticket.waiters, executed, false);
                self.checkpoint_when_due();
            }
            Job::Checkpoint { done } => self.checkpoint_now(done),
            Job::Inject {
                delta,
                earlier,
                position,
                done,
            } => {
                let result = self.inject(&delta, earlier.as_ref(), position);
                self.publish_stats();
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

    /// Serves the queued snapshot requests. A checkpoint that is making progress goes first, so
    /// that back-to-back snapshots cannot starve it.
    fn serve_snapshot_requests(&mut self) {
        let is_long = |since: Instant| since.elapsed() > SNAPSHOT_DELAY_MAX;
        if self
            .snapshot_requested_at
            .is_none_or(|since| self.is_backfilling() && !is_long(since))
        {
            return;
        }
        self.snapshot_requested_at = None;
        match &self.state {
            DatabaseState::Open(open) => self
                .context
                .gate_state
                .serve_snapshot_requests(|| open.database.snapshot()),
            DatabaseState::Closed(_) => self.context.gate_state.reject_snapshot_requests(),
        }
    }

    /// Opens the database, first repairing any corrupt pages that prevent it from opening.
    fn open(
        &mut self,
        mut lock: StartLock,
        hashes: &PageHashes,
        corrupted: &[PageNumber],
    ) -> Result<(), Error> {
        let repairs = Arc::clone(&self.context.repairs);
        let started = Instant::now();
        loop {
            let (dir, path) = (lock.dir().to_owned(), lock.path().to_owned());
            let page_check = repairs.page_check_of(&path, hashes, corrupted);
            let Err(error) = self.open_watched(lock, hashes.clone(), &page_check) else {
                repairs.set_page_check(page_check);
                return Ok(());
            };
            let found = page_check.corrupt_pages();
            let Some(first) = found.first() else {
                return Err(error);
            };
            let what = page_check.describe(first.location);
            tracing::error!(%error, what, "cannot open the database because a page is corrupt");
            lock = StartLock::acquire(&dir, self.context.open_timeout)?;
            if !repairs.repair_before_open(&lock, hashes, &found)? {
                if repairs.is_alone() || started.elapsed() > OPEN_REPAIR_TIMEOUT {
                    // Not `Corrupt`, which would trigger a rebuild and move aside data that is
                    // otherwise intact.
                    let what = format!("{what} is corrupt; {RESTORE_ADVICE}");
                    return Err(Error::Configuration(what));
                }
                std::thread::sleep(OPEN_REPAIR_RETRY);
            }
        }
    }

    fn open_watched(
        &mut self,
        lock: StartLock,
        hashes: PageHashes,
        page_check: &Arc<PageCheck>,
    ) -> Result<(), Error> {
        let gate = QuorumGate(
            Arc::clone(&self.context.gate_state),
            Arc::clone(&self.context.health),
        );
        let gate = Box::new(gate);
        let options = self.context.database;
        let database = Database::open_with_page_check(options, lock, hashes, gate, page_check)?;
        let mut writer = Writer::new(database.connection(), &self.context.writer)?;
        writer.set_page_check(page_check);
        // Set the pragmas before the readers, because callers check the readers first.
        let _ = self.context.watch_senders.pragmas.set(database.pragmas());
        let watched = Some(Arc::clone(page_check));
        let readers = Readers::open_verified(self.context.readers.clone(), watched);
        let readers = readers.map_err(Error::io("start the read threads"))?;
        if self.context.watch_senders.readers.set(readers).is_err() {
            unreachable!("the database is opened once");
        }
        self.state = DatabaseState::Open(Box::new(Open {
            writer,
            database,
            installed: None,
        }));
        self.publish_stats();
        Ok(())
    }

    fn publish_stats(&self) {
        if let DatabaseState::Open(open) = &self.state {
            // The database and its data position change only on this thread, so they agree.
            let data = self.context.gate_state.applied_state.positions().data;
            self.context
                .watch_senders
                .db_stats
                .send_replace(DatabaseStats {
                    wal_bytes: open.wal_bytes(),
                    page_count: open.database.page_count().0,
                    page_size: open.database.page_size().bytes(),
                    hash: open.database.hash().0,
                    data_index: data.map_or(0, |data| data.index),
                });
        }
    }

    fn prepare_close(&mut self) {
        self.abort_transaction(lost(CLOSED));
        // Snapshot transfers must not block the final checkpoint.
        self.context.gate_state.pinned_snapshots.revoke();
        self.checkpoint_at_shutdown();
    }

    /// Closes the database, and marks it as cleanly closed unless the replica has failed.
    fn close(&mut self) {
        let (gate_state, health) = (&self.context.gate_state, &self.context.health);
        gate_state.stop(health.failure().as_deref().unwrap_or(CLOSED));
        *health.disk.checkpoint_step.lock() = None;
        // Each of these uses the main file, whose locks are lost when the database closes it.
        gate_state.pinned_snapshots.revoke();
        self.recorder.wait();
        if let Some(readers) = self.context.watch_senders.readers.get() {
            readers.close();
        }
        self.context.readers.threads.close();
        if let DatabaseState::Open(open) =
            std::mem::replace(&mut self.state, DatabaseState::Closed(None))
        {
            let Open {
                writer, database, ..
            } = *open;
            drop(writer);
            if health.failure().is_none()
                && let Err(error) = database.close()
            {
                tracing::warn!(%error, "closing the database failed");
            }
        }
    }
}

const CLOSED: &str = "this node is closing its database";
/// Operator advice for an essential page that is corrupt and has no valid copy.
const RESTORE_ADVICE: &str = "start the other nodes, which may have a valid copy; otherwise \
     restore the database from a backup: move the data directory away, restart the node, and \
     POST the backup to /db/load";
/// How long to wait for peers, which may also be starting.
const OPEN_REPAIR_TIMEOUT: Duration = Duration::from_secs(60);
const OPEN_REPAIR_RETRY: Duration = Duration::from_millis(200);
/// Limits how long a checkpoint delays a snapshot. Checkpointing several GiB takes longer, and the
/// waiting transfer could time out.
const SNAPSHOT_DELAY_MAX: Duration = Duration::from_secs(2);
