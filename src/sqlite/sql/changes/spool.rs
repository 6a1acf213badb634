//! The encoded changes of one transaction. Beyond a limit, they move to an unlinked file.

use std::io;
use std::path::Path;

use rusqlite::ffi;

use crate::failure::{Failure, NO_SPACE};
use wallaby_pages::{SpooledBytes, Tenant};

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
pub struct RowSpool(pub(super) SpooledBytes);

impl RowSpool {
    pub(super) fn new(dir: &Path, limits: CaptureLimits) -> Self {
        let bytes = SpooledBytes::new(dir.join("rows.spool"), limits.memory_bytes_max);
        Self(bytes.with_disk_reserve(limits.disk_reserve_bytes))
    }

    /// The size in bytes.
    #[must_use]
    pub const fn len(&self) -> u64 {
        self.0.len()
    }

    /// Whether the transaction has no changes.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns up to `bytes` bytes, starting at `offset`.
    ///
    /// # Errors
    ///
    /// The file cannot be read.
    pub fn read(&self, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
        let offset = offset.min(self.len());
        let rest = usize::try_from(self.len() - offset).unwrap_or(usize::MAX);
        let mut found = vec![0; rest.min(bytes)];
        self.0.read_at(&mut found, offset).map(|()| found)
    }

    /// Enforces the limits after a record was appended.
    pub(super) fn enforce(&mut self, bytes_max: u64) -> Result<(), Failure> {
        let bytes_max = bytes_max.min(Tenant::current().temporary_bytes_max());
        if self.len() > bytes_max {
            let message = format!(
                "the transaction is too large for change data capture: its row changes exceed \
                 {bytes_max} bytes; split it into smaller transactions"
            );
            return Err(Failure::new(ffi::SQLITE_TOOBIG, message));
        }
        self.0.spill_excess().map_err(|error| {
            let message = format!(
                "cannot store the captured row changes of this transaction: {error}; free disk \
                 space, or split it into smaller transactions"
            );
            Failure::new(NO_SPACE, message)
        })
    }
}
