//! The threads that run the queries of all databases of a process.
//!
//! A few threads suffice for short queries, and more would only add context switches. However,
//! queries that take minutes could occupy all of them. A supervisor therefore starts another
//! thread, up to a limit, whenever the queue stalls. A long-running query also lowers the
//! scheduling priority of its thread, and that thread exits when the query completes.

use std::fmt;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::queue::{Job, LaneId, ReadQueue, TimeLimit};
use super::{QueueFull, ReadersLoad};
use crate::guard::watchdog::{STACK_BYTES, is_thread_deprioritized};

/// A handle to the reader threads. Clones share them, and so do any number of databases.
///
/// Dropping the last handle ends the threads too, but does not wait for them.
#[derive(Clone)]
pub struct ReaderThreads(Arc<Owner>);

/// Counts the handles, which the threads' own references to the pool cannot do.
struct Owner(Arc<Pool>);

struct Pool {
    on_thread_start: Box<dyn Fn() + Send + Sync>,
    queue: Mutex<ReadQueue>,
    /// Signaled when a job is queued or the pool closes.
    arrived: Condvar,
    /// Signaled when queued jobs outnumber idle threads or the pool closes.
    crowded: Condvar,
    /// Signaled when a job ends.
    finished: Condvar,
    handles: Mutex<Vec<JoinHandle<()>>>,
}

impl ReaderThreads {
    /// Starts the threads. Most of `threads_max` exist only while slow queries occupy the others.
    /// A database that finds all of them busy with other databases gets two more.
    /// Each thread that runs queries calls `on_thread_start` first.
    ///
    /// # Errors
    ///
    /// A thread could not be spawned.
    pub fn start(
        threads_max: usize,
        on_thread_start: impl Fn() + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let pool = Arc::new(Pool {
            on_thread_start: Box::new(on_thread_start),
            queue: Mutex::new(ReadQueue::new(threads_max)),
            arrived: Condvar::new(),
            crowded: Condvar::new(),
            finished: Condvar::new(),
            handles: Mutex::default(),
        });
        let threads = Self(Arc::new(Owner(Arc::clone(&pool))));
        let started = (0..threads_max.clamp(1, THREADS_MIN)).try_for_each(|_| pool.start_thread());
        if let Err(error) = started.and_then(|()| pool.start_supervisor()) {
            threads.close();
            return Err(error);
        }
        Ok(threads)
    }

    /// Interrupts the running queries of all databases, drops the queued ones and joins the
    /// threads. Later submissions are rejected. Must not be called from a `done` callback.
    pub fn close(&self) {
        self.pool().stop();
        // The supervisor may be starting a thread concurrently. The next iteration joins it.
        loop {
            let handles = std::mem::take(&mut *self.pool().handles.lock());
            if handles.is_empty() {
                return;
            }
            for handle in handles {
                // A thread that panicked has nothing left to close.
                let _ = handle.join();
            }
        }
    }

    fn pool(&self) -> &Pool {
        &self.0.0
    }

    /// Adds a database, whose running statements `shutdown` interrupts. Returns `None` if the
    /// threads are closed.
    pub(super) fn add_lane(&self, shutdown: &Arc<AtomicBool>) -> Option<LaneId> {
        let mut queue = self.pool().queue.lock();
        (!queue.is_closed).then(|| queue.add_lane(shutdown))
    }

    /// Interrupts the jobs of one database, and returns when none is queued or running.
    pub(super) fn remove_lane(&self, lane: LaneId) {
        let pool = self.pool();
        let waiting = pool.queue.lock().close_lane(lane);
        drop(waiting);
        let mut queue = pool.queue.lock();
        while !queue.try_remove_lane(lane) {
            pool.finished.wait(&mut queue);
        }
    }

    pub(super) fn enqueue(&self, job: Job) -> Result<(), QueueFull> {
        let pool = self.pool();
        let mut queue = pool.queue.lock();
        if !queue.make_room_for(&job) {
            return Err(QueueFull);
        }
        queue.push(job, TimeLimit::TimeSlice);
        let is_crowded = queue.idle < queue.waiting;
        drop(queue);
        pool.arrived.notify_one();
        if is_crowded {
            pool.crowded.notify_one();
        }
        Ok(())
    }

    pub(super) fn drain(&self, lane: LaneId, until: Option<Instant>) {
        self.pool().queue.lock().drain(lane, until);
        self.pool().arrived.notify_one();
    }

    pub(super) fn is_draining(&self, lane: LaneId) -> bool {
        self.pool().queue.lock().is_draining(lane)
    }

    pub(super) fn has_unlimited_jobs(&self, lane: LaneId) -> bool {
        self.pool().queue.lock().has_unlimited_jobs(lane)
    }

    pub(super) fn load(&self, lane: LaneId) -> ReadersLoad {
        self.pool().queue.lock().load(lane)
    }
}

