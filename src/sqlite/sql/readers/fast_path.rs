//! The fast path, which runs very short queries on the calling thread to avoid a thread handoff.
//!
//! When a request has twice completed quickly on the pool, its SQL is examined (`linear.rs`). If it
//! can always be interrupted, later requests with the same SQL and schema run on the calling
//! thread. Different parameters or data can make one slow. It is then preempted after a short time
//! slice and rerun on the pool, and its SQL is forgotten.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash, Hasher, RandomState};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::readers::Connections;
use crate::readers::reader::Reader;
use crate::values::Statement;

#[derive(Default)]
pub(crate) struct FastPath {
    state: Mutex<FastPathState>,
    hashing: RandomState,
}

#[derive(Default)]
struct FastPathState {
    /// The hashes of the SQL of requests that are known to be fast.
    known: HashMap<u64, Known>,
    /// The number of requests that are running.
    running: usize,
    is_closed: bool,
}

#[derive(Clone, Copy)]
enum Known {
    /// Most texts with inline values never repeat, and are not worth examining.
    SeenOnce,
    /// The SQL is eligible under the schema with this version.
    Linear(i64),
    Ineligible(Instant),
}

/// Counts a query as running until it ends, also by a panic.
struct Running<'a>(&'a FastPath);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.state.lock().running -= 1;
    }
}

impl FastPath {
    /// Records the execution time of a request with these texts. `check` is
    /// [`Reader::check_linear`].
    pub(crate) fn record<'a>(
        &self,
        texts: impl Iterator<Item = &'a Statement>,
        elapsed: Duration,
        check: impl FnOnce() -> Option<i64>,
    ) {
        let Some(key) = (elapsed <= FAST_QUERY_MAX)
            .then(|| self.key(texts))
            .flatten()
        else {
            return;
        };
        let before = self.state.lock().known.get(&key).copied();
        let known = match before {
            None => Known::SeenOnce,
            Some(Known::Linear(_)) => return,
            Some(Known::Ineligible(since)) if since.elapsed() < RECHECK_AFTER => return,
            Some(_) => {
                let started = Instant::now();
                // The calling thread may have to compile the statements.
                let version = check().filter(|_| started.elapsed() < COMPILE_TIME_MAX);
                version.map_or(Known::Ineligible(started), Known::Linear)
            }
        };
        let mut state = self.state.lock();
        if state.known.len() >= KNOWN_MAX {
            state.known.clear();
        }
        state.known.insert(key, known);
    }

    /// Calls `read` with a reader, the schema version and the time slice, if a request with these
    /// texts is eligible. Returns `None` if it is not, no connection is idle, or `read` was
    /// preempted. Opening a connection takes too long for the calling thread.
    pub(crate) fn run<'a, T>(
        &self,
        texts: impl Iterator<Item = &'a Statement>,
        connections: &Connections,
        read: impl FnOnce(&mut Reader, i64, Duration) -> Option<T>,
    ) -> Option<T> {
        let key = self.key(texts)?;
        let running_max = RUNNING_MAX.min(connections.capacity() / CONNECTION_RATIO);
        let mut state = self.state.lock();
        if state.is_closed || state.running >= running_max {
            return None;
        }
        let Known::Linear(version) = *state.known.get(&key)? else {
            return None;
        };
        let mut reader = connections.take()?;
        state.running += 1;
        drop(state);
        let _running = Running(self);
        let result = read(&mut reader, version, TIME_SLICE);
        connections.put_back(reader);
        wallaby_pages::resume_callback_panic();
        if result.is_none() {
            self.state.lock().known.remove(&key);
        }
        result
    }

    /// Disables the fast path, and waits until it has put all connections back.
    pub(crate) fn close(&self) {
        self.state.lock().is_closed = true;
        while self.state.lock().running > 0 {
            std::thread::sleep(CLOSE_POLL);
        }
    }

    /// Returns `None` unless the texts are small enough to hash and compile quickly, on a stack of
    /// any size. SQLite compiles nested expressions recursively.
    fn key<'a>(&self, texts: impl Iterator<Item = &'a Statement>) -> Option<u64> {
        let mut hasher = self.hashing.build_hasher();
        let mut bytes_left = TEXT_BYTES_MAX;
        for statement in texts {
            bytes_left = bytes_left.checked_sub(statement.sql.len())?;
            statement.sql.hash(&mut hasher);
        }
        Some(hasher.finish())
    }
}

/// The longest execution time that qualifies for the fast path: many times the cost of a handoff.
const FAST_QUERY_MAX: Duration = Duration::from_micros(200);
/// The longest time for which the calling thread is blocked, apart from one slow VDBE instruction.
const TIME_SLICE: Duration = Duration::from_micros(1000);
const COMPILE_TIME_MAX: Duration = Duration::from_millis(5);
/// The schema may have changed, or the machine may have been busy.
const RECHECK_AFTER: Duration = Duration::from_millis(100);
const TEXT_BYTES_MAX: usize = 1024;
const KNOWN_MAX: usize = 1024;
/// Concurrent callers rarely exceed this number.
const RUNNING_MAX: usize = 4;
/// The fast path may use one in this many of the connections that fit into memory.
const CONNECTION_RATIO: usize = 4;
const CLOSE_POLL: Duration = Duration::from_millis(1);
