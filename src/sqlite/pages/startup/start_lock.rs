//! The start lock, which excludes all other processes from the main file during recovery.
//!
//! The lock covers every byte that SQLite locks (PENDING, RESERVED, SHARED; see "file locking
//! constants" in `os.h`). Acquiring it proves that no other process has the database open, and
//! holding it keeps them out. If processes have it open and are idle, the locks of [`IdleReaders`]
//! take its place.
//!
//! Closing any descriptor of a file releases all of the process's POSIX record locks on that file,
//! including SQLite's. Everything outside SQLite (redo, snapshots, syncs) therefore shares one
//! descriptor, which lives as long as the database.

use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Deref;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::io::Errno;
use rustix::process::{Flock, FlockType, fcntl_getlk};
use wallaby_platform::{RangeLock, lock_range};
use wallaby_wal::{PageNumber, PageSize};

use crate::disk::calls::{DiskTarget, disk_call, disk_sync};
use crate::disk::directory::Directory;
use crate::error::Error;
use crate::startup::idle_readers::{IdleReaders, SHARED};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The open main file and an exclusive lock on it. The lock is held until
/// [`Database::open`](crate::Database::open) has acquired its own locks.
#[derive(Debug)]
pub struct StartLock {
    dir: Directory,
    path: PathBuf,
    file: Arc<MainFile>,
}

/// This process's only descriptor of a main file, apart from SQLite's own.
#[derive(Debug)]
pub(crate) struct MainFile {
    file: Option<File>,
    idle_readers: Option<IdleReaders>,
    real_path: PathBuf,
}

/// The canonical paths of the main files that this process has open.
static OPEN: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

impl MainFile {
    /// Opens the file, or fails if this process already has it open. Closing either of two
    /// descriptors would release the locks taken through the other.
    fn open(directory: &Directory, path: &Path) -> Result<Self, Error> {
        let fail = |source| Error::io("open", path, source);
        let dir = directory.path().canonicalize().map_err(fail)?;
        let real_path = dir.join(StartLock::FILE_NAME);
        let mut open = OPEN.lock();
        if open.contains(&real_path) {
            return Err(Error::InUse {
                file: path.to_owned(),
                pid: Some(std::process::id()),
            });
        }
        let is_new = !path.exists();
        let file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .read(true)
            .write(true)
            .mode(0o600)
            .open(path)
            .map_err(fail)?;
        open.insert(real_path.clone());
        // The registry is shared by all databases of the process, so it must not be held during the
        // sync. In a simulation, a node that is killed there would block all other nodes.
        drop(open);
        let main_file = Self {
            file: Some(file),
            idle_readers: None,
            real_path,
        };
        if is_new {
            // Make the directory entry durable before anything depends on the file.
            let synced = directory.sync();
            synced.map_err(|source| Error::io("sync", &dir, source))?;
        }
        Ok(main_file)
    }
}

impl Deref for MainFile {
    type Target = File;

    fn deref(&self) -> &File {
        self.file.as_ref().expect("taken only when dropped")
    }
}

impl Drop for MainFile {
    fn drop(&mut self) {
        let mut open = OPEN.lock();
        drop((self.file.take(), self.idle_readers.take()));
        open.remove(&self.real_path);
    }
}

impl StartLock {
    /// The name of the main file in the data directory.
    pub const FILE_NAME: &'static str = "db.sqlite";

