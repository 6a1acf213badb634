//! Lets long statements on writer threads take turns.
//!
//! Each open database has a writer thread. If hundreds computed at once, the thread that sends the
//! heartbeats would get a hundredth of a CPU. A lower priority cannot be undone, so a long
//! statement instead books slices of time, of which only as many overlap as there are CPUs.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The length of a slice. A statement needs no booking for its first.
pub(crate) const SLICE: Duration = Duration::from_millis(10);

/// Books the next free slice, and returns its start.
pub(crate) fn book(now: Instant) -> Instant {
    static NEXT: Mutex<Option<Instant>> = Mutex::new(None);
    static SPACING: LazyLock<Duration> = LazyLock::new(|| {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        SLICE / u32::try_from(cpus).unwrap_or(u32::MAX)
    });
    let mut next = NEXT.lock();
    let start = next.map_or(now, |next| next.max(now));
    *next = Some(start + *SPACING);
    start
}
