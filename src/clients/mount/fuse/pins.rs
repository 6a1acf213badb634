//! Keeps a plain copy of the main file valid and complete while programs commit.
//!
//! A handle that is opened for reading *pins* the latest commit: no later frame is backfilled until
//! the handle is closed, or turns out to be SQLite's. If older readers keep the main file from
//! reaching that commit, the handle is *direct*: it bypasses the kernel's cache, and gets pages
//! from the WAL. `sendfile` and `mmap` cannot bypass the cache, so they fail on a direct handle.
//! Most programs then start again with `read`.
//!
//! Many archivers take the size from a `stat` before they open the file. Such a *sighting* pins its
//! commit for a moment, and the handle gets that commit if the file has grown since.

use std::time::{Duration, Instant};

struct Pin {
    handle: u64,
    process: u32,
    may_be_sqlite: bool,
    view: View,
    route: Route,
}

/// How the reads of a handle arrive.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Route {
    Cached,
    Direct,
    /// The handle is direct, and its last read was denied because it went through the cache.
    Denied,
}

/// What a handle of the main file reads.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum View {
    /// The database after this many frames of the WAL.
    Frames(u32),
    /// Nothing, because the WAL has grown too long for the pin, or the copy has old pages.
    Revoked,
}

struct Sighting {
    process: u32,
    thread: u32,
    at: Instant,
    frames: u32,
    bytes: u64,
}

#[derive(Default)]
pub(crate) struct Pins {
    pins: Vec<Pin>,
    sightings: Vec<Sighting>,
    /// The number of published frames, and the size of the database with them.
    published: (u32, u64),
    backfilled: u32,
}

impl Pins {
    pub(crate) const fn publish(&mut self, frames: u32, bytes: u64) {
        self.published = (frames, bytes);
    }

    pub(crate) const fn set_backfilled(&mut self, frames: u32) {
        self.backfilled = frames;
    }

    /// Must be called before the WAL is overwritten. The main file then has all pinned frames.
    pub(crate) fn restart(&mut self) {
        (self.published.0, self.backfilled) = (0, 0);
        for pin in self.pins.iter_mut().filter(|pin| pin.view != View::Revoked) {
            pin.view = View::Frames(0);
        }
        self.sightings
            .iter_mut()
            .for_each(|sighting| sighting.frames = 0);
    }

    /// Records that a thread is about to learn the size, and keeps its last `kept` sightings.
    pub(crate) fn sight(&mut self, process: u32, thread: u32, kept: usize) {
        let is_own = |sighting: &Sighting| sighting.thread == thread;
        let mut later = self.sightings.iter().filter(|it| is_own(it)).count();
        self.sightings.retain(|sighting| {
            later -= usize::from(is_own(sighting));
            sighting.at.elapsed() < SIGHTING_TIME && !(is_own(sighting) && later + 1 >= kept)
        });
        let (frames, bytes) = self.published;
        let at = Instant::now();
        self.sightings.push(Sighting {
            process,
            thread,
            at,
            frames,
            bytes,
        });
    }

    /// Pins the state that `thread` has sighted. Without a sighting of its own, it gets that of
    /// another thread, unless that may be SQLite's because the process `uses_sqlite`.
    pub(crate) fn pin(
        &mut self,
        handle: u64,
        (process, thread): (u32, u32),
        may_be_sqlite: bool,
        uses_sqlite: bool,
    ) {
        let (frames, bytes) = self.published;
        let mut recent = self.sightings.iter().filter(|sighting| {
            sighting.process == process && sighting.at.elapsed() < SIGHTING_TIME
        });
        let own = recent.clone().find(|sighting| sighting.thread == thread);
        let sighted = own.or_else(|| recent.next_back().filter(|_| !uses_sqlite));
        let smaller = sighted.filter(|sighting| sighting.bytes < bytes);
        let view = View::Frames(smaller.map_or(frames, |sighting| sighting.frames));
        self.forget_sightings(thread);
        self.pins.push(Pin {
            handle,
            process,
            may_be_sqlite,
            view,
            route: Route::Cached,
        });
    }

    pub(crate) fn forget_sightings(&mut self, thread: u32) {
        self.sightings.retain(|sighting| sighting.thread != thread);
    }

    /// Makes a handle direct, unless the main file has its state. Returns whether it has done so.
    pub(crate) fn bypass_cache(&mut self, handle: u64) -> bool {
        let is_needed = !self.is_in_main_file(handle);
        if is_needed && let Some(pin) = self.pins.iter_mut().find(|pin| pin.handle == handle) {
            pin.route = Route::Direct;
        }
        is_needed
    }

