//! Measures the disk usage of the data directory for status reports.
//!
//! Files are inspected by path and never opened, because closing one would release SQLite's locks.

use std::fs::{self, Metadata};
use std::path::Path;
use std::time::Duration;

use wallaby_pages::{StartLock, reading_processes};
use wallaby_runtime::status::DiskUsage;

/// What a status report needs from the disk.
#[derive(Clone, Debug, Default)]
pub(crate) struct DiskSample {
    pub(crate) usage: DiskUsage,
    /// The other processes that read the database. Empty unless checkpoints are blocked.
    pub(crate) readers: Vec<u32>,
}

impl DiskSample {
    /// Measuring a few dozen files takes under a millisecond, but is not worth doing for every
    /// request.
    pub(crate) const AGE_MAX: Duration = Duration::from_secs(1);

    /// Blocks.
    pub(crate) fn of(dir: &Path, is_checkpoint_blocked: bool) -> Self {
        let readers = is_checkpoint_blocked.then(|| reading_processes(dir));
        Self {
            usage: usage(dir),
            readers: readers.into_iter().flatten().collect(),
        }
    }
}

fn usage(dir: &Path) -> DiskUsage {
    let main = dir.join(StartLock::FILE_NAME);
    let mut wal = main.clone().into_os_string();
    wal.push("-wal");
    let modified = |metadata: &Metadata| metadata.modified().ok();
    let main = fs::metadata(main).ok();
    let wal = fs::metadata(wal).ok();
    DiskUsage {
        dir_bytes: bytes_in(dir, DEPTH_MAX),
        database_bytes: main.as_ref().map_or(0, Metadata::len),
        modified: main.iter().chain(&wal).filter_map(modified).max(),
        free_and_total_bytes: rustix::fs::statvfs(dir).ok().map(|disk| {
            let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
            (bytes(disk.f_bavail), bytes(disk.f_blocks))
        }),
    }
}

/// The total size of the files in a directory and up to `depth` levels below it. Ignores files that
/// are deleted concurrently.
fn bytes_in(dir: &Path, depth: u32) -> u64 {
    let Ok(entries) = fs::read_dir(dir) else {
        return 0;
    };
    let sizes = entries.flatten().map(|entry| match entry.metadata() {
        _ if entry.file_name() == OTHER_DATABASES => 0,
        Ok(metadata) if metadata.is_dir() && depth > 0 => bytes_in(&entry.path(), depth - 1),
        Ok(metadata) if metadata.is_file() => metadata.len(),
        _ => 0,
    });
    sizes.sum()
}

/// Holds thousands of directories, each of which counts for its own database.
const OTHER_DATABASES: &str = "databases";
/// The log and the spools are one level down. The limit avoids walking unrelated directory trees.
const DEPTH_MAX: u32 = 2;
