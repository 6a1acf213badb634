//! Keeps a plain copy of the main file valid and complete while programs commit.
//!
//! A handle that is opened for reading *pins* the latest commit: no later frame is backfilled until
//! the handle is closed, or turns out to be SQLite's. If older readers keep the main file from
//! reaching that commit, the handle bypasses the kernel's cache, and gets pages from the WAL.
//!
//! Many archivers take the size from a `stat` before they open the file. Such a *sighting* pins its
//! commit for a moment, and the handle gets that commit if the file has grown since.

use std::time::{Duration, Instant};

struct Pin {
    handle: u64,
    process: u32,
    may_be_sqlite: bool,
    view: View,
}

/// What a handle of the main file reads.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum View {
    /// The database after this many frames of the WAL.
    Frames(u32),
    /// Nothing, because the WAL has grown too long for the pin.
    Revoked,
}

struct Sighting {
    process: u32,
    at: Instant,
    frames: u32,
    bytes: u64,
    /// SQLite calls `stat` all the time, and must not delay checkpoints by that.
    delays_backfill: bool,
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

    /// Records that a process is about to learn the size, and keeps its last `kept` sightings.
    pub(crate) fn sight(&mut self, process: u32, kept: usize, delays_backfill: bool) {
        let own = self
            .sightings
            .iter()
            .filter(|sighting| sighting.process == process);
        let mut later = own.count();
        self.sightings.retain(|sighting| {
            let is_own = sighting.process == process;
            later -= usize::from(is_own);
            sighting.at.elapsed() < SIGHTING_TIME && !(is_own && later + 1 >= kept)
        });
        let (frames, bytes) = self.published;
        let at = Instant::now();
        self.sightings.push(Sighting {
            process,
            at,
            frames,
            bytes,
            delays_backfill,
        });
    }

    pub(crate) fn pin(&mut self, handle: u64, process: u32, may_be_sqlite: bool) {
        let (frames, bytes) = self.published;
        let smaller = self.sightings.iter().find(|sighting| {
            sighting.process == process
                && sighting.bytes < bytes
                && sighting.at.elapsed() < SIGHTING_TIME
        });
        let view = View::Frames(smaller.map_or(frames, |sighting| sighting.frames));
        self.forget_sightings(process);
        self.pins.push(Pin {
            handle,
            process,
            may_be_sqlite,
            view,
        });
    }

    pub(crate) fn forget_sightings(&mut self, process: u32) {
        self.sightings
            .retain(|sighting| sighting.process != process);
    }

    pub(crate) fn release(&mut self, handle: u64) {
        self.pins.retain(|pin| pin.handle != handle);
    }

    /// Releases the handles of a process that has taken SQLite's lock, which it does through only
    /// one of them. The ID 0 stands for all processes outside the mount's PID namespace.
    pub(crate) fn release_for_sqlite(&mut self, handle: u64, process: u32) {
        self.release(handle);
        self.forget_sightings(process);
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
    /// A process that `uses_sqlite` loses its pin without errors, which would break a connection.
    pub(crate) fn revoke(
        &mut self,
        frames_max: u32,
        uses_sqlite: impl Fn(u32) -> bool,
    ) -> Option<u32> {
        let oldest = self.published.0.checked_sub(frames_max)?;
        let mut process = None;
        self.pins.retain_mut(|pin| {
            let is_too_old = matches!(pin.view, View::Frames(frames) if frames < oldest);
            if is_too_old {
                pin.view = View::Revoked;
                process = Some(pin.process);
            }
            !(is_too_old && uses_sqlite(pin.process))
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
            sighting.delays_backfill
                && sighting.at.elapsed() < SIGHTING_TIME
                && sighting.frames < SIGHTED_FRAMES_MAX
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
