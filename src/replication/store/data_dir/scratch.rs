//! Temporary files in the data directory, such as backups being downloaded and data being loaded.
//!
//! Their names start with `scratch-`. The next start deletes any that a crash leaves behind.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use crate::data_dir::identity::random_u64;
use wallaby_pages::{DiskTarget, disk_call};
use wallaby_runtime::error::Error;
use wallaby_runtime::requests::RequestError;
use wallaby_runtime::tasks::blocking::blocking_in_place;

/// The path of a temporary file. Dropping it deletes the file and its SQLite journal, WAL and
/// shared-memory files.
#[derive(Debug)]
pub struct Scratch {
    path: PathBuf,
}

impl Scratch {
    /// Picks a random name in `dir` without creating the file.
    pub fn name(dir: &Path) -> Result<Self, Error> {
        let path = dir.join(format!("{PREFIX}{:016x}", random_u64()?));
        Ok(Self { path })
    }

    /// Creates the file, accessible only to the current user.
    ///
    /// # Errors
    ///
    /// Fails if the file already exists or cannot be created.
    pub fn create(&self) -> io::Result<File> {
        OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&self.path)
    }

    /// The path of the file, which may not exist yet.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Why a disk space check failed.
#[derive(Debug, thiserror::Error)]
pub enum SpaceError {
    /// The disk has less free space than the operation needs.
    #[error(
        "not enough disk space: {} MiB free, {} MiB needed (including a reserve of {} MiB)",
        .free_bytes >> 20,
        .needed_bytes >> 20,
        .spare_bytes >> 20
    )]
    Insufficient {
        /// What the disk has left.
        free_bytes: u64,
        /// What the operation would write.
        needed_bytes: u64,
        /// What must remain free besides.
        spare_bytes: u64,
    },
    /// `statvfs` failed.
    #[error("failed to determine the free disk space in {}: {source}", .dir.display())]
    Stat {
        /// A directory on the disk.
        dir: PathBuf,
        /// The error of the file system.
        source: io::Error,
    },
}

impl From<SpaceError> for RequestError {
    fn from(error: SpaceError) -> Self {
        Self::Busy(error.to_string())
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        blocking_in_place(|| {
            for suffix in ["", "-journal", "-wal", "-shm"] {
                let mut path = self.path.clone().into_os_string();
                path.push(suffix);
                // Most of these files do not exist.
                drop(fs::remove_file(path));
            }
        });
    }
}

/// Checks that `bytes` fit on the disk with a reserve left over, because a failed log write takes
/// the node out of service.
pub fn check_space(dir: &Path, bytes: u64) -> Result<(), SpaceError> {
    check_space_with_reserve(dir, bytes, SPARE_BYTES)
}

/// Like [`check_space`], with a reserve of `spare_bytes`.
pub fn check_space_with_reserve(
    dir: &Path,
    bytes: u64,
    spare_bytes: u64,
) -> Result<(), SpaceError> {
    let free = free_bytes(dir)?;
    if free >= bytes.saturating_add(spare_bytes) {
        return Ok(());
    }
    Err(SpaceError::Insufficient {
        free_bytes: free,
        needed_bytes: bytes.saturating_add(spare_bytes),
        spare_bytes,
    })
}

/// Free bytes on the file system of `dir`.
pub fn free_bytes(dir: &Path) -> Result<u64, SpaceError> {
    let disk = disk_call(DiskTarget::Directory, || rustix::fs::statvfs(dir));
    let disk = disk.map_err(|errno| SpaceError::Stat {
        dir: dir.to_owned(),
        source: errno.into(),
    })?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Whether `name` is the name of a scratch file.
pub(crate) fn is_scratch_file(name: &str) -> bool {
    name.starts_with(PREFIX)
}

const PREFIX: &str = "scratch-";
/// Enough for the node to start one more log segment.
pub const SPARE_BYTES: u64 = 64 << 20;
