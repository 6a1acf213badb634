//! The fast path, which runs very short queries on the calling thread to avoid a thread handoff.
//!
//! When a request completes quickly on the pool, its SQL is remembered, and the next request with
//! the same SQL runs on the calling thread. Different parameters or data can make that request
//! slow. It is then preempted after a short time slice and rerun on the pool, and its SQL is
//! forgotten.

use std::collections::HashSet;
use std::hash::{BuildHasher, Hash, Hasher, RandomState};
use std::time::Duration;

use parking_lot::Mutex;

use super::reader::Reader;
use super::values::Statement;
use super::writer::SetupError;

#[derive(Default)]
pub(crate) struct FastPath {
    state: Mutex<FastPathState>,
    hashing: RandomState,
}

#[derive(Default)]
struct FastPathState {
    /// The hashes of the SQL of requests that are known to be fast.
    known: HashSet<u64>,
    idle: Vec<Reader>,
    /// The number of open readers, idle or busy.
    readers: usize,
    is_closed: bool,
}

impl FastPath {
    /// Records the execution time of a request with these texts.
    pub(crate) fn record<'a>(&self, texts: impl Iterator<Item = &'a Statement>, elapsed: Duration) {
        let Some(key) = (elapsed <= FAST_QUERY_MAX)
            .then(|| self.key(texts))
            .flatten()
        else {
            return;
        };
        let mut state = self.state.lock();
        if state.known.len() >= KNOWN_MAX {
            state.known.clear();
        }
        state.known.insert(key);
    }

    /// Calls `read` with a reader and its time slice, if a request with these texts is known to be
    /// fast. Returns `None` if the request is unknown or `read` was preempted.
    pub(crate) fn run<'a, T>(
        &self,
        texts: impl Iterator<Item = &'a Statement>,
        open: impl FnOnce() -> Result<Reader, SetupError>,
        read: impl FnOnce(&mut Reader, Duration) -> Option<T>,
    ) -> Option<T> {
        let key = self.key(texts)?;
        let mut reader = self.take(key, open)?;
        let result = read(&mut reader, TIME_SLICE);
        let is_kept = self.put_back(reader);
        if result.is_none() || !is_kept {
            self.state.lock().known.remove(&key);
        }
        result
    }

    /// Returns a reader if `key` is known and fewer than [`READERS_MAX`] readers are busy.
    fn take(&self, key: u64, open: impl FnOnce() -> Result<Reader, SetupError>) -> Option<Reader> {
        let mut state = self.state.lock();
        if state.is_closed || !state.known.contains(&key) {
            return None;
        }
        if let Some(reader) = state.idle.pop() {
            return Some(reader);
        }
        if state.readers >= READERS_MAX {
            return None;
        }
        state.readers += 1;
        drop(state);
        let opened = open();
        if opened.is_err() {
            // A pool thread will get the same error and report it.
            self.state.lock().readers -= 1;
        }
        opened.ok()
    }

    /// Returns whether the reader was kept.
    fn put_back(&self, reader: Reader) -> bool {
        let mut state = self.state.lock();
        let is_kept = reader.is_reusable() && !state.is_closed;
        if is_kept {
            state.idle.push(reader);
        } else {
            drop(state);
            drop(reader);
            self.state.lock().readers -= 1;
        }
        is_kept
    }

    /// Disables the fast path, and waits until all its connections are closed.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        let idle = std::mem::take(&mut state.idle);
        state.readers -= idle.len();
        drop(state);
        drop(idle);
        while self.state.lock().readers > 0 {
            std::thread::sleep(CLOSE_POLL);
        }
    }

    /// Returns `None` unless the texts are small enough to hash and compile quickly, on a stack of
    /// any size. SQLite compiles nested expressions recursively.
    fn key<'a>(&self, texts: impl Iterator<Item = &'a Statement>) -> Option<u64> {
        let (mut hasher, mut bytes_left) = (self.hashing.build_hasher(), TEXT_BYTES_MAX);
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
const TEXT_BYTES_MAX: usize = 1024;
const KNOWN_MAX: usize = 1024;
/// Concurrent callers rarely exceed this number.
const READERS_MAX: usize = 4;
const CLOSE_POLL: Duration = Duration::from_millis(1);
