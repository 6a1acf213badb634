//! The simulated disk for a node's Raft log. Syncs take time, and a power loss drops unsynced data.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use wallaby_raft_log::log::{File, Files};

use super::threads;
use crate::files::{FaultyFiles, Keep};
use crate::seed::Random;

/// The Raft log files of one node, across restarts. Clones share the disk.
#[derive(Clone, Default)]
pub struct Disk {
    files: FaultyFiles,
    lies: bool,
    fails_next_sync: Arc<AtomicBool>,
}

impl Disk {
    /// Creates an empty disk. If `lies` is set, the disk acknowledges a sync before the data is
    /// durable, and the simulation must detect the resulting data loss.
    #[must_use]
    pub fn new(lies: bool) -> Self {
        Self {
            files: FaultyFiles::new(),
            lies,
            fails_next_sync: Arc::default(),
        }
    }

    /// Simulates a crash and returns the disk as it is after the restart.
    #[must_use]
    pub fn restart(&self, keep: Keep, seed: u64) -> Self {
        Self {
            files: self.files.restart(keep, seed),
            lies: self.lies,
            fails_next_sync: Arc::default(),
        }
    }

    /// Sets whether the next sync of a file fails.
    pub fn fail_next_sync(&self, fails: bool) {
        self.fails_next_sync.store(fails, Ordering::Relaxed);
    }

    /// Flips a bit in the used part of a segment.
    pub fn flip(&self, random: &mut Random) {
        let names: Vec<String> = self.files.image().into_keys().collect();
        self.files
            .corrupt(&names[random.below(names.len())], |bytes| {
                if let Some(last) = bytes.iter().rposition(|byte| *byte != 0) {
                    bytes[random.below(last + 1)] ^= 1 << random.below(8);
                }
            });
    }

    /// Removes all files.
    pub fn clear(&self) {
        self.files.image().keys().for_each(|it| self.files.lose(it));
    }

    fn file(&self, file: Arc<dyn File>) -> Arc<dyn File> {
        Arc::new(DiskFile {
            file,
            lies: self.lies,
            fails_next_sync: Arc::clone(&self.fails_next_sync),
        })
    }
}

impl Files for Disk {
    fn path(&self, name: &str) -> PathBuf {
        self.files.path(name)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.files.list()
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn File>> {
        self.files.create(name).map(|file| self.file(file))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn File>> {
        self.files.open(name).map(|file| self.file(file))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.files.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.files.remove(name)
    }

    fn sync_dir(&self) -> io::Result<()> {
        threads::sync();
        self.files.sync_dir()
    }
}

struct DiskFile {
    file: Arc<dyn File>,
    lies: bool,
    fails_next_sync: Arc<AtomicBool>,
}

impl File for DiskFile {
    fn length(&self) -> io::Result<u64> {
        self.file.length()
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        self.file.write_at(bytes, offset)
    }

    /// The data becomes durable only when the sync completes. A power loss during the sync can lose
    /// it.
    fn sync_data(&self) -> io::Result<()> {
        threads::sync();
        if self.fails_next_sync.swap(false, Ordering::Relaxed) {
            return Err(io::Error::other("an injected I/O error"));
        }
        if self.lies {
            let file = Arc::clone(&self.file);
            std::thread::spawn(move || {
                std::thread::sleep(LIE);
                // The caller has already been told that the sync succeeded.
                drop(file.sync_data());
            });
            return Ok(());
        }
        self.file.sync_data()
    }
}

/// How long a lying disk delays a sync that it has acknowledged.
const LIE: Duration = Duration::from_millis(300);
