//! The reader pool: threads that run queries on read-only connections.
//!
//! Connections are opened lazily, because the database does not exist until the cluster creates it.
//!
//! A few threads suffice for short queries, and more would only add context switches. However,
//! queries that take minutes could occupy all of them. A supervisor therefore starts another
//! thread, up to a limit, whenever the queue stalls. A long-running query also lowers the
//! scheduling priority of its thread, and that thread exits when the query completes.
//!
//! Unbounded queries could still occupy the maximum number of threads, so some threads are
//! reserved. Once the others are busy, a reserved thread runs each query for one time slice. Most
//! queries complete within it. A longer query is preempted and waits for an unreserved thread.
//! Short queries therefore never wait for long ones to finish.
//!
//! Only SQLite may open and close the database file. Closing any other descriptor for it would
//! release the process's POSIX locks, and another process could then delete the WAL.

mod connections;
mod queue;
mod read;

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::authorizer::is_thread_deprioritized;
use super::cancellation::CancelToken;
use super::extensions::Extensions;
use super::fast_path::FastPath;
use super::limits::Limits;
use super::program::Program;
use super::reader::Reader;
use super::writer::SetupError;
pub(crate) use connections::Connections;
use pages::PageCheck;
use parking_lot::{Condvar, Mutex};
use queue::{Job, Queue, TimeLimit, Work};
pub use read::{HeldReader, ReadResult};

/// The configuration of the reader pool.
#[derive(Clone, Debug)]
pub struct ReadersOptions {
    /// The database file.
    pub path: PathBuf,
    /// The maximum number of threads. Most of them exist only while slow queries occupy the others.
    /// Fewer run at a time if the schema is large.
    pub threads: usize,
    /// The maximum number of queued requests.
    pub queue_max: usize,
    /// Whether foreign keys are enforced. Readers use this only to report `PRAGMA foreign_keys`.
    pub foreign_keys: Arc<AtomicBool>,
    /// The resource limits for client SQL.
    pub limits: Limits,
    /// The extensions that each connection loads.
    pub extensions: Extensions,
}

/// A request was rejected because the queue is full or the pool is closed. Its callback was
/// dropped.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("too many reads are waiting")]
pub struct QueueFull;

/// A handle to the reader pool. Clones share the pool.
#[derive(Clone)]
pub struct Readers {
    shared: Arc<Pool>,
    threads: Arc<Mutex<Vec<JoinHandle<()>>>>,
}

struct Pool {
    options: ReadersOptions,
    /// Verifies every page that is read against its hash.
    page_check: Option<Arc<PageCheck>>,
    queue: Mutex<Queue>,
    /// Signaled when a job is queued or the pool closes.
    arrived: Condvar,
    /// Signaled when queued jobs outnumber idle threads or the pool closes.
    crowded: Condvar,
    /// Interrupts running statements when the pool closes.
    shutdown: Arc<AtomicBool>,
    fast_path: FastPath,
    connections: Connections,
}

/// The utilization of the reader pool.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct ReadersLoad {
    /// The number of threads.
    pub threads: usize,
    /// The number of threads that are running a job.
    pub busy: usize,
    /// The number of queued jobs.
    pub waiting: usize,
}

impl Readers {
    /// Starts the pool without page verification.
    ///
    /// # Errors
    ///
    /// A thread could not be spawned.
    pub fn open(options: ReadersOptions) -> io::Result<Self> {
        Self::open_verified(options, None)
    }

