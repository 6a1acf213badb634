//! The byte locks on the `-shm` file, which tell the mount what programs may be reading.
//!
//! A reader takes its lock and then checks that the header has not changed. Its snapshot therefore
//! has at least the frames that were published when the lock was granted.

use std::ops::RangeInclusive;

use wallaby_wal::index::{LOCK_CHECKPOINT, LOCK_READ_0, LOCK_RECOVER, LOCK_WRITE, LOCKS_OFFSET};

/// The byte of SQLite's write lock. The engine grants that lock, so it is not in the [`LockTable`].
pub(crate) const WRITE: u64 = byte(LOCK_WRITE);
pub(crate) const CHECKPOINT: u64 = byte(LOCK_CHECKPOINT);
pub(crate) const RECOVER: u64 = byte(LOCK_RECOVER);
/// The lock of the readers that ignore the WAL.
const MAIN_READER: u64 = byte(LOCK_READ_0);
/// The locks of the readers of the WAL. Restarting the WAL takes all of them.
pub(crate) const WAL_READERS: RangeInclusive<u64> = MAIN_READER + 1..=MAIN_READER + 4;
pub(crate) const READERS: RangeInclusive<u64> = MAIN_READER..=*WAL_READERS.end();
/// The byte on which each process that has the WAL open holds a shared lock.
pub(crate) const CONNECTED: u64 = *READERS.end() + 1;

const fn byte(lock: u8) -> u64 {
    LOCKS_OFFSET as u64 + lock as u64
}

/// The kernel's names for the process that has a lock, and for its open file.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct LockHolder {
    pub(crate) owner: u64,
    pub(crate) handle: u64,
}

impl LockHolder {
    /// The holder of the mount's own locks. No program equals it, because file handles start at 1.
    pub(crate) const MOUNT: Self = Self {
        owner: 0,
        handle: 0,
    };
}

struct Lock {
    holder: LockHolder,
    byte: u64,
    is_exclusive: bool,
    /// The number of frames that were published when the lock was granted.
    frames: u32,
}

#[derive(Default)]
pub(crate) struct LockTable {
    locks: Vec<Lock>,
    /// The number of frames that a new reader is certain to see. It never exceeds the number in the
    /// WAL-index header in shared memory.
    pub(crate) published_frames: u32,
    /// Whether the engine wants to backfill as soon as the last reader has left.
    pub(crate) awaits_readers: bool,
}

impl LockTable {
    /// Grants a lock unless it conflicts with that of another process. Returns whether it was
    /// granted.
    pub(crate) fn lock(
        &mut self,
        holder: LockHolder,
        bytes: RangeInclusive<u64>,
        is_exclusive: bool,
    ) -> bool {
        let is_own = |lock: &Lock| lock.holder.owner == holder.owner;
        let mut present = self.locks.iter().filter(|lock| bytes.contains(&lock.byte));
        if present.any(|lock| !is_own(lock) && (is_exclusive || lock.is_exclusive)) {
            return false;
        }
        for byte in bytes {
            match self
                .locks
                .iter_mut()
                .find(|lock| is_own(lock) && lock.byte == byte)
            {
                Some(own) => own.is_exclusive = is_exclusive,
                None => self.locks.push(Lock {
                    holder,
                    byte,
                    is_exclusive,
                    frames: self.published_frames,
                }),
            }
        }
        true
    }

    /// Releases the locks whose holder and byte match.
    pub(crate) fn unlock(&mut self, matches: impl Fn(LockHolder, u64) -> bool) {
        self.locks.retain(|lock| !matches(lock.holder, lock.byte));
    }

    /// Whether `owner` has a lock on any of these bytes.
    pub(crate) fn holds(&self, owner: u64, bytes: &RangeInclusive<u64>) -> bool {
        let mut locks = self.locks.iter();
        locks.any(|lock| lock.holder.owner == owner && bytes.contains(&lock.byte))
    }

    /// The number of processes that have the WAL open.
    pub(crate) fn connected(&self) -> usize {
        self.locks
            .iter()
            .filter(|lock| lock.byte == CONNECTED)
            .count()
    }

    pub(crate) fn has_readers(&self) -> bool {
        self.locks.iter().any(|lock| READERS.contains(&lock.byte))
    }

    /// The number of frames that can be copied to the main file without changing any snapshot.
    pub(crate) fn backfill_limit(&self) -> u32 {
        let readers = self
            .locks
            .iter()
            .filter(|lock| READERS.contains(&lock.byte));
        let limits = readers.map(|lock| {
            if lock.byte == MAIN_READER {
                0
            } else {
                lock.frames
            }
        });
        limits.fold(self.published_frames, u32::min)
    }
}
