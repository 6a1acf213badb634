//! A growing byte sequence whose end is in memory and whose start is in a temporary file.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use super::disk_calls::{DiskTarget, disk_call};
use super::spill::unlinked_file;

/// The buffer is kept between transactions, so it must be small. This size still makes each write
/// to the file large.
const MEMORY_BYTES_MAX: usize = 4 << 20;

/// Bytes that are appended, and occasionally overwritten or read back.
pub(super) struct SpooledBytes {
    dir: PathBuf,
    memory_bytes_max: usize,
    /// Holds the first `spooled` bytes.
    file: Option<File>,
    spooled: u64,
    /// The remaining bytes.
    tail: Vec<u8>,
}

impl SpooledBytes {
    pub(super) fn new(dir: PathBuf, memory_bytes_max: usize) -> Self {
        Self {
            dir,
            memory_bytes_max: memory_bytes_max.min(MEMORY_BYTES_MAX),
            file: None,
            spooled: 0,
            tail: Vec::new(),
        }
    }

    /// Removes all bytes and deletes the file.
    pub(super) fn clear(&mut self) {
        self.file = None;
        self.spooled = 0;
        self.tail.clear();
    }

    /// Returns all bytes, unless some are in the file.
    pub(super) fn in_memory(&self) -> Option<&[u8]> {
        (self.spooled == 0).then_some(&self.tail)
    }

    /// Overwrites or appends bytes. `offset` must not exceed the current length.
    pub(super) fn write(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let end = offset + bytes.len() as u64;
        if end > self.spooled + self.memory_bytes_max as u64 {
            self.spill()?;
        }
        let (head, rest) = bytes.split_at(self.bytes_in_file(offset, bytes.len()));
        if let Some(file) = &self.file {
            disk_call(DiskTarget::Temporary, || file.write_all_at(head, offset))?;
        }
        let at = self.tail_offset(offset);
        let (existing, added) = rest.split_at(rest.len().min(self.tail.len() - at));
        self.tail[at..at + existing.len()].copy_from_slice(existing);
        self.tail.extend_from_slice(added);
        Ok(())
    }

    /// Reads bytes. The range must not extend past the current length.
    pub(super) fn read(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let (head, rest) = bytes.split_at_mut(self.bytes_in_file(offset, bytes.len()));
        if let Some(file) = &self.file {
            disk_call(DiskTarget::Temporary, || file.read_exact_at(head, offset))?;
        }
        let at = self.tail_offset(offset);
        rest.copy_from_slice(&self.tail[at..at + rest.len()]);
        Ok(())
    }

    /// Moves the tail to the file. After an error, the content is unchanged.
    fn spill(&mut self) -> io::Result<()> {
        let file = match &self.file {
            Some(file) => file,
            None => {
                let file = unlinked_file(&self.dir.join("capture.spool"))?;
                self.file.insert(file)
            }
        };
        disk_call(DiskTarget::Temporary, || {
            file.write_all_at(&self.tail, self.spooled)
        })?;
        self.spooled += self.tail.len() as u64;
        self.tail.clear();
        Ok(())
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Tries every second write, and every read after it, around the boundary of file and memory.
    #[test]
    fn behaves_like_a_vector() {
        let dir = tempfile::tempdir().unwrap();
        let ranges = || (0..=12).flat_map(|offset| (0..=6).map(move |length| (offset, length)));
        for memory_bytes_max in [0, 1, 5, 8, 100] {
            let mut spooled = SpooledBytes::new(dir.path().to_owned(), memory_bytes_max);
            for (offset, length) in ranges() {
                spooled.clear();
                let mut expected: Vec<u8> = (1..=12).collect();
                for (bytes, offset) in expected.chunks(3).zip([0, 3, 6, 9]) {
                    spooled.write(bytes, offset).unwrap();
                }
                spooled.write(&vec![99; length], offset as u64).unwrap();
                expected.resize(expected.len().max(offset + length), 0);
                expected[offset..offset + length].fill(99);
                for (offset, length) in ranges().filter(|(at, n)| at + n <= expected.len()) {
                    let mut found = vec![0; length];
                    spooled.read(&mut found, offset as u64).unwrap();
                    assert_eq!(found, expected[offset..offset + length]);
                }
                let fits = expected.len() <= memory_bytes_max;
                assert_eq!(spooled.in_memory(), fits.then_some(&expected[..]));
            }
        }
    }
}
