//! The encoded changes of one transaction. Beyond a limit, they move to an unlinked file.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use rusqlite::ffi;

use crate::failure::{Failure, NO_SPACE};
use pages::{DiskTarget, disk_call};

/// The limits on the captured changes of one transaction.
#[derive(Clone, Copy, Debug)]
pub struct CaptureLimits {
    /// Changes beyond this size are moved to a file.
    pub memory_bytes_max: usize,
    /// A transaction whose changes exceed this size fails.
    pub bytes_max: u64,
    /// A transaction fails if the text and BLOBs of one row, before and after, exceed this size.
    pub change_bytes_max: usize,
    /// A transaction fails if its file would leave less disk space than this.
    pub disk_reserve_bytes: u64,
}

impl Default for CaptureLimits {
    fn default() -> Self {
        Self {
            memory_bytes_max: 4 << 20,
            bytes_max: u64::MAX,
            change_bytes_max: usize::MAX,
            disk_reserve_bytes: 0,
        }
    }
}

/// The encoded changes of one transaction; see [`ChangeDecoder`](crate::ChangeDecoder).
#[derive(Debug, Default)]
pub struct RowSpool {
    file: Option<File>,
    file_bytes: u64,
    /// The bytes after those in the file.
    pub(super) tail: Vec<u8>,
}

impl RowSpool {
    /// The size in bytes.
    #[must_use]
    pub const fn len(&self) -> u64 {
        self.file_bytes + self.tail.len() as u64
    }

    /// Whether the transaction has no changes.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns up to `bytes` bytes, starting at `offset`.
    ///
    /// # Errors
    ///
    /// The file cannot be read.
    pub fn read(&self, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
        let capped = |length: u64| usize::try_from(length).unwrap_or(usize::MAX);
        let mut found = vec![0; capped(self.file_bytes.saturating_sub(offset)).min(bytes)];
        if let Some(file) = &self.file {
            disk_call(DiskTarget::Temporary, || {
                file.read_exact_at(&mut found, offset)
            })?;
        }
        let tail = self
            .tail
            .get(capped(offset.saturating_sub(self.file_bytes))..);
        let tail = tail.unwrap_or_default();
        found.extend_from_slice(&tail[..tail.len().min(bytes - found.len())]);
        Ok(found)
    }

    /// Discards everything after the first `length` bytes.
    pub(super) fn truncate(&mut self, length: u64) {
        let in_tail = length.saturating_sub(self.file_bytes);
        self.tail
            .truncate(usize::try_from(in_tail).unwrap_or(usize::MAX));
        self.file_bytes = self.file_bytes.min(length);
    }

    /// Enforces the limits after a record was appended.
    pub(super) fn enforce(&mut self, dir: &Path, limits: CaptureLimits) -> Result<(), Failure> {
        if self.len() > limits.bytes_max {
            let message = format!(
                "the transaction is too large for change data capture: its row changes exceed {} \
                 bytes; split it into smaller transactions",
                limits.bytes_max
            );
            return Err(Failure::new(ffi::SQLITE_TOOBIG, message));
        }
        if self.tail.len() <= limits.memory_bytes_max {
            return Ok(());
        }
        let spill = || self.spill(dir, limits.disk_reserve_bytes);
        disk_call(DiskTarget::Temporary, spill).map_err(|error| {
            let message = format!(
                "cannot store the captured row changes of this transaction: {error}; free disk \
                 space, or split it into smaller transactions"
            );
            Failure::new(NO_SPACE, message)
        })
    }

    fn spill(&mut self, dir: &Path, reserve_bytes: u64) -> io::Result<()> {
        let disk = rustix::fs::statvfs(dir)?;
        let free_bytes = disk.f_bavail.saturating_mul(disk.f_frsize);
        if free_bytes < reserve_bytes.saturating_add(self.tail.len() as u64) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let file = match &self.file {
            Some(file) => file,
            None => self.file.insert(tempfile::tempfile_in(dir)?),
        };
        file.write_all_at(&self.tail, self.file_bytes)?;
        self.file_bytes = self.len();
        self.tail.clear();
        Ok(())
    }
}
