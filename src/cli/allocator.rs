//! The memory allocator, and the return of free memory to the operating system.

use std::time::Duration;
use std::{io, thread};

use mimalloc::sys::mi_option_purge_delay;
use runtime::memory::MemoryLimit;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const RELEASE_INTERVAL: Duration = Duration::from_secs(1);
/// More than a node allocates and frees in one interval.
const HEADROOM_BYTES: u64 = 512 << 20;

/// Makes SQLite use this allocator too. glibc's would keep the memory of a large sort in the arena
/// of each thread that ran one, and musl's is slow. Must be the first thing that `main` does.
pub(crate) fn share_with_sqlite() {
    let is_shared = pages::use_global_allocator();
    assert!(is_shared, "SQLite was used before its allocator was set");
}

/// Starts a thread that releases free memory. mimalloc releases memory that has been free for a few
/// seconds, but only during later allocations, so an idle node would keep its peak size.
///
/// Under a load of large requests, that delay keeps about 100 MiB resident. Near `limit`, memory is
/// therefore released as soon as it is free.
pub(crate) fn release_periodically(limit: MemoryLimit) -> io::Result<()> {
    let usual_delay_ms = mimalloc::option_get(mi_option_purge_delay);
    let mut was_scarce = false;
    let thread = thread::Builder::new().name("allocator".to_owned());
    let started = thread.spawn(move || {
        loop {
            let resident_bytes = platform::resident_bytes().unwrap_or(0);
            let is_scarce = resident_bytes + HEADROOM_BYTES > limit.bytes();
            // Without a delay, mimalloc does not look for memory that was freed earlier.
            mimalloc::collect(is_scarce && !was_scarce);
            let delay_ms = if is_scarce { 0 } else { usual_delay_ms };
            mimalloc::option_set(mi_option_purge_delay, delay_ms);
            was_scarce = is_scarce;
            thread::sleep(RELEASE_INTERVAL);
        }
    });
    started.map(drop)
}
