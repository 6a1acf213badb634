//! Serves the sequential reads of a scan from fewer, larger reads of the file.
//!
//! The file may change after it was read, so the caller verifies each page as it takes it.

use std::cell::RefCell;

use crate::vfs::ffi;

/// One file of one database.
#[derive(Clone, Copy, Default, Eq, PartialEq)]
pub(super) struct FileId {
    pub(super) database: u64,
    pub(super) is_wal: bool,
}

#[derive(Default)]
struct ReadAhead {
    file: FileId,
    /// The offset after the last requested page.
    end: u64,
    /// The number of requests in a row that began at or shortly after `end`.
    streak: u32,
    /// The offset of `buffer` in the file.
    start: u64,
    buffer: Vec<u8>,
}

thread_local! {
    /// There are far fewer reader threads than connections.
    static READ_AHEAD: RefCell<ReadAhead> = RefCell::default();
}

/// Fills `image` with unverified bytes from `offset`. Returns `false` unless it is part of a scan.
pub(super) fn read(id: FileId, file: ffi::File, offset: u64, image: &mut [u8]) -> bool {
    READ_AHEAD.with_borrow_mut(|ahead| {
        ahead.note(id, offset, image.len());
        if ahead.copy(offset, image) {
            return true;
        }
        if ahead.streak < STREAK_MIN || image.len() > BUFFER_BYTES / 4 {
            return false;
        }
        ahead.start = offset;
        ahead.buffer.resize(BUFFER_BYTES, 0);
        // The file may end early. What is missing then fails its verification.
        let _ = file.read(&mut ahead.buffer, offset);
        ahead.copy(offset, image)
    })
}

impl ReadAhead {
    fn note(&mut self, file: FileId, offset: u64, bytes: usize) {
        // The pages of a table lie between those of its indexes.
        let near = self.end..=self.end + 2 * bytes as u64;
        let is_sequential = file == self.file && near.contains(&offset);
        self.streak = u32::from(is_sequential) * self.streak.saturating_add(1);
        if file != self.file {
            self.buffer.clear();
        }
        self.file = file;
        self.end = offset + bytes as u64;
    }

    fn copy(&self, offset: u64, image: &mut [u8]) -> bool {
        let within = offset.checked_sub(self.start);
        let within = within.and_then(|within| usize::try_from(within).ok());
        let found = within.and_then(|within| self.buffer.get(within..)?.get(..image.len()));
        found.map(|found| image.copy_from_slice(found)).is_some()
    }
}

const BUFFER_BYTES: usize = 64 << 10;
const STREAK_MIN: u32 = 3;
