//! SQLite's heap limit, which can only be set for the whole process.
//!
//! A statement that exceeds the limit fails with "out of memory". A committed transaction must not
//! fail, so publishing, injection and checkpoints suspend the limit. A client therefore cannot
//! crash a node by filling the heap.

use parking_lot::{Mutex, MutexGuard};

use super::ffi;

/// The configured limit and the number of active exemptions.
struct Heap {
    bytes_max: i64,
    exempt: usize,
}

static HEAP: Mutex<Heap> = Mutex::new(Heap {
    bytes_max: 0,
    exempt: 0,
});

/// Limits SQLite's memory use in this process. Zero means no limit.
pub fn limit_heap(bytes_max: u64) {
    let mut heap = lock();
    heap.bytes_max = i64::try_from(bytes_max).unwrap_or(i64::MAX);
    if heap.exempt == 0 {
        ffi::set_heap_limit(heap.bytes_max);
    }
}

/// A guard that suspends the heap limit for the whole process. Use it only on the writer thread or
/// for work that takes microseconds.
#[derive(Debug)]
pub struct HeapLimitExemption(());

impl HeapLimitExemption {
    /// Suspends the limit until the guard is dropped.
    #[must_use]
    #[expect(
        clippy::new_without_default,
        reason = "suspending the limit should be explicit"
    )]
    pub fn new() -> Self {
        let mut heap = lock();
        heap.exempt += 1;
        if heap.exempt == 1 && heap.bytes_max > 0 {
            ffi::set_heap_limit(0);
        }
        Self(())
    }
}

impl Drop for HeapLimitExemption {
    fn drop(&mut self) {
        let mut heap = lock();
        heap.exempt -= 1;
        if heap.exempt == 0 && heap.bytes_max > 0 {
            ffi::set_heap_limit(heap.bytes_max);
        }
    }
}

fn lock() -> MutexGuard<'static, Heap> {
    HEAP.lock()
}
