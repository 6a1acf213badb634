//! Detection of other processes that are reading the database and so block WAL checkpoints.
//!
//! A reader holds a lock on its read mark in the WAL-index. Querying a lock with `fcntl` needs a
//! descriptor for that file, and closing the descriptor would release all of this process's locks
//! on it. This module reads `/proc/locks` instead, which omits processes in other PID namespaces.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use wal::index::{LOCK_READ_0, READ_MARKS};

use super::start_lock::StartLock;

/// Returns the ids of the other processes that are currently reading the database in `dir`.
#[must_use]
pub fn reading_processes(dir: &Path) -> BTreeSet<u32> {
    let index = dir.join(format!("{}-shm", StartLock::FILE_NAME));
    let (Ok(index), Ok(locks)) = (fs::metadata(index), fs::read_to_string("/proc/locks")) else {
        return BTreeSet::new();
    };
    let mut readers = holders(&locks, index.ino());
    readers.remove(&std::process::id());
    readers
}

/// Returns the processes that hold a read mark lock on the WAL-index with this inode number.
fn holders(locks: &str, inode: u64) -> BTreeSet<u32> {
    let holder = |line: &str| {
        // 5: POSIX  ADVISORY  READ 4711 08:01:131080 124 124
        let fields: Vec<&str> = line.split_whitespace().collect();
        let &[_, "POSIX", _, _, pid, file, first, last] = fields.as_slice() else {
            return None;
        };
        let is_index = file.rsplit(':').next()?.parse() == Ok(inode);
        let first: u64 = first.parse().ok()?;
        let last: u64 = last.parse().unwrap_or(u64::MAX);
        let marks = MARKS_OFFSET..MARKS_OFFSET + READ_MARKS as u64;
        let is_reader = is_index && first < marks.end && last >= marks.start;
        pid.parse().ok().filter(|pid| is_reader && *pid > 0)
    };
    locks.lines().filter_map(holder).collect()
}

/// The file offset of the first read mark lock, based on `UNIX_SHM_BASE` in SQLite's `os_unix.c`.
const MARKS_OFFSET: u64 = 120 + LOCK_READ_0 as u64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_only_read_mark_locks_on_given_inode() {
        let locks = "\
            1: POSIX  ADVISORY  READ 11 08:01:77 124 124\n\
            2: POSIX  ADVISORY  WRITE 12 08:01:77 120 121\n\
            3: POSIX  ADVISORY  READ 13 08:01:77 128 128\n\
            4: POSIX  ADVISORY  READ 14 08:01:78 124 124\n\
            5: FLOCK  ADVISORY  WRITE 15 08:01:77 0 EOF\n\
            6: POSIX  ADVISORY  WRITE 16 08:01:77 0 EOF\n\
            6: -> POSIX  ADVISORY  WRITE 17 08:01:77 124 124\n\
            7: POSIX  ADVISORY  READ 0 08:01:77 123 123\n";
        assert_eq!(holders(locks, 77), BTreeSet::from([11, 16]));
        assert_eq!(holders("nonsense\n\n1: POSIX", 77), BTreeSet::new());
    }
}
