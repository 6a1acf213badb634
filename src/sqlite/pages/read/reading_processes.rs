//! Detection of other processes that are reading the database and so block WAL checkpoints.
//!
//! A reader holds a lock on its read mark in the WAL-index. Querying a lock with `fcntl` needs a
//! descriptor for that file, and closing the descriptor would release all of this process's locks
//! on it. This module lists the system's locks instead, which only Linux supports.

use std::collections::BTreeSet;
use std::path::Path;

use wallaby_wal::index::{LOCK_READ_0, READ_MARKS};

use crate::startup::start_lock::StartLock;

/// Returns the ids of the other processes that are currently reading the database in `dir`.
#[must_use]
pub fn reading_processes(dir: &Path) -> BTreeSet<u32> {
    let index = dir.join(format!("{}-shm", StartLock::FILE_NAME));
    let marks = MARKS_OFFSET..MARKS_OFFSET + READ_MARKS as u64;
    let mut readers = wallaby_platform::record_lock_holders(&index, marks);
    readers.remove(&std::process::id());
    readers
}

/// The file offset of the first read mark lock, based on `UNIX_SHM_BASE` in SQLite's `os_unix.c`.
const MARKS_OFFSET: u64 = 120 + LOCK_READ_0 as u64;
