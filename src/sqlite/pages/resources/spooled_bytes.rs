//! A growing byte sequence whose end is in memory and whose start is in a temporary file.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use crate::resources::heap::HeapCharge;
use crate::resources::spill::{on_disk, unlinked_file};

/// The data of one large transaction: bytes that are appended, and occasionally overwritten or read
/// back. The owner sets the limits, whereas a [`SpillFile`](crate::SpillFile) shares a budget with
/// the queries. Reads and writes may block on the disk. The default is empty and cannot spill.
#[derive(Debug, Default)]
pub struct SpooledBytes {
    path: PathBuf,
    memory_bytes_max: usize,
    disk_reserve_bytes: u64,
    /// Holds the first `spooled` bytes.
    file: Option<File>,
    spooled: u64,
    /// The remaining bytes.
    tail: Vec<u8>,
    /// See [`Self::borrow_heap`].
    borrowed: Option<HeapCharge>,
}

impl SpooledBytes {
    /// Creates an empty sequence. Its file is created at `path` when needed, and unlinked at once.
    #[must_use]
    pub fn new(path: PathBuf, memory_bytes_max: usize) -> Self {
        Self {
            path,
            memory_bytes_max,
            ..Self::default()
        }
    }

    /// Makes a write fail with `StorageFull` if it would leave less free disk space than this.
    #[must_use]
    pub const fn with_disk_reserve(mut self, bytes: u64) -> Self {
        self.disk_reserve_bytes = bytes;
        self
    }

    /// Keeps the first `bytes` in memory, if SQLite's heap can spare them.
    pub fn borrow_heap(&mut self, bytes: u64) {
        self.borrowed = HeapCharge::if_spare(bytes);
        if let (Some(_), Ok(bytes)) = (&self.borrowed, usize::try_from(bytes)) {
            self.memory_bytes_max = bytes;
            self.tail.reserve_exact(bytes);
        }
    }

    /// An empty sequence with the same path and memory.
    pub(crate) fn with_same_limits(&self) -> Self {
        Self::new(self.path.clone(), self.memory_bytes_max)
    }

    /// See [`Self::with_disk_reserve`].
    pub(crate) const fn set_disk_reserve(&mut self, bytes: u64) {
        self.disk_reserve_bytes = bytes;
    }

    /// The size in bytes.
    #[must_use]
    pub const fn len(&self) -> u64 {
        self.spooled + self.tail.len() as u64
    }

    /// Whether there are no bytes.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Removes all bytes and deletes the file.
    pub(crate) fn clear(&mut self) {
        self.file = None;
        self.truncate(0);
    }

    /// Discards everything after the first `length` bytes.
    pub fn truncate(&mut self, length: u64) {
        self.tail.truncate(self.tail_offset(length.min(self.len())));
        self.spooled = self.spooled.min(length);
    }

    /// The end of the sequence, for appending in place. Call [`Self::spill_excess`] afterwards.
    pub const fn tail_mut(&mut self) -> &mut Vec<u8> {
        &mut self.tail
    }

    /// Moves the bytes in memory to the file if they exceed the limit.
    ///
    /// # Errors
    ///
    /// The file cannot be written. The content is unchanged.
    pub fn spill_excess(&mut self) -> io::Result<()> {
        if self.fits_in_memory(self.len()) {
            Ok(())
        } else {
            self.spill()
        }
    }

    /// Overwrites or appends bytes. `offset` must not exceed the current length.
    ///
    /// # Errors
    ///
    /// The file cannot be written.
    pub fn write_at(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let end = offset + bytes.len() as u64;
        if !self.fits_in_memory(end) {
            self.spill()?;
        }
        if !self.fits_in_memory(end) {
            self.write_file(bytes, offset)?;
            self.spooled = end;
            return Ok(());
        }
        let (head, rest) = bytes.split_at(self.bytes_in_file(offset, bytes.len()));
        self.write_file(head, offset)?;
        let at = self.tail_offset(offset);
        let (existing, added) = rest.split_at(rest.len().min(self.tail.len() - at));
        self.tail[at..at + existing.len()].copy_from_slice(existing);
        self.tail.extend_from_slice(added);
        Ok(())
    }

