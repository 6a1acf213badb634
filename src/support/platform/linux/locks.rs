//! File locks as listed in `/proc/locks`, which omits processes in other PID namespaces.

use std::collections::BTreeSet;
use std::fs;
use std::io::Read as _;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use crate::LockHolder;

/// A lock that has been granted.
struct Lock {
    holder: LockHolder,
    /// The first and last byte of a record lock. `None` for other kinds of lock.
    record: Option<(u64, u64)>,
}

pub(crate) fn lock_holder(path: &Path) -> Option<LockHolder> {
    Some(locks_on(path)?.first()?.holder)
}

pub(crate) fn record_lock_holders(path: &Path, bytes: Range<u64>) -> BTreeSet<u32> {
    holders_of(&locks_on(path).unwrap_or_default(), bytes)
}

fn locks_on(path: &Path) -> Option<Vec<Lock>> {
    let inode = fs::metadata(path).ok()?.ino();
    // The kernel lists the locks in parts, and skips one if an earlier one is released in between.
    // A large buffer takes fewer parts, and several listings rarely skip the same lock.
    let mut text = String::with_capacity(64 << 10);
    for _ in 0..3 {
        fs::File::open("/proc/locks")
            .ok()?
            .read_to_string(&mut text)
            .ok()?;
    }
    Some(parse(&text, inode))
}

/// Returns the locks on the file with this inode number.
fn parse(text: &str, inode: u64) -> Vec<Lock> {
    let lock = |line: &str| {
        // 5: POSIX  ADVISORY  READ 4711 08:01:131080 124 124
        // The line of a process that waits for a lock has one more field.
        let fields: Vec<&str> = line.split_whitespace().collect();
        let &[_, kind, _, _, pid, file, first, last] = fields.as_slice() else {
            return None;
        };
        let bytes = (first.parse().ok()?, last.parse().unwrap_or(u64::MAX));
        (file.rsplit(':').next()?.parse() == Ok(inode)).then(|| Lock {
            holder: LockHolder(pid.parse().ok().filter(|pid| *pid > 0)),
            record: (kind == "POSIX").then_some(bytes),
        })
    };
    text.lines().filter_map(lock).collect()
}

fn holders_of(locks: &[Lock], bytes: Range<u64>) -> BTreeSet<u32> {
    let overlaps = |(first, last): (u64, u64)| first < bytes.end && last >= bytes.start;
    let locks = locks
        .iter()
        .filter(|lock| lock.record.is_some_and(overlaps));
    locks.filter_map(|lock| lock.holder.0).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_only_record_locks_in_range_on_given_inode() {
        let text = "\
            1: POSIX  ADVISORY  READ 11 08:01:77 124 124\n\
            2: POSIX  ADVISORY  WRITE 12 08:01:77 120 121\n\
            3: POSIX  ADVISORY  READ 13 08:01:77 128 128\n\
            4: POSIX  ADVISORY  READ 14 08:01:78 124 124\n\
            5: FLOCK  ADVISORY  WRITE 15 08:01:77 0 EOF\n\
            6: POSIX  ADVISORY  WRITE 16 08:01:77 0 EOF\n\
            6: -> POSIX  ADVISORY  WRITE 17 08:01:77 124 124\n\
            7: POSIX  ADVISORY  READ 0 08:01:77 123 123\n";
        let holders = holders_of(&parse(text, 77), 123..128);
        assert_eq!(holders, BTreeSet::from([11, 16]));
        assert!(parse("nonsense\n\n1: POSIX", 77).is_empty());
    }
}
