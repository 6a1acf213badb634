//! The memory allocator, and the return of free memory to the operating system.
//!
//! mimalloc is fast because each thread has pages of its own. With a hundred busy threads, those
//! waste about 100 MiB. Near the memory limit, new blocks therefore come from the system's
//! allocator, whose heap all threads share.

#![expect(unsafe_code, reason = "`GlobalAlloc` is an unsafe trait")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{io, thread};

use mimalloc::MiMalloc;
use mimalloc::sys::{mi_any_heap_contains, mi_option_purge_delay};
use wallaby_runtime::memory::MemoryLimit;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator {
    is_scarce: AtomicBool::new(false),
    has_been_scarce: AtomicBool::new(false),
};

struct Allocator {
    is_scarce: AtomicBool,
    /// Until this is set, every block is mimalloc's.
    has_been_scarce: AtomicBool,
}

impl Allocator {
    /// Returns the previous value.
    fn set_scarce(&self, is_scarce: bool) -> bool {
        self.has_been_scarce.fetch_or(is_scarce, Ordering::Relaxed);
        self.is_scarce.swap(is_scarce, Ordering::Release)
    }

    fn is_scarce(&self) -> bool {
        self.is_scarce.load(Ordering::Acquire)
    }

    fn is_from_system(&self, block: *mut u8) -> bool {
        // SAFETY: the function accepts any address, and does not read from it.
        let is_foreign = || !unsafe { mi_any_heap_contains(block.cast()) };
        self.has_been_scarce.load(Ordering::Relaxed) && is_foreign()
    }
}

// Each method branches by itself, because a `dyn GlobalAlloc` costs an indirect call per block.
// SAFETY: each block is resized and freed by the allocator that made it.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller keeps the same contract.
        unsafe {
            if self.is_scarce() {
                System.alloc(layout)
            } else {
                MiMalloc.alloc(layout)
            }
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller keeps the same contract.
        unsafe {
            if self.is_scarce() {
                System.alloc_zeroed(layout)
            } else {
                MiMalloc.alloc_zeroed(layout)
            }
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        // SAFETY: the caller keeps the same contract.
        unsafe {
            if self.is_from_system(block) {
                System.realloc(block, layout, bytes)
            } else {
                MiMalloc.realloc(block, layout, bytes)
            }
        }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller keeps the same contract.
        unsafe {
            if self.is_from_system(block) {
                System.dealloc(block, layout);
            } else {
                MiMalloc.dealloc(block, layout);
            }
        }
    }
}

const RELEASE_INTERVAL: Duration = Duration::from_secs(1);
/// More than a node allocates and frees in one interval.
const HEADROOM_BYTES: u64 = 512 << 20;

/// Makes SQLite use this allocator too. Must be the first thing that `main` does.
pub(crate) fn share_with_sqlite() {
    let is_shared = wallaby_pages::use_global_allocator();
    assert!(is_shared, "SQLite was used before its allocator was set");
}

/// Starts a thread that releases free memory. mimalloc releases memory that has been free for a few
/// seconds, but only during later allocations, so an idle node would keep its peak size.
///
/// Under a load of large requests, that delay keeps about 100 MiB resident. Near `limit`, memory is
/// therefore released as soon as it is free.
pub(crate) fn release_periodically(limit: MemoryLimit) -> io::Result<()> {
    let usual_delay_ms = mimalloc::option_get(mi_option_purge_delay);
    wallaby_platform::system_heap::configure();
    let thread = thread::Builder::new().name("allocator".to_owned());
    let started = thread.spawn(move || {
        loop {
            let resident_bytes = wallaby_platform::resident_bytes().unwrap_or(0);
            let is_scarce = resident_bytes + HEADROOM_BYTES > limit.bytes();
            let was_scarce = ALLOCATOR.set_scarce(is_scarce);
            // Without a delay, mimalloc does not look for memory that was freed earlier.
            mimalloc::collect(is_scarce && !was_scarce);
            let delay_ms = if is_scarce { 0 } else { usual_delay_ms };
            mimalloc::option_set(mi_option_purge_delay, delay_ms);
            wallaby_platform::system_heap::trim();
            thread::sleep(RELEASE_INTERVAL);
        }
    });
    started.map(drop)
}
