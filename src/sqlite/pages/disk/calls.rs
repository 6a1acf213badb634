//! Records which threads are inside a call to the disk, so that another thread can notice a call
//! that does not return.
//!
//! Each thread has a counter that changes whenever a call begins or ends. Recording a call reads no
//! clock and takes no lock. Only time inside a call counts, so a long statement never looks like a
//! hung disk, and neither does a slow disk whose calls keep returning. Calls may be nested, and an
//! inner call counts as progress of the outer one. Only [`disk_sync`] also measures its duration.

use std::cell::RefCell;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Instant;

use parking_lot::Mutex;

use crate::disk::sync_latency::SyncLatency;

/// What a call to the disk works on.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum DiskTarget {
    /// The Raft log.
    Log = 1,
    /// The main file, the WAL or the WAL-index.
    Database,
    /// The files that a checkpoint saves.
    Checkpoint,
    /// A spool or another temporary file.
    Temporary,
    /// The data directory itself.
    Directory,
}

/// The calls of a process's threads, or those that they make for one database. Clones share the
/// same state.
#[derive(Clone, Debug, Default)]
pub struct DiskCalls {
    threads: Arc<Mutex<Threads>>,
    /// The number of the database, or 0 for calls that concern all of them.
    owner: u64,
}

/// A call that had not returned when [`DiskCalls::pending`] ran. Equal values are the same call.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct PendingCall {
    /// What the call works on.
    pub target: DiskTarget,
    /// The most that the call may have to write back, in bytes. 0 unless it syncs a large file.
    pub bytes: u64,
    thread: u64,
    owner: u64,
    progress: u64,
}

#[derive(Debug, Default)]
struct Threads {
    slots: Vec<(u64, Weak<Slot>)>,
    last_number: u64,
    sync_latency: SyncLatency,
}

/// The state of one thread, which only that thread changes.
#[derive(Debug, Default)]
struct Slot {
    /// The progress counter above [`TARGET_BITS`], and below it the target or 0 outside a call.
    state: AtomicU64,
    bytes: AtomicU64,
    /// The database that the thread works for; see [`DiskCalls`].
    owner: AtomicU64,
}

thread_local! {
    static ATTACHED: RefCell<Option<(DiskCalls, Arc<Slot>)>> = const { RefCell::new(None) };
}

impl DiskCalls {
    /// The set that the calling thread is attached to, or else a new one.
    #[must_use]
    pub fn of_this_thread() -> Self {
        let attached = ATTACHED.with_borrow(|attached| {
            attached.as_ref().map(|(calls, slot)| Self {
                threads: Arc::clone(&calls.threads),
                owner: slot.owner.load(Ordering::Relaxed),
            })
        });
        attached.unwrap_or_default()
    }

    /// A new set for one database. It includes the calls that no database has claimed.
    #[must_use]
    pub fn for_database(&self) -> Self {
        let mut threads = self.threads.lock();
        threads.last_number += 1;
        Self {
            threads: Arc::clone(&self.threads),
            owner: threads.last_number,
        }
    }

    /// Records the calling thread's later calls in this set.
    pub fn attach_thread(&self) {
        self.switch_thread();
    }

    /// Like [`Self::attach_thread`], and returns the thread's previous owner.
    fn switch_thread(&self) -> u64 {
        let switched = ATTACHED.try_with(|attached| {
            let mut attached = attached.borrow_mut();
            attached.take_if(|(calls, _)| !Arc::ptr_eq(&calls.threads, &self.threads));
            let (_, slot) = attached.get_or_insert_with(|| {
                let slot = Arc::<Slot>::default();
                let mut threads = self.threads.lock();
                threads.last_number += 1;
                let number = threads.last_number;
                threads.slots.retain(|(_, slot)| slot.strong_count() > 0);
                threads.slots.push((number, Arc::downgrade(&slot)));
                (self.clone(), slot)
            });
            slot.owner.swap(self.owner, Ordering::Relaxed)
        });
        // This fails only while the thread exits.
        switched.unwrap_or(0)
    }

    /// Records the calls of `work` in this set, on a thread that may serve other databases too.
    pub fn scope<T>(&self, work: impl FnOnce() -> T) -> T {
        let _outer = OuterOwner(self.switch_thread());
        work()
    }

