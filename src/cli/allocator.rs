//! The memory allocator, and the return of free memory to the operating system.

use std::time::Duration;
use std::{io, thread};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const RELEASE_INTERVAL: Duration = Duration::from_secs(1);

/// Makes SQLite use this allocator too. glibc's would keep the memory of a large sort in the arena
/// of each thread that ran one, and musl's is slow. Must be the first thing that `main` does.
pub(crate) fn share_with_sqlite() {
    let is_shared = pages::use_global_allocator();
    assert!(is_shared, "SQLite was used before its allocator was set");
}

/// Starts a thread that releases free memory. mimalloc releases memory that has been free for a few
/// seconds, but only during later allocations, so an idle node would keep its peak size.
pub(crate) fn release_periodically() -> io::Result<()> {
    let thread = thread::Builder::new().name("allocator".to_owned());
    let started = thread.spawn(|| {
        loop {
            thread::sleep(RELEASE_INTERVAL);
            mimalloc::collect(false);
        }
    });
    started.map(drop)
}