impl fmt::Debug for ReaderThreads {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("ReaderThreads")
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        self.0.stop();
    }
}

impl Pool {
    /// Makes all threads exit.
    fn stop(&self) {
        let waiting = self.queue.lock().close();
        self.arrived.notify_all();
        self.crowded.notify_all();
        drop(waiting);
    }

    /// Starts a worker thread.
    fn start_thread(self: &Arc<Self>) -> io::Result<()> {
        let pool = Arc::clone(self);
        self.queue.lock().threads += 1;
        let thread = thread::Builder::new()
            .name("reader".to_owned())
            .stack_size(STACK_BYTES)
            .spawn(move || pool.serve());
        if thread.is_err() {
            self.queue.lock().threads -= 1;
        }
        let mut handles = self.handles.lock();
        handles.retain(|handle| !handle.is_finished());
        handles.push(thread?);
        Ok(())
    }

    /// Starts the thread that adds workers when the queue stalls.
    fn start_supervisor(self: &Arc<Self>) -> io::Result<()> {
        let pool = Arc::clone(self);
        let supervisor = thread::Builder::new()
            .name("readers".to_owned())
            .spawn(move || pool.supervise())?;
        self.handles.lock().push(supervisor);
        Ok(())
    }

    fn supervise(self: &Arc<Self>) {
        let mut taken_before = None;
        loop {
            let mut queue = self.queue.lock();
            while !queue.is_closed && queue.waiting == 0 && queue.retired == 0 {
                taken_before = None;
                self.crowded.wait(&mut queue);
            }
            if queue.is_closed {
                return;
            }
            // The end of one job can admit those of two databases, and its thread takes only one.
            if queue.has_turn() {
                self.arrived.notify_one();
            }
            let must_grow = taken_before == Some(queue.taken) && queue.may_grow();
            taken_before = Some(queue.taken);
            if must_grow {
                queue.grown_at = Some(Instant::now());
            }
            let count = std::mem::take(&mut queue.retired).max(must_grow.into());
            drop(queue);
            if let Err(error) = (0..count).try_for_each(|_| self.start_thread()) {
                tracing::warn!(%error, "cannot start an additional reader thread");
            }
            thread::sleep(STALL_INTERVAL);
        }
    }

    /// The main loop of a worker thread.
    fn serve(self: &Arc<Self>) {
        (self.on_thread_start)();
        // An unprivileged process cannot raise the priority of a thread again.
        while !is_thread_deprioritized()
            && let Some((job, limit)) = self.next_job()
        {
            self.run(job, limit);
        }
        let mut queue = self.queue.lock();
        queue.threads -= 1;
        // A thread that this one started would inherit its priority.
        queue.retired += usize::from(is_thread_deprioritized());
        self.crowded.notify_one();
    }

    /// Runs a job, and requeues it if it is preempted.
    fn run(&self, job: Job, limit: TimeLimit) {
        let lane = job.source.lane;
        let started = Instant::now();
        // Unwinding drops the job's connection and its callback, from which its owner learns of the
        // panic. The panic hook has logged it.
        let _ = catch_unwind(AssertUnwindSafe(|| {
            if let Some(job) = super::read::run(job, limit) {
                let mut queue = self.queue.lock();
                if !job.source.shutdown.load(Ordering::Relaxed) {
                    queue.push(job, TimeLimit::Unlimited);
                    self.crowded.notify_one();
                }
            }
        }));
        // Closing a connection calls back too, and the next job may be another database's.
        let _ = catch_unwind(wallaby_pages::resume_callback_panic);
        self.queue.lock().finish(lane, limit, started);
        self.finished.notify_all();
    }

    /// Waits for the next job. Returns `None` if the pool is closed or the thread is surplus.
    fn next_job(&self) -> Option<(Job, TimeLimit)> {
        let mut queue = self.queue.lock();
        queue.idle += 1;
        let mut is_spare = false;
        let job = loop {
            if queue.is_closed {
                break None;
            }
            if let Some(job) = queue.take() {
                break Some(job);
            }
            // Idle threads take jobs in turn, so even a light load keeps them from timing out.
            let is_settled = |grown_at: Instant| grown_at.elapsed() > IDLE_TIMEOUT;
            if (is_spare && queue.threads > THREADS_MIN)
                || (queue.idle > THREADS_MIN && queue.grown_at.is_some_and(is_settled))
            {
                break None;
            }
            is_spare = self.arrived.wait_for(&mut queue, IDLE_TIMEOUT).timed_out();
        };
        queue.idle -= 1;
        // The end of one job may have admitted jobs of several databases.
        if queue.idle > 0 && queue.has_turn() {
            self.arrived.notify_one();
        }
        job
    }
}

/// The number of threads that are kept when the pool is idle.
const THREADS_MIN: usize = 4;
/// The supervisor starts another thread if no job is dequeued for this long.
const STALL_INTERVAL: Duration = Duration::from_millis(20);
/// A surplus thread exits after being idle for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