    /// Whether a read may take its route. A program that continues in the middle of the file after
    /// a denial has got old pages from the cache, and loses its pin.
    pub(crate) fn admit_read(&mut self, handle: u64, offset: u64, is_direct: bool) -> bool {
        let pin = self.pins.iter_mut().find(|pin| pin.handle == handle);
        let Some(pin) = pin.filter(|pin| pin.route != Route::Cached) else {
            return true;
        };
        if is_direct && pin.route == Route::Denied && offset > 0 {
            pin.view = View::Revoked;
        }
        pin.route = if is_direct {
            Route::Direct
        } else {
            Route::Denied
        };
        is_direct
    }

    pub(crate) fn release(&mut self, handle: u64) {
        self.pins.retain(|pin| pin.handle != handle);
    }

    /// Releases the handles of a process that has taken SQLite's lock, which it does through only
    /// one of them. The ID 0 stands for all processes outside the mount's PID namespace.
    pub(crate) fn release_for_sqlite(&mut self, handle: u64, process: u32) {
        self.release(handle);
        self.pins
            .retain(|pin| !(pin.may_be_sqlite && pin.process == process && process != 0));
    }

    /// Returns `None` if the handle has no pin.
    pub(crate) fn view(&self, handle: u64) -> Option<View> {
        Some(self.pins.iter().find(|pin| pin.handle == handle)?.view)
    }

    /// Whether the main file alone has what the handle is to read.
    pub(crate) fn is_in_main_file(&self, handle: u64) -> bool {
        self.view(handle)
            .is_none_or(|view| view == View::Frames(self.backfilled))
    }

    /// Revokes the pins that hold back more than `frames_max`, and returns one of their processes.
    /// Short pins that overlap keep the WAL from restarting too, so once the readers allow twice as
    /// many frames to be backfilled, no pin may hold any back. A handle that may be a connection
    /// loses its pin without errors.
    pub(crate) fn revoke(
        &mut self,
        frames_max: u32,
        allowed: u32,
        uses_sqlite: impl Fn(u32) -> bool,
    ) -> Option<u32> {
        let mut oldest = self.published.0.checked_sub(frames_max)?;
        if allowed / 2 > frames_max {
            oldest = oldest.max(allowed);
        }
        let mut process = None;
        self.pins.retain_mut(|pin| {
            let is_too_old = matches!(pin.view, View::Frames(frames) if frames < oldest);
            if is_too_old {
                pin.view = View::Revoked;
                process = Some(pin.process);
            }
            !(is_too_old && pin.may_be_sqlite && uses_sqlite(pin.process))
        });
        process
    }

    /// Lowers the number of frames that the caller is about to backfill. Sightings stop counting in
    /// a long WAL, which a program that polls the file would otherwise keep from restarting.
    pub(crate) fn limit_backfill(&mut self, frames: u32) -> u32 {
        let pinned = self.pins.iter().filter_map(|pin| match pin.view {
            View::Frames(frames) => Some(frames),
            View::Revoked => None,
        });
        let sighted = self.sightings.iter().filter(|sighting| {
            sighting.at.elapsed() < SIGHTING_TIME && sighting.frames < SIGHTED_FRAMES_MAX
        });
        let limit = pinned
            .chain(sighted.map(|sighting| sighting.frames))
            .fold(frames, u32::min);
        self.sightings.retain(|sighting| sighting.frames >= limit);
        limit
    }
}

const SIGHTING_TIME: Duration = Duration::from_millis(250);
const SIGHTED_FRAMES_MAX: u32 = 16_384;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_pins_cannot_hold_the_wal_for_ever() {
        let mut pins = Pins::default();
        let complete = (1..100).find(|&frames| {
            pins.pin(frames.into(), (1, 1), false, true);
            pins.release(u64::from(frames) - 1);
            pins.publish(frames, 0);
            pins.revoke(10, frames, |_| true);
            pins.limit_backfill(frames) == frames
        });
        assert_eq!(complete, Some(22));
        assert!(pins.view(22) == Some(View::Revoked));
    }

    #[test]
    fn copy_with_pages_from_the_cache_is_revoked() {
        for (offset, view) in [(0, View::Frames(1)), (4096, View::Revoked)] {
            let mut pins = Pins::default();
            pins.publish(1, 8192);
            pins.pin(1, (1, 1), false, false);
            assert!(pins.bypass_cache(1));
            assert!(!pins.admit_read(1, offset, false));
            assert!(pins.admit_read(1, offset, true));
            assert!(pins.view(1) == Some(view));
        }
    }
}
