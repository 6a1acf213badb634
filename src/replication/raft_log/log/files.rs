//! The file system abstraction through which the log performs all I/O.
//!
//! Tests implement [`Files`] and [`File`] to track which bytes are synced, to simulate power loss
//! at any call, and to inject I/O errors. Each method documents the guarantee that the log relies
//! on.

use std::fmt;
use std::fs::{self, DirBuilder, File as StdFile, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::segment::{INITIAL_SUFFIX, SUFFIX, SegmentName};

/// A directory of files. Names are plain file names in that directory.
pub trait Files: Send + Sync + 'static {
    /// Returns the full path of a file, for use in messages.
    fn path(&self, name: &str) -> PathBuf;
    /// The names of all files, in no particular order.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Creates a file for reading and writing, truncating an existing one. The directory entry is
    /// durable after the next [`sync_dir`](Self::sync_dir).
    fn create(&self, name: &str) -> io::Result<Arc<dyn File>>;
    /// Opens an existing file for reading and writing.
    fn open(&self, name: &str) -> io::Result<Arc<dyn File>>;
    /// Renames a file. Durable after the next [`sync_dir`](Self::sync_dir).
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Unlinks a file. Durable after the next [`sync_dir`](Self::sync_dir). Open handles remain
    /// readable.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Makes the directory entries durable.
    fn sync_dir(&self) -> io::Result<()>;
}

impl fmt::Debug for dyn Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Files({})", self.path("").display())
    }
}

/// An open file with positional I/O. There is no cursor, so readers need no lock.
pub trait File: Send + Sync + 'static {
    /// Returns the file size in bytes.
    fn length(&self) -> io::Result<u64>;
    /// Reads up to `buffer.len()` bytes at `offset` and returns the count, or 0 at end of file.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Writes up to `bytes.len()` bytes at `offset` and returns the count.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize>;
    /// Makes the file's contents and size durable (`fdatasync`).
    fn sync_data(&self) -> io::Result<()>;

    /// Reads exactly `buffer.len()` bytes.
    fn read_exact_at(&self, mut buffer: &mut [u8], mut offset: u64) -> io::Result<()> {
        while !buffer.is_empty() {
            match self.read_at(buffer, offset) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(count) => {
                    buffer = &mut buffer[count..];
                    offset += count as u64;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Writes all of `bytes`, continuing after short writes.
    fn write_all_at(&self, mut bytes: &[u8], mut offset: u64) -> io::Result<()> {
        while !bytes.is_empty() {
            match self.write_at(bytes, offset) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => {
                    bytes = &bytes[count..];
                    offset += count as u64;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// A directory on disk, exclusively locked by this process.
pub struct RealFiles {
    directory: PathBuf,
    // Closing the file releases the lock.
    _lock: Option<StdFile>,
}

const LOCK_NAME: &str = "lock";

impl RealFiles {
    /// Opens the directory, creating it if necessary, and locks it, because two writers would
    /// corrupt the log. Fails with `WouldBlock` if another process holds the lock.
    pub fn open(directory: &Path) -> io::Result<Self> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(directory)?;
        let mut options = OpenOptions::new();
        options
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600);
        let mut lock = options.open(directory.join(LOCK_NAME))?;
        if let Err(error) = lock.try_lock() {
            let error = io::Error::from(error);
            // The lock holder writes its process id into the lock file.
            let mut holder = String::new();
            let known = lock
                .read_to_string(&mut holder)
                .is_ok_and(|bytes| bytes > 0);
            return Err(match error.kind() {
                io::ErrorKind::WouldBlock if known => io::Error::new(
                    io::ErrorKind::WouldBlock,
                    format!(
                        "process {holder} is using it; stop that process or use another directory"
                    ),
                ),
                _ => error,
            });
        }
        // Best effort: the id only improves the error above, and the disk may be full.
        let _ = lock
            .set_len(0)
            .and_then(|()| write!(lock, "{}", std::process::id()));
        if let Some(parent) = directory
            .parent()
            .filter(|path| !path.as_os_str().is_empty())
        {
            StdFile::open(parent)?.sync_all()?;
        }
        let files = Self {
            directory: directory.to_owned(),
            _lock: Some(lock),
        };
        // Both names are valid, so the renames need no sync.
        for name in files.list()? {
            if let Some(initial) = files.initial_path(&name) {
                fs::rename(initial, directory.join(name))?;
            }
        }
        Ok(files)
    }

    /// The directory without its lock, for a caller that only reads.
    pub(super) fn unlocked(directory: &Path) -> Self {
        Self {
            directory: directory.to_owned(),
            _lock: None,
        }
    }

    /// The path of the segment `name`, if its file still has the [`INITIAL_SUFFIX`].
    fn initial_path(&self, name: &str) -> Option<PathBuf> {
        let stem = name.strip_suffix(SUFFIX)?;
        Some(self.directory.join(format!("{stem}{INITIAL_SUFFIX}"))).filter(|path| path.exists())
    }

    fn open_with(&self, name: &str, create: bool) -> io::Result<Arc<dyn File>> {
        let mut options = OpenOptions::new();
        options
            .read(true)
            .write(true)
            .create(create)
            .truncate(create)
            .mode(0o600);
        Ok(Arc::new(RealFile(options.open(self.path(name))?)))
    }
}

impl Files for RealFiles {
    fn path(&self, name: &str) -> PathBuf {
        let initial = self.initial_path(name);
        initial.unwrap_or_else(|| self.directory.join(name))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.directory)? {
            // The log never creates non-UTF-8 names.
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(SegmentName::parse(&name).map_or(name, SegmentName::text));
            }
        }
        Ok(names)
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn File>> {
        self.open_with(name, true)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn File>> {
        self.open_with(name, false)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path(from), self.path(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path(name))
    }

    fn sync_dir(&self) -> io::Result<()> {
        StdFile::open(&self.directory)?.sync_all()
    }
}

struct RealFile(StdFile);

impl File for RealFile {
    fn length(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.0.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        self.0.write_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }
}
