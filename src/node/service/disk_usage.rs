//! Measures the disk usage of the data directory for status reports.
//!
//! Files are inspected by path and never opened, because closing one would release SQLite's locks.

use std::fs::{self, Metadata};
use std::path::Path;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::api::DiskUsage;
use pages::StartLock;

/// Caches the last measurement.
#[derive(Debug, Default)]
pub(crate) struct DiskUsageCache(Mutex<Option<(Instant, DiskUsage)>>);

impl DiskUsageCache {
    /// Returns a measurement that is at most [`CACHE_TTL`] old.
    pub(crate) fn measure(&self, dir: &Path) -> DiskUsage {
        let mut last = self.0.lock();
        if let Some((at, usage)) = *last
            && at.elapsed() < CACHE_TTL
        {
            return usage;
        }
        let usage = DiskUsage::of(dir);
        *last = Some((Instant::now(), usage));
        usage
    }
}

impl DiskUsage {
    fn of(dir: &Path) -> Self {
        let main = dir.join(StartLock::FILE_NAME);
        let mut wal = main.clone().into_os_string();
        wal.push("-wal");
        let modified = |metadata: &Metadata| metadata.modified().ok();
        let main = fs::metadata(main).ok();
        let wal = fs::metadata(wal).ok();
        Self {
            dir_bytes: bytes_in(dir, DEPTH_MAX),
            database_bytes: main.as_ref().map_or(0, Metadata::len),
            modified: main.iter().chain(&wal).filter_map(modified).max(),
        }
    }
}

/// The total size of the files in a directory and up to `depth` levels below it. Ignores files that
/// are deleted concurrently.
fn bytes_in(dir: &Path, depth: u32) -> u64 {
    let Ok(entries) = fs::read_dir(dir) else {
        return 0;
    };
    let sizes = entries.flatten().map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() && depth > 0 => bytes_in(&entry.path(), depth - 1),
        Ok(metadata) if metadata.is_file() => metadata.len(),
        _ => 0,
    });
    sizes.sum()
}

/// Measuring a few dozen files takes under a millisecond, but is not worth doing for every request.
const CACHE_TTL: Duration = Duration::from_secs(1);
/// The log and the spools are one level down. The limit avoids walking unrelated directory trees.
const DEPTH_MAX: u32 = 2;