    /// Reads bytes. The range must not extend past the current length.
    ///
    /// # Errors
    ///
    /// The file cannot be read.
    pub fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let (head, rest) = bytes.split_at_mut(self.bytes_in_file(offset, bytes.len()));
        if let Some(file) = &self.file {
            on_disk(|| file.read_exact_at(head, offset))?;
        }
        let at = self.tail_offset(offset);
        rest.copy_from_slice(&self.tail[at..at + rest.len()]);
        Ok(())
    }

    const fn fits_in_memory(&self, end: u64) -> bool {
        end.saturating_sub(self.spooled) <= self.memory_bytes_max as u64
    }

    /// Moves the tail to the file. After an error, the content is unchanged.
    fn spill(&mut self) -> io::Result<()> {
        if self.file.is_none() {
            self.file = Some(unlinked_file(&self.path)?);
        }
        self.write_file(&self.tail, self.spooled)?;
        self.spooled = self.len();
        self.tail.clear();
        Ok(())
    }

    fn write_file(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let Some(file) = self.file.as_ref().filter(|_| !bytes.is_empty()) else {
            return Ok(());
        };
        if self.disk_reserve_bytes > 0 && offset + bytes.len() as u64 > self.spooled {
            let dir = self.path.with_file_name(".");
            let disk = on_disk(|| rustix::fs::statvfs(&dir))?;
            let free_bytes = disk.f_bavail.saturating_mul(disk.f_frsize);
            if free_bytes < self.disk_reserve_bytes.saturating_add(bytes.len() as u64) {
                return Err(io::ErrorKind::StorageFull.into());
            }
        }
        on_disk(|| file.write_all_at(bytes, offset))
    }

    /// How many of the `length` bytes at `offset` are in the file.
    fn bytes_in_file(&self, offset: u64, length: usize) -> usize {
        let in_file = self.spooled.saturating_sub(offset);
        usize::try_from(in_file).map_or(length, |in_file| in_file.min(length))
    }

    /// Where the part of a range that is not in the file begins in the tail.
    fn tail_offset(&self, offset: u64) -> usize {
        usize::try_from(offset.saturating_sub(self.spooled)).expect("the tail is in memory")
    }
}

/// Appends.
impl Write for SpooledBytes {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_at(bytes, self.len()).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tries every second write, and every read after it, around the boundary of file and memory.
    #[test]
    fn behaves_like_a_vector() {
        let dir = tempfile::tempdir().unwrap();
        let ranges = || (0..=12).flat_map(|offset| (0..=6).map(move |length| (offset, length)));
        for memory_bytes_max in [0, 1, 5, 8, 100] {
            let mut spooled = SpooledBytes::new(dir.path().join("spool"), memory_bytes_max);
            for (offset, length) in ranges() {
                spooled.clear();
                let mut expected: Vec<u8> = (1..=12).collect();
                for (bytes, offset) in expected.chunks(3).zip([0, 3, 6, 9]) {
                    spooled.write_at(bytes, offset).unwrap();
                }
                spooled.write_at(&vec![99; length], offset as u64).unwrap();
                expected.resize(expected.len().max(offset + length), 0);
                expected[offset..offset + length].fill(99);
                for (offset, length) in ranges().filter(|(at, n)| at + n <= expected.len()) {
                    let mut found = vec![0; length];
                    spooled.read_at(&mut found, offset as u64).unwrap();
                    assert_eq!(found, expected[offset..offset + length]);
                }
                let fits = expected.len() <= memory_bytes_max;
                assert_eq!(spooled.spooled == 0, fits);
            }
        }
    }
}
