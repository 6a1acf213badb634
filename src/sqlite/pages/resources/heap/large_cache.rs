//! The size of the page cache of a connection that may visit a whole index in random order, and the
//! permits for one while many databases share the heap.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

static PERMITS_TAKEN: AtomicUsize = AtomicUsize::new(0);

/// The size of such a cache in a heap with this limit.
pub(super) fn bytes(heap_bytes_max: u64) -> u64 {
    (heap_bytes_max / 16).clamp(BYTES_MIN, BYTES_MAX)
}

/// The right of one connection to have a large cache, until this is dropped.
#[derive(Debug)]
pub struct LargeCachePermit(());

impl LargeCachePermit {
    /// In a small heap, the cache would save little, and its statement might have to give way.
    pub(super) fn take(heap_bytes: u64, heap_bytes_max: u64) -> Option<Self> {
        if heap_bytes_max < HEAP_BYTES_MIN || heap_bytes > heap_bytes_max / 4 {
            return None;
        }
        let one_more = |taken| (taken < PERMITS_MAX).then_some(taken + 1);
        let taken = PERMITS_TAKEN.fetch_update(Relaxed, Relaxed, one_more);
        taken.ok().map(|_| Self(()))
    }
}

impl Drop for LargeCachePermit {
    fn drop(&mut self) {
        PERMITS_TAKEN.fetch_sub(1, Relaxed);
    }
}

/// SQLite's default.
const BYTES_MIN: u64 = 2000 << 10;
const BYTES_MAX: u64 = 64 << 20;
const HEAP_BYTES_MIN: u64 = 256 << 20;
/// Together they take a quarter of the heap.
const PERMITS_MAX: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permits_are_few_and_need_a_large_and_mostly_free_heap() {
        let take = || LargeCachePermit::take(0, 1 << 30);
        assert!(LargeCachePermit::take(0, 64 << 20).is_none());
        assert!(LargeCachePermit::take(1 << 29, 1 << 30).is_none());
        let mut permits = Vec::from_iter(std::iter::from_fn(take).take(100));
        assert_eq!(permits.len(), PERMITS_MAX);
        permits.pop();
        assert!(take().is_some());
    }
}