    /// Starts the pool. With `page_check`, every page that is read is verified against its hash.
    ///
    /// # Errors
    ///
    /// A thread could not be spawned.
    pub fn open_verified(
        options: ReadersOptions,
        page_check: Option<Arc<PageCheck>>,
    ) -> io::Result<Self> {
        let count = options.threads.clamp(1, THREADS_MIN);
        let shared = Arc::new(Pool {
            options,
            page_check,
            queue: Mutex::default(),
            arrived: Condvar::new(),
            crowded: Condvar::new(),
            shutdown: Arc::default(),
            fast_path: FastPath::default(),
            connections: Connections::default(),
        });
        let readers = Self {
            shared,
            threads: Arc::default(),
        };
        let started = (0..count).try_for_each(|_| readers.start_thread());
        if let Err(error) = started.and_then(|()| readers.start_supervisor()) {
            readers.close();
            return Err(error);
        }
        Ok(readers)
    }

    /// Starts a worker thread.
    fn start_thread(&self) -> io::Result<()> {
        let readers = self.clone();
        self.shared.queue.lock().threads += 1;
        let thread = thread::Builder::new()
            .name("reader".to_owned())
            .stack_size(STACK_BYTES)
            .spawn(move || {
                let end = serve(&readers.shared);
                readers.shared.queue.lock().threads -= 1;
                if end == ExitReason::Deprioritized
                    && let Err(error) = readers.start_thread()
                {
                    // The supervisor retries when the queue stalls.
                    tracing::warn!(%error, "cannot start a replacement reader thread");
                }
            });
        if thread.is_err() {
            self.shared.queue.lock().threads -= 1;
        }
        let mut threads = self.threads.lock();
        threads.retain(|thread| !thread.is_finished());
        threads.push(thread?);
        Ok(())
    }

    /// Starts the thread that adds workers when the queue stalls.
    fn start_supervisor(&self) -> io::Result<()> {
        let readers = self.clone();
        let supervisor = thread::Builder::new()
            .name("readers".to_owned())
            .spawn(move || readers.supervise())?;
        self.threads.lock().push(supervisor);
        Ok(())
    }

    fn supervise(&self) {
        let mut taken_before = None;
        loop {
            let mut queue = self.shared.queue.lock();
            while !queue.is_closed && queue.waiting() == 0 {
                taken_before = None;
                self.shared.crowded.wait(&mut queue);
            }
            if queue.is_closed {
                return;
            }
            let is_stalled = taken_before == Some(queue.taken);
            // If a thread is idle, only long queries are waiting, and a new thread would not run
            // them.
            let may_grow = queue.idle == 0 && queue.threads < self.shared.options.threads.max(1);
            taken_before = Some(queue.taken);
            if is_stalled && may_grow {
                queue.grown_at = Some(Instant::now());
            }
            drop(queue);
            if is_stalled
                && may_grow
                && let Err(error) = self.start_thread()
            {
                tracing::warn!(%error, "cannot start an additional reader thread");
            }
            thread::sleep(STALL_INTERVAL);
        }
    }

    fn enqueue(
        &self,
        program: Arc<Program>,
        cancel_token: CancelToken,
        work: Work,
    ) -> Result<(), QueueFull> {
        let mut queue = self.shared.queue.lock();
        if queue.waiting() >= self.shared.options.queue_max {
            queue.jobs.retain(|job| !job.cancel_token.is_cancelled());
            queue.long.retain(|job| !job.cancel_token.is_cancelled());
        }
        if queue.is_closed || queue.waiting() >= self.shared.options.queue_max {
            return Err(QueueFull);
        }
        queue.jobs.push_back(Job {
            program,
            cancel_token,
            work,
        });
        let is_crowded = queue.idle < queue.jobs.len();
        drop(queue);
        self.shared.arrived.notify_one();
        if is_crowded {
            self.shared.crowded.notify_one();
        }
        Ok(())
    }

    /// Returns the current utilization, which excludes the fast path.
    #[must_use]
    pub fn load(&self) -> ReadersLoad {
        let queue = self.shared.queue.lock();
        ReadersLoad {
            threads: queue.threads,
            busy: queue.running,
            waiting: queue.waiting(),
        }
    }

    /// The memory of one parsed copy of the schema, as a recent query has seen it.
    #[must_use]
    pub fn schema_bytes(&self) -> u64 {
        self.shared.connections.schema_bytes()
    }

