//! The budgets that the databases of a host share.
//!
//! Together, the named databases get about as much as the default one, which has its own budgets.
//! Only the disk is common to all.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::memory::MemoryLimit;

/// What the named databases of a host share.
pub struct Budgets {
    pub backups: Arc<Semaphore>,
    pub mounts: Arc<Semaphore>,
    pub reading_feeds: Arc<Semaphore>,
    pub result_pieces: Arc<Semaphore>,
    pub sent_snapshots: Arc<Semaphore>,
    /// The bytes of cached replies, for the keys of clients and for generated keys.
    pub replies: [Pool; 2],
    /// The bytes of SQLite's heap that idle transactions hold.
    pub idle_readers: Pool,
    /// The log entries of the databases that capture changes.
    pub retained_entries: Pool,
    /// The disk space for entries that followers have accepted.
    pub accepted_space: Pool,
    /// The disk space that writer threads are about to use.
    pub writer_space: Pool,
}

impl Budgets {
    /// The budgets of a process with this much memory.
    #[must_use]
    pub fn new(memory: MemoryLimit) -> Self {
        let permits = |count| Arc::new(Semaphore::new(count));
        Self {
            backups: permits(BACKUPS_MAX),
            // Their log entries are a quarter of the size.
            mounts: permits(4 * memory.mounts()),
            reading_feeds: permits(memory.reading_feeds()),
            result_pieces: permits(memory.result_pieces()),
            sent_snapshots: permits(SENT_SNAPSHOTS_MAX),
            replies: Default::default(),
            idle_readers: Pool::default(),
            retained_entries: Pool::default(),
            accepted_space: Pool::default(),
            writer_space: Pool::default(),
        }
    }
}

/// The sum of what several databases use of one resource.
#[derive(Default)]
pub struct Pool(Arc<AtomicU64>);

impl Pool {
    pub fn share(&self) -> Share {
        Share {
            total: Arc::clone(&self.0),
            own: Mutex::new(0),
        }
    }
}

/// What one database uses of a [`Pool`], until this is dropped.
#[derive(Debug)]
pub struct Share {
    total: Arc<AtomicU64>,
    own: Mutex<u64>,
}

impl Share {
    pub fn set(&self, used: u64) {
        let mut own = self.own.lock();
        let change = used.wrapping_sub(std::mem::replace(&mut own, used));
        self.total.fetch_add(change, Ordering::Relaxed);
    }

    /// What the other databases use.
    pub fn others(&self) -> u64 {
        let own = self.own.lock();
        self.total.load(Ordering::Relaxed).saturating_sub(*own)
    }

    /// Half of what the others leave of `budget`, or `guaranteed` if that is more. Databases that
    /// want more converge on equal parts, and one such part stays free for a newcomer.
    pub fn limit(&self, budget: u64, guaranteed: u64) -> u64 {
        (budget.saturating_sub(self.others()) / 2).max(guaranteed)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Each keeps a copy of a database on disk.
const BACKUPS_MAX: usize = 8;
/// A node that returns may need hundreds. Each has up to 8 MiB in flight.
const SENT_SNAPSHOTS_MAX: usize = 4;

#[cfg(test)]
mod tests {
    use super::Pool;

    #[test]
    fn greedy_databases_leave_room_for_another() {
        let pool = Pool::default();
        let greedy = [pool.share(), pool.share()];
        let newcomer = pool.share();
        for share in greedy.iter().cycle().take(20) {
            share.set(share.limit(900, 1));
        }
        assert_eq!(newcomer.limit(900, 1), 150);
        drop(greedy);
        assert_eq!(newcomer.others(), 0);
    }
}
