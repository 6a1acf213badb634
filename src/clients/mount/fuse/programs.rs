//! The processes that have the database open with SQLite, and the rule against private WALs.
//!
//! A program that sees the main file without the `-wal` beside it creates a WAL of its own, and the
//! mount never hears of its commits. It must therefore fail before its first read. SQLite takes a
//! shared lock on the main file, calls `stat` on the WAL, and then on the main file. So from that
//! lock until the first of those calls, a process gets no attributes of the main file.
//!
//! The reply is postponed, and fails only after a timeout. That spares the other threads of the
//! process without knowing which thread runs SQLite, which in Go can change between two calls.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use fuser::{Errno, ReplyAttr};

use crate::files::locks::LockHolder;

/// The bytes of SQLite's shared lock on the main file.
pub(crate) const SHARED: RangeInclusive<u64> = 0x4000_0002..=0x4000_01ff;
/// The byte that SQLite locks on its way to a shared or an exclusive lock.
pub(crate) const PENDING: RangeInclusive<u64> = 0x4000_0000..=0x4000_0000;
pub(crate) const PRIVATE_WAL: &str = "a program sees the database without its -wal file, so its \
    commits would stay local; bind-mount the whole directory, and not one file. SQLite before \
    3.22 looks the same, and needs an upgrade";

struct SharedLock {
    holder: LockHolder,
    /// The ID is 0 for every process outside the mount's PID namespace.
    process: u32,
    since: Instant,
    progress: Progress,
}

impl SharedLock {
    fn holds_up(&self, process: u32) -> bool {
        self.process == process && self.progress == Progress::Locked
    }
}

#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Progress {
    Locked,
    FoundWal,
    /// The process has also locked the `-shm` file.
    Connected,
}

#[derive(Default)]
pub(crate) struct Programs {
    locks: Vec<SharedLock>,
    /// The replies that wait until their process has found the WAL.
    postponed: Vec<(u32, ReplyAttr)>,
    /// Whether the last count found too few users of the WAL, as it does while a connection closes.
    was_short: bool,
}

impl Programs {
    pub(crate) fn lock(&mut self, holder: LockHolder, process: u32) {
        // After a failed attempt at the exclusive lock, any connection repeats the shared one.
        let is_same = |lock: &SharedLock| {
            lock.holder == holder || (lock.holder.owner, lock.process) == (holder.owner, process)
        };
        if !self.locks.iter().any(is_same) {
            let since = Instant::now();
            self.locks.push(SharedLock {
                holder,
                process,
                since,
                progress: Progress::Locked,
            });
        }
    }

    pub(crate) fn unlock(&mut self, matches: impl Fn(LockHolder) -> bool) {
        self.locks.retain(|lock| !matches(lock.holder));
    }

    /// Whether a process holds SQLite's shared lock.
    pub(crate) fn contains(&self, process: u32) -> bool {
        self.locks.iter().any(|lock| lock.process == process)
    }

    pub(crate) fn is_connected(&self, process: u32) -> bool {
        let mut locks = self.locks.iter();
        locks.any(|lock| lock.process == process && lock.progress == Progress::Connected)
    }

    pub(crate) fn advance(&mut self, process: u32, progress: Progress) {
        for lock in self.locks.iter_mut().filter(|lock| lock.process == process) {
            lock.progress = lock.progress.max(progress);
        }
    }

    /// Adds a request for the attributes of the main file, which [`Self::take_admitted`] returns.
    pub(crate) fn enqueue(&mut self, process: u32, reply: ReplyAttr) {
        self.postponed.push((process, reply));
    }

    /// The requests that need not wait any longer.
    pub(crate) fn take_admitted(&mut self) -> Vec<ReplyAttr> {
        let admitted = self.postponed.extract_if(.., |(process, _)| {
            !self.locks.iter().any(|lock| lock.holds_up(*process))
        });
        admitted.map(|(_, reply)| reply).collect()
    }

    /// Fails the requests that have waited in vain, and returns a process with a private WAL.
    /// `connected` is the number of processes that use the mounted WAL.
    pub(crate) fn enforce(&mut self, connected: usize) -> Option<u32> {
        let old = || {
            self.locks
                .iter()
                .filter(|lock| lock.since.elapsed() >= TIMEOUT)
        };
        let is_overdue = |(process, _): &mut (u32, _)| old().any(|lock| lock.holds_up(*process));
        let mut offender = None;
        for (process, reply) in self.postponed.extract_if(.., is_overdue) {
            reply.error(Errno::EIO);
            offender = Some(process);
        }
        // Among processes without an ID, the call of one can acquit another.
        let is_short = old().any(|lock| lock.process == 0) && old().count() > connected;
        let has_escaped = std::mem::replace(&mut self.was_short, is_short) && is_short;
        offender.or(has_escaped.then_some(0))
    }
}

/// Far longer than SQLite takes between its two calls.
const TIMEOUT: Duration = Duration::from_secs(1);