    /// Interrupts running queries, drops queued ones, closes the connections and joins the threads.
    /// Later submissions are rejected. Must not be called from a `done` callback.
    pub fn close(&self) {
        self.shared.shutdown.store(true, Ordering::Relaxed);
        let mut queue = self.shared.queue.lock();
        queue.is_closed = true;
        let waiting = [
            std::mem::take(&mut queue.jobs),
            std::mem::take(&mut queue.long),
        ];
        drop(queue);
        self.shared.arrived.notify_all();
        self.shared.crowded.notify_all();
        drop(waiting);
        self.shared.fast_path.close();
        // The supervisor may be starting a thread concurrently. The next iteration joins it.
        loop {
            let threads = std::mem::take(&mut *self.threads.lock());
            if threads.is_empty() {
                self.shared.connections.clear();
                return;
            }
            for thread in threads {
                // A reader that panicked has nothing left to close.
                let _ = thread.join();
            }
        }
    }
}

impl fmt::Debug for Readers {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Readers")
            .field("options", &self.shared.options)
            .finish()
    }
}

/// Why a worker thread exits.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum ExitReason {
    /// The thread has a lowered priority, which an unprivileged process cannot raise again.
    Deprioritized,
    /// The thread is surplus, or the pool is closed.
    Unneeded,
}

/// The main loop of a worker thread.
fn serve(shared: &Pool) -> ExitReason {
    while let Some((job, limit)) = next_job(shared) {
        shared.run(job, limit);
        shared.queue.lock().finish(limit);
        if is_thread_deprioritized() {
            return ExitReason::Deprioritized;
        }
    }
    ExitReason::Unneeded
}

/// Waits for the next job. Returns `None` if the pool is closed or the thread is surplus.
fn next_job(shared: &Pool) -> Option<(Job, TimeLimit)> {
    let mut queue = shared.queue.lock();
    queue.idle += 1;
    let mut is_spare = false;
    let job = loop {
        if queue.is_closed {
            break None;
        }
        let running_max = shared.options.threads.min(shared.connections.capacity());
        if let Some(job) = queue.take(running_max.max(1)) {
            break Some(job);
        }
        // Idle threads take jobs in turn, so even a light load keeps them from timing out.
        let is_settled = |grown_at: Instant| grown_at.elapsed() > IDLE_TIMEOUT;
        if (is_spare && queue.threads > THREADS_MIN)
            || (queue.idle > THREADS_MIN && queue.grown_at.is_some_and(is_settled))
        {
            break None;
        }
        let waited = shared.arrived.wait_for(&mut queue, IDLE_TIMEOUT);
        is_spare = waited.timed_out();
    };
    queue.idle -= 1;
    job
}

impl Pool {
    /// Requeues a preempted query. No wakeup is needed: a thread checks the queue after each job.
    fn requeue_as_long(&self, job: Job) {
        let mut queue = self.queue.lock();
        // A cancelled request no longer counts against its client's budget.
        queue.long.retain(|job| !job.cancel_token.is_cancelled());
        if !queue.is_closed {
            queue.long.push_back(job);
        }
    }

    /// Takes an idle connection, or opens one.
    fn take_reader(&self) -> Result<Reader, SetupError> {
        if let Some(reader) = self.connections.take() {
            return Ok(reader);
        }
        let mut reader = Reader::open(&self.options, self.page_check.as_ref(), &self.shutdown)?;
        self.connections.measure(&mut reader);
        Ok(reader)
    }
}

/// The number of threads that are kept when the pool is idle.
const THREADS_MIN: usize = 4;
/// The supervisor starts another thread if no job is dequeued for this long.
const STALL_INTERVAL: Duration = Duration::from_millis(20);
/// A surplus thread exits after being idle for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The stack size for threads that run SQL. SQLite compiles nested statements recursively.
pub const STACK_BYTES: usize = 8 << 20;