    /// Like [`disk_call`], for a thread that may not be attached yet.
    pub fn call<T>(&self, target: DiskTarget, call: impl FnOnce() -> T) -> T {
        self.scope(|| disk_call(target, call))
    }

    /// The latency of the syncs of all databases.
    #[must_use]
    pub fn sync_latency(&self) -> SyncLatency {
        self.threads.lock().sync_latency
    }

    /// Whether this set includes a call of its host.
    #[must_use]
    pub fn includes(&self, call: &PendingCall) -> bool {
        [0, self.owner].contains(&call.owner)
    }

    /// The calls of the whole host that have not returned.
    #[must_use]
    pub fn pending(&self) -> Vec<PendingCall> {
        let threads = self.threads.lock();
        let pending = threads.slots.iter().filter_map(|(thread, slot)| {
            let slot = slot.upgrade()?;
            let state = slot.state.load(Ordering::Relaxed);
            let mut targets = DiskTarget::ALL.into_iter();
            Some(PendingCall {
                target: targets.find(|target| *target as u64 == state & TARGET_MASK)?,
                bytes: slot.bytes.load(Ordering::Relaxed),
                thread: *thread,
                owner: slot.owner.load(Ordering::Relaxed),
                progress: state >> TARGET_BITS,
            })
        });
        pending.collect()
    }
}

/// Runs `call`, which must wait for nothing but the disk, and must not compute for long. On a
/// thread that is attached to no [`DiskCalls`], nothing is recorded.
pub fn disk_call<T>(target: DiskTarget, call: impl FnOnce() -> T) -> T {
    let _outer = OuterTarget(with_slot(|slot| slot.enter(target as u64)).unwrap_or(0));
    call()
}

/// Records the end of a call when dropped, so that a call that panics does not look hung.
struct OuterTarget(u64);

impl Drop for OuterTarget {
    fn drop(&mut self) {
        with_slot(|slot| slot.enter(self.0));
    }
}

/// Returns the thread to its previous database when dropped.
struct OuterOwner(u64);

impl Drop for OuterOwner {
    fn drop(&mut self) {
        with_slot(|slot| slot.owner.store(self.0, Ordering::Relaxed));
    }
}

/// Like [`disk_call`], for a sync that may have to write back up to `bytes`. With 0, which
/// stands for a small amount, the sync also counts for the [`SyncLatency`].
pub fn disk_sync<T>(target: DiskTarget, bytes: u64, sync: impl FnOnce() -> T) -> T {
    with_slot(|slot| slot.bytes.store(bytes, Ordering::Relaxed));
    let started = Instant::now();
    let result = disk_call(target, sync);
    let took = started.elapsed();
    // Only a sync of the log is sure to reach the disk, so no other proves that the disk is fast.
    if bytes == 0 && (target == DiskTarget::Log || took >= SyncLatency::SLOW) {
        let threads = DiskCalls::of_this_thread().threads;
        threads.lock().sync_latency.record(started, took);
    }
    with_slot(|slot| slot.bytes.store(0, Ordering::Relaxed));
    result
}

fn with_slot<T>(work: impl FnOnce(&Slot) -> T) -> Option<T> {
    let done = ATTACHED.try_with(|attached| attached.borrow().as_ref().map(|(_, slot)| work(slot)));
    done.ok().flatten()
}

impl Slot {
    /// Records progress and the new target. Returns the previous target.
    fn enter(&self, target: u64) -> u64 {
        let state = self.state.load(Ordering::Relaxed);
        let progress = (state | TARGET_MASK).wrapping_add(1);
        self.state.store(progress | target, Ordering::Relaxed);
        state & TARGET_MASK
    }
}

impl DiskTarget {
    const ALL: [Self; 5] = [
        Self::Log,
        Self::Database,
        Self::Checkpoint,
        Self::Temporary,
        Self::Directory,
    ];
}

impl fmt::Display for DiskTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Log => "the Raft log",
            Self::Database => "the database file",
            Self::Checkpoint => "the files of a checkpoint",
            Self::Temporary => "a temporary file",
            Self::Directory => "the data directory",
        })
    }
}

const TARGET_BITS: u32 = 8;
const TARGET_MASK: u64 = (1 << TARGET_BITS) - 1;
