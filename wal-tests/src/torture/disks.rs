//! Disk faults: full disks, wiped directories and flipped bits.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::cluster::ProcessCluster;
use crate::seed::Random;

/// One tmpfs per data directory, unmounted on drop.
pub(super) struct Disks {
    dirs: Vec<PathBuf>,
    /// The size of each one while it has no fault.
    size_bytes: u64,
}

impl Disks {
    /// Mounts the file systems if `wanted` is set and this process is permitted to. Without them,
    /// disk-full faults are skipped.
    pub(super) fn mount(cluster: &ProcessCluster, wanted: bool) -> Self {
        let nodes = (0..cluster.size()).filter(|_| wanted);
        Self::mount_on(nodes.map(|node| cluster.data_dir(node).to_owned()))
    }

    pub(super) fn mount_on(dirs: impl Iterator<Item = PathBuf>) -> Self {
        let mut disks = Self {
            dirs: Vec::new(),
            size_bytes: LARGE,
        };
        for dir in &Vec::from_iter(dirs) {
            std::fs::create_dir_all(dir).expect("failed to create the data directory");
            let options = format!("size={LARGE},mode=700");
            if !run(
                "mount",
                &["-t", "tmpfs", "-o", &options, "wallaby-torture"],
                dir,
            ) {
                println!("skipped: disk-full faults, because mounting a tmpfs requires root");
                return Self {
                    dirs: Vec::new(),
                    size_bytes: LARGE,
                };
            }
            disks.dirs.push(dir.to_owned());
        }
        disks
    }

    /// Gives the empty file systems another normal size.
    pub(super) fn with_size(mut self, size_bytes: u64) -> Self {
        self.size_bytes = size_bytes;
        (0..self.dirs.len()).for_each(|node| self.enlarge(node));
        self
    }

    /// Doubles the normal size.
    pub(super) fn double(&mut self) {
        self.size_bytes *= 2;
        (0..self.dirs.len()).for_each(|node| self.enlarge(node));
    }

    /// Returns whether the file systems are mounted.
    pub(super) fn exist(&self) -> bool {
        !self.dirs.is_empty()
    }

    /// Shrinks a node's file system so that almost no space is free.
    pub(super) fn fill(&self, node: usize) {
        self.leave_free(node, LEFT);
    }

    /// Shrinks a node's file system so that this much space is free.
    pub(super) fn leave_free(&self, node: usize, free_bytes: u64) {
        // The remount fails if the node has meanwhile written more than the new size, so retry.
        let resized = (0..ATTEMPTS).any(|_| {
            let used = used(&self.dirs[node]).unwrap_or(LARGE);
            self.resize(node, used + free_bytes)
        });
        assert!(resized, "failed to shrink {}", self.dirs[node].display());
    }

    /// Restores the size of a node's file system.
    pub(super) fn enlarge(&self, node: usize) {
        let dir = self.dirs[node].display();
        assert!(
            self.resize(node, self.size_bytes),
            "failed to enlarge {dir}"
        );
    }

    /// Copies each file system next to its mount point, so that the data survives the unmount.
    pub(super) fn copy(&self) {
        for dir in &self.dirs {
            run(
                "cp",
                &["-a", &dir.to_string_lossy()],
                &dir.with_extension("copy"),
            );
        }
    }

    fn resize(&self, node: usize, bytes: u64) -> bool {
        let options = format!("remount,size={bytes}");
        run("mount", &["-o", &options], &self.dirs[node])
    }
}

impl Drop for Disks {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.copy();
        }
        for dir in &self.dirs {
            // Unmount lazily, because a process may still have files open.
            run("umount", &["-l"], dir);
        }
    }
}

/// The used bytes of a file system, in whole blocks.
fn used(dir: &Path) -> io::Result<u64> {
    let about = rustix::fs::statvfs(dir)?;
    Ok((about.f_blocks - about.f_bfree) * about.f_frsize)
}

/// Runs a command with `dir` as its last argument and returns whether it succeeded.
fn run(program: &str, arguments: &[&str], dir: &Path) -> bool {
    let output = Command::new(program).args(arguments).arg(dir).output();
    output.is_ok_and(|output| output.status.success())
}

/// Empties a data directory without removing it, because it may be a mount point.
pub(super) fn wipe(dir: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            std::fs::remove_dir_all(path)?;
        } else {
            std::fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// Flips a bit in a node's main database file. Returns `None` if the file is empty.
pub(super) fn flip_database(dir: &Path, random: &mut Random) -> io::Result<Option<String>> {
    let file = dir.join("db.sqlite");
    let bytes = usize::try_from(file.metadata()?.len()).unwrap_or(0);
    flip(&file, 0, bytes, random)
}

/// Flips a bit in the used part of a random segment of a node's Raft log.
pub(super) fn flip_log(dir: &Path, random: &mut Random) -> io::Result<Option<String>> {
    let mut segments = Vec::new();
    for entry in std::fs::read_dir(dir.join("log"))? {
        let path = entry?.path();
        let used = std::fs::read(&path)?.iter().rposition(|&byte| byte != 0);
        segments.extend(used.map(|last| (path, last + 1)));
    }
    segments.sort();
    if segments.is_empty() {
        return Ok(None);
    }
    let (path, used) = &segments[random.below(segments.len())];
    flip(path, 0, *used, random)
}

fn flip(path: &Path, from: usize, to: usize, random: &mut Random) -> io::Result<Option<String>> {
    if from >= to {
        return Ok(None);
    }
    let offset = (from + random.below(to - from)) as u64;
    let file: File = OpenOptions::new().read(true).write(true).open(path)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset)?;
    byte[0] ^= 1 << random.below(8);
    file.write_all_at(&byte, offset)?;
    Ok(Some(format!("{} at {offset}", path.display())))
}

/// The normal size of a disk in bytes.
const LARGE: u64 = 1 << 30;

/// The free bytes on a full disk.
const LEFT: u64 = 256 << 10;

/// The maximum number of attempts to shrink a disk that is being written to.
const ATTEMPTS: usize = 50;
