//! A counting allocator that enforces per-thread memory bounds on decoders.
//!
//! Only Rust allocations are counted. SQLite's memory is bounded by its own limits, and zstd's by
//! the output size that the decoders pass to it.

#![expect(unsafe_code, reason = "`GlobalAlloc` is an unsafe trait")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

/// Wraps the system allocator and counts bytes.
struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

thread_local! {
    /// Bytes allocated minus bytes freed by this thread. Signed, because a thread can free another
    /// thread's memory.
    static LIVE: Cell<isize> = const { Cell::new(0) };
    /// The maximum of `LIVE` since the current `bounded` call began.
    static PEAK: Cell<isize> = const { Cell::new(0) };
}

/// Does nothing once the thread's locals have been destroyed.
fn count(bytes: isize) {
    let _ = LIVE.try_with(|live| {
        live.set(live.get().wrapping_add(bytes));
        let _ = PEAK.try_with(|peak| peak.set(peak.get().max(live.get())));
    });
}

fn signed(bytes: usize) -> isize {
    isize::try_from(bytes).unwrap_or(isize::MAX)
}

// SAFETY: every call is delegated unchanged, and counting neither allocates nor panics.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(signed(layout.size()));
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(signed(layout.size()));
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(-signed(layout.size()));
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // The old and the new allocation may coexist during the copy.
        count(signed(size));
        count(-signed(layout.size()));
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { System.realloc(pointer, layout, size) }
    }
}

/// A limit on a decoder's peak allocation, as a linear function of its input length.
#[derive(Clone, Copy, Debug)]
pub struct Bound {
    /// Bytes allowed per input byte.
    pub per_byte: usize,
    /// Bytes allowed regardless of the input length.
    pub constant: usize,
}

impl Bound {
    /// Enough for a decoder that copies its input once and uses a few buffers.
    pub const PLAIN: Self = Self {
        per_byte: 2,
        constant: 64 << 10,
    };

    /// Allows no allocation.
    pub const NOTHING: Self = Self {
        per_byte: 0,
        constant: 0,
    };

    /// Returns this bound with `bytes` added to the constant.
    #[must_use]
    pub const fn and(self, bytes: usize) -> Self {
        Self {
            constant: self.constant + bytes,
            ..self
        }
    }
}

/// Runs `work` and checks its peak allocation against `bound` for an input of `input_bytes`.
///
/// # Panics
/// If the peak allocation exceeds the bound.
pub fn bounded<T>(bound: Bound, input_bytes: usize, work: impl FnOnce() -> T) -> T {
    let before = LIVE.get();
    PEAK.set(before);
    let result = work();
    let taken = usize::try_from(PEAK.get().wrapping_sub(before)).unwrap_or(0);
    let allowed = bound.per_byte * input_bytes + bound.constant;
    assert!(
        taken <= allowed,
        "{taken} bytes were allocated for an input of {input_bytes}; {bound:?} allows {allowed}"
    );
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocation_within_bound_passes() {
        let length = bounded(Bound::PLAIN, 1000, || vec![0_u8; 50_000].len());
        assert_eq!(length, 50_000);
    }

    #[test]
    #[should_panic(expected = "bytes were allocated for an input of 1000")]
    fn peak_above_bound_panics() {
        bounded(Bound::PLAIN, 1000, || drop(vec![0_u8; 70_000]));
    }
}