    /// Opens and locks the main file in `dir`, creating an empty file if there is none.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InUse`] if another node or a transaction still uses the file after
    /// `wait`, or immediately if this process has it open. Returns `Io` if opening or locking
    /// fails.
    pub fn acquire(dir: &Path, wait: Duration) -> Result<Self, Error> {
        let path = dir.join(Self::FILE_NAME);
        let directory = Directory::new(dir);
        let mut file = MainFile::open(&directory, &path)?;
        let begin = Instant::now();
        let mut has_warned = false;
        loop {
            match fcntl_lock(&*file, FlockOperation::NonBlockingLockExclusive) {
                Ok(()) => break,
                Err(Errno::AGAIN | Errno::ACCESS) => {}
                Err(error) => return Err(Error::io("lock", &path, error.into())),
            }
            let pid = holder(&file);
            let locked = IdleReaders::lock_out(&file, &beside(dir, "-wal"), &beside(dir, "-shm"));
            file.idle_readers = locked.map_err(|error| Error::io("lock", &path, error))?;
            if file.idle_readers.is_some() {
                tracing::info!(pid, "another process has the database open, and is idle");
                break;
            }
            if begin.elapsed() >= wait {
                return Err(Error::InUse { file: path, pid });
            }
            if !has_warned {
                tracing::warn!(
                    pid,
                    "waiting for another process that is using the database"
                );
                has_warned = true;
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(Self {
            dir: directory,
            path,
            file: Arc::new(file),
        })
    }

    /// Takes the released lock again, if no other process has the database open.
    pub(crate) fn try_reacquire(&self) -> bool {
        self.file.idle_readers.is_none()
            && fcntl_lock(&**self.file, FlockOperation::NonBlockingLockExclusive).is_ok()
    }

    /// Returns the data directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the path of the main file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) const fn file(&self) -> &Arc<MainFile> {
        &self.file
    }

    /// Returns a handle for another thread. The file stays open until all handles are dropped.
    pub(crate) fn share(&self) -> Self {
        Self {
            dir: self.dir.clone(),
            path: self.path.clone(),
            file: Arc::clone(&self.file),
        }
    }

    pub(crate) fn wal_path(&self) -> PathBuf {
        beside(self.dir(), "-wal")
    }

    /// Runs a checkpoint's sync of the WAL or the main file. Neither has more unsynced data than
    /// the WAL holds.
    pub(crate) fn sync_for_checkpoint<T>(&self, sync: impl FnOnce() -> T) -> T {
        let wal = disk_call(DiskTarget::Database, || self.wal_path().metadata());
        disk_sync(DiskTarget::Database, wal.map_or(0, |wal| wal.len()), sync)
    }

    /// Syncs the data directory. The WAL's directory entry must be durable before a checkpoint
    /// record depends on it, because directory entries can reach the disk in any order.
    pub(crate) fn sync_names(&self) -> Result<(), Error> {
        let synced = disk_call(DiskTarget::Directory, || self.dir.sync());
        synced.map_err(|error| Error::io("sync", self.dir(), error))
    }

    /// Deletes the WAL and the WAL-index, or empties them if idle readers have them open. The lock
    /// must still be held.
    pub(crate) fn remove_wal(&self) -> Result<(), Error> {
        if let Some(readers) = &self.file.idle_readers {
            let path = self.wal_path();
            return readers
                .empty_wal(&path)
                .map_err(|error| Error::io("empty", &path, error));
        }
        for suffix in ["-wal", "-shm"] {
            let path = beside(self.dir(), suffix);
            match std::fs::remove_file(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(Error::io("remove", &path, error));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Makes idle readers use a WAL that was written under the lock. After a crash, they would
    /// otherwise read a partly updated main file, and delete that WAL.
    pub(crate) fn publish_wal(&self) -> Result<(), Error> {
        let readers = self.file.idle_readers.as_ref();
        let published = readers.map_or(Ok(()), IdleReaders::invalidate_index);
        published.map_err(|error| Error::io("write", &beside(self.dir(), "-shm"), error))
    }

    /// Overwrites a page of the main file and syncs it. The lock must still be held.
    ///
    /// # Errors
    ///
    /// Returns `Io` if the write or sync fails.
    pub fn repair_page(&self, size: PageSize, page: PageNumber, image: &[u8]) -> Result<(), Error> {
        let written = self.file.write_all_at(image, page.offset(size));
        written
            .and_then(|()| self.file.sync_data())
            .map_err(|error| Error::io("repair", &self.path, error))
    }

    /// Reduces the lock to SQLite's SHARED lock, which the write connection takes over. Without it,
    /// a process that closes the database at this moment would delete the WAL.
    pub(crate) fn release(&self) -> Result<(), Error> {
        let readers = self.file.idle_readers.as_ref();
        lock_range(&self.file, SHARED, RangeLock::Shared)
            .and_then(|_| lock_range(&self.file, 0..SHARED.start, RangeLock::Unlocked))
            .and_then(|_| lock_range(&self.file, SHARED.end..SHARED.end, RangeLock::Unlocked))
            .and_then(|_| readers.map_or(Ok(()), IdleReaders::release))
            .map_err(|error| Error::io("unlock", &self.path, error))
    }
}

/// The path of the WAL or the WAL-index.
fn beside(dir: &Path, suffix: &str) -> PathBuf {
    dir.join(format!("{}{suffix}", StartLock::FILE_NAME))
}

/// Returns the id of the process that holds a conflicting lock.
fn holder(file: &File) -> Option<u32> {
    let lock = fcntl_getlk(file, &Flock::from(FlockType::WriteLock)).ok()??;
    u32::try_from(lock.pid?.as_raw_nonzero().get()).ok()
}
