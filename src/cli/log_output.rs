//! Writes log lines to stderr on a thread of its own, so that logging never stops the node.
//!
//! Stderr may be a pipe that is not read, or a file on a disk that hangs. A caller normally waits
//! until its line is written, so that a crash loses none. Once the output is late, callers only
//! queue their lines, and when the queue is full the lines are dropped and counted.

use std::io::{self, Write};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde_json::json;

use wallaby_client::output::printable;
use wallaby_http::Report;
use wallaby_replica::Database;
use wallaby_runtime::health::checks::{Check, Problem};
use wallaby_runtime::status::counters::Count;

/// The writer for the log. Each call of `write` must pass whole lines.
pub(crate) struct Stderr;

struct Queue {
    is_started: bool,
    text: Vec<u8>,
    /// The number of lines ever queued, and how many of them the thread is done with.
    queued: u64,
    finished: u64,
    /// Whether a caller has waited in vain since the queue was last empty.
    is_late: bool,
    dropped: u64,
    /// How many of the dropped lines the log does not mention yet.
    unreported: u64,
}

static QUEUE: Mutex<Queue> = Mutex::new(Queue {
    is_started: false,
    text: Vec::new(),
    queued: 0,
    finished: 0,
    is_late: false,
    dropped: 0,
    unreported: 0,
});
static QUEUED: Condvar = Condvar::new();
static FINISHED: Condvar = Condvar::new();

thread_local! {
    static IS_OUTPUT_THREAD: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Starts the thread, which runs until the process exits. Without it, lines are written directly.
pub(crate) fn start() {
    let thread = std::thread::Builder::new().name("log output".to_owned());
    let is_started = thread.spawn(run).is_ok();
    lock().is_started = is_started;
}

/// Waits briefly for the queued lines. Call this before the process ends.
pub(crate) fn flush() {
    drop(wait_for_output(lock(), FLUSH_TIMEOUT));
}

impl Write for Stderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut queue = lock();
        if !queue.is_started || IS_OUTPUT_THREAD.get() {
            drop(queue);
            // A failure to log cannot be reported.
            drop(write_out(line));
        } else if queue.text.len() >= QUEUE_BYTES_MAX {
            queue.count_dropped(1);
        } else {
            queue.text.extend_from_slice(line);
            queue.queued += 1;
            QUEUED.notify_one();
            if !queue.is_late {
                drop(wait_for_output(queue, WRITE_TIMEOUT));
            }
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write_out(lines: &[u8]) -> io::Result<()> {
    let lines = String::from_utf8_lossy(lines);
    io::stderr().write_all(printable(&lines, &io::stderr()).as_bytes())
}

impl Queue {
    fn count_dropped(&mut self, lines: u64) {
        self.dropped += lines;
        self.unreported += lines;
    }
}

fn wait_for_output(queue: MutexGuard<'_, Queue>, timeout: Duration) -> MutexGuard<'_, Queue> {
    let goal = queue.queued;
    let waited = FINISHED.wait_timeout_while(queue, timeout, |queue| queue.finished < goal);
    let (mut queue, result) = waited.unwrap_or_else(PoisonError::into_inner);
    queue.is_late |= result.timed_out();
    queue
}

fn run() {
    IS_OUTPUT_THREAD.set(true);
    loop {
        let waited = QUEUED.wait_while(lock(), |queue| queue.finished == queue.queued);
        let mut queue = waited.unwrap_or_else(PoisonError::into_inner);
        let text = std::mem::take(&mut queue.text);
        let goal = queue.queued;
        drop(queue);
        let is_written = write_out(&text).is_ok();
        let lines = if is_written {
            std::mem::take(&mut lock().unreported)
        } else {
            0
        };
        if lines > 0 {
            tracing::warn!(
                lines,
                "log lines were dropped because stderr did not accept them"
            );
        }
        let mut queue = lock();
        if !is_written {
            let lines = goal - queue.finished;
            queue.count_dropped(lines);
        }
        queue.finished = goal;
        queue.is_late &= queue.queued > goal;
        FINISHED.notify_all();
    }
}

fn lock() -> MutexGuard<'static, Queue> {
    QUEUE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The section of `/status`, and the metric.
pub(crate) fn report() -> Report {
    let count = || Count {
        map: "log",
        name: "dropped_lines",
        about: "Total log lines that were dropped because stderr did not accept them.",
        value: lock().dropped,
    };
    Report::new("log", move || json!({ "dropped_lines": count().value }))
        .with_counts(move || vec![count()])
}

/// Fails a health check while lines are being dropped. Never completes.
pub(crate) async fn monitor(database: Database) {
    loop {
        let unreported = lock().unreported;
        if unreported > 0 {
            // Only a line that is written ends the problem, and an idle node has no other.
            tracing::warn!("testing whether stderr accepts the log again");
        }
        let problem = (unreported > 0).then(|| {
            Problem::warning(
                format!("Stderr does not accept the log, so {unreported} lines were dropped."),
                "Check the program that reads the node's log, or the disk of the log file.",
            )
        });
        database.monitor().report(Check::LogOutput, problem);
        tokio::time::sleep(MONITOR_INTERVAL).await;
    }
}

/// Thousands of lines.
const QUEUE_BYTES_MAX: usize = 512 << 10;
/// Far below the election timeout.
const WRITE_TIMEOUT: Duration = Duration::from_millis(100);
const FLUSH_TIMEOUT: Duration = Duration::from_millis(400);
const MONITOR_INTERVAL: Duration = Duration::from_secs(2);
