//! Explains what programs cannot do on a mount, since SQLite tells them only "locked" or "I/O
//! error".

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::Span;

/// A rate-limited log for the warnings that a program can cause in a loop.
pub(crate) struct Warnings {
    /// The engine's span, which adds the database's name to the warnings of the FUSE threads too.
    span: Span,
    /// The recent messages, and when each was logged.
    recent: Mutex<BTreeMap<String, Instant>>,
    denials: Mutex<Vec<Denial>>,
}

impl Warnings {
    pub(crate) fn in_current_span() -> Self {
        Self {
            span: Span::current(),
            recent: Mutex::default(),
            denials: Mutex::default(),
        }
    }

    /// Logs a message, unless it has just been logged.
    pub(crate) fn warn(&self, pid: Option<u32>, message: impl Display) {
        let message = message.to_string();
        let mut recent = self.recent.lock();
        recent.retain(|_, at| at.elapsed() < REPEAT_INTERVAL);
        if recent.len() < RECENT_MAX && !recent.contains_key(&message) {
            recent.insert(message.clone(), Instant::now());
            drop(recent);
            tracing::warn!(parent: &self.span, pid, "{message}");
        }
    }

    /// Records that a program was denied the exclusive lock on the main file. The warning is
    /// postponed if the program may only be closing its connection.
    pub(crate) fn exclusive_lock_denied(&self, owner: u64, pid: u32, has_wal_open: bool) {
        if !has_wal_open {
            return self.warn(Some(pid), EXCLUSIVE);
        }
        let mut denials = self.denials.lock();
        denials.retain(|denial| !denial.is_explained());
        if denials.len() < RECENT_MAX {
            denials.push(Denial {
                owner,
                pid,
                at: Instant::now(),
                is_wal_closed: false,
                is_alive: false,
            });
        }
    }

    /// Records that a process has closed the WAL. The kernel does not say which process, so the
    /// latest denial without such a close gets it.
    pub(crate) fn note_wal_closed(&self) {
        if let Some(denial) = self
            .denials
            .lock()
            .iter_mut()
            .rfind(|denial| !denial.is_wal_closed)
        {
            denial.is_wal_closed = true;
        }
    }

    /// Records that `owner` has made a lock call. That shows that the process did not simply exit
    /// after it was denied the exclusive lock.
    pub(crate) fn note_alive(&self, owner: u64, pid: u32) {
        for denial in &mut *self.denials.lock() {
            denial.is_alive |= denial.owner == owner || denial.pid == pid;
        }
    }

    /// Warns of the denied exclusive locks that are at least `age` old, except those that SQLite
    /// requested to close a connection. Returns whether there were any.
    pub(crate) fn report_denials(&self, age: Duration) -> bool {
        let mut denials = self.denials.lock();
        let old = denials.extract_if(.., |denial| denial.at.elapsed() >= age);
        let pid = old
            .filter(|denial| !denial.is_explained())
            .last()
            .map(|denial| denial.pid);
        drop(denials);
        if pid.is_some() {
            self.warn(pid, EXCLUSIVE);
        }
        pid.is_some()
    }
}

/// A denied request for the exclusive lock. SQLite makes one to change the journal mode, but also
/// when it closes a process's last connection. Only in the second case does the process go on to
/// close the WAL and make another lock call.
struct Denial {
    owner: u64,
    pid: u32,
    at: Instant,
    is_wal_closed: bool,
    is_alive: bool,
}

impl Denial {
    const fn is_explained(&self) -> bool {
        self.is_wal_closed && self.is_alive
    }
}

pub(crate) const EXCLUSIVE: &str = "exclusive lock rejected: a mount supports only \
    journal_mode=WAL, locking_mode=NORMAL and the default VFS; if the program reports \"database \
    is locked\", change these settings";
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);
const RECENT_MAX: usize = 16;
/// How long the warning of a denied exclusive lock is postponed. SQLite takes much less time to
/// close a connection.
pub(crate) const CLOSE_TIME_MAX: Duration = Duration::from_secs(1);
