//! Temporary data whose size a client controls: large results, sorts, statement journals and
//! temporary tables.
//!
//! A [`SpillFile`] is kept in memory while that is plentiful, and continues in an unlinked file.
//! The process has one budget for each:
//!
//! | Budget | Size |
//! |---|---|
//! | memory | [`SpillOptions::memory_bytes_max`] |
//! | disk | two thirds of the space above [`SpillOptions::disk_reserve_bytes`], up to a limit |
//!
//! The last quarter of either budget is kept for small files, so large ones fail first. If the disk
//! budget is exhausted, another database that holds more of it loses its largest file.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::{fmt, thread};

use parking_lot::{Mutex, RwLock};

use crate::disk::calls::{DiskTarget, disk_call};
use crate::resources::tenant::{Shortage, TemporarySpace, Tenant};
use crate::vfs::ffi;

/// The process-wide settings of [`SpillFile`].
#[derive(Clone, Debug)]
pub struct SpillOptions {
    /// The directory for the files.
    pub dir: PathBuf,
    /// The memory that all files together may use.
    pub memory_bytes_max: u64,
    /// The disk space that all files together may use, if enough is free.
    pub disk_bytes_max: u64,
    /// The free disk space that the files never take.
    pub disk_reserve_bytes: u64,
}

/// What the spill files of this process use.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct SpillUsage {
    /// The memory in use.
    pub memory_bytes: u64,
    /// The disk space in use.
    pub disk_bytes: u64,
}

static OPTIONS: Mutex<Option<SpillOptions>> = Mutex::new(None);
static MEMORY_BYTES: AtomicU64 = AtomicU64::new(0);
static DISK_BYTES: AtomicU64 = AtomicU64::new(0);
static DISK_FILES: Mutex<Vec<Weak<DiskFile>>> = Mutex::new(Vec::new());

impl SpillOptions {
    /// Makes these the settings of the process.
    pub fn install(self) {
        *OPTIONS.lock() = Some(self);
    }

    fn installed() -> Self {
        OPTIONS.lock().clone().unwrap_or_else(|| Self {
            dir: std::env::temp_dir(),
            memory_bytes_max: 64 << 20,
            disk_bytes_max: u64::MAX,
            disk_reserve_bytes: 0,
        })
    }
}

impl SpillUsage {
    /// The current usage.
    #[must_use]
    pub fn now() -> Self {
        Self {
            memory_bytes: MEMORY_BYTES.load(Relaxed),
            disk_bytes: DISK_BYTES.load(Relaxed),
        }
    }
}

/// A file's part of a budget, released on drop.
struct Share {
    used: &'static AtomicU64,
    bytes: u64,
}

impl Share {
    /// Grows by `bytes`, unless all shares together would then exceed `ceiling`.
    fn grow_below(&mut self, bytes: u64, ceiling: u64) -> bool {
        let grown = |used: u64| used.checked_add(bytes).filter(|used| *used <= ceiling);
        let has_grown = self.used.fetch_update(Relaxed, Relaxed, grown).is_ok();
        self.bytes += if has_grown { bytes } else { 0 };
        has_grown
    }

    /// Grows by `bytes` within `budget`, whose last quarter only small shares may take.
    fn grow_within(&mut self, bytes: u64, budget: u64) -> bool {
        let is_small = self.bytes.saturating_add(bytes) <= budget / 32;
        self.grow_below(bytes, if is_small { budget } else { budget / 4 * 3 })
    }

    fn shrink(&mut self, bytes: u64) {
        self.bytes -= bytes;
        self.used.fetch_sub(bytes, Relaxed);
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.shrink(self.bytes);
    }
}

/// A temporary file that is kept in memory as far as the budget allows. Bytes that were never
/// written read as zero. Reads and writes may block on the disk.
pub struct SpillFile(RwLock<State>);

struct State {
    chunks: Vec<Chunk>,
    length: u64,
    memory: Share,
    /// Created for the first chunk that does not fit into memory.
    disk: Option<Arc<DiskFile>>,
    tenant: Tenant,
}

/// The part of a [`SpillFile`] that is on disk.
struct DiskFile {
    file: File,
    tenant: Tenant,
    /// `None` once another database has taken the space.
    space: Mutex<Option<(Share, TemporarySpace)>>,
}

impl DiskFile {
    fn create(dir: &Path, tenant: &Tenant) -> io::Result<Arc<Self>> {
        // The node deletes files with this prefix when it starts.
        let name = format!("scratch-{:016x}", u64::from_le_bytes(ffi::randomness()));
        let share = Share {
            used: &DISK_BYTES,
            bytes: 0,
        };
        let created = Arc::new(Self {
            file: unlinked_file(&dir.join(name))?,
            tenant: tenant.clone(),
            space: Mutex::new(Some((share, TemporarySpace::new(tenant.clone())))),
        });
        let mut files = DISK_FILES.lock();
        files.retain(|file| file.strong_count() > 0);
        files.push(Arc::downgrade(&created));
        Ok(created)
    }

    /// Uses the file. The check comes last, because the file may be emptied during the call.
    fn access(&self, call: impl FnOnce(&File) -> io::Result<()>) -> io::Result<()> {
        let result = on_disk(|| call(&self.file));
        self.space.lock().as_ref().ok_or_else(taken).and(result)
    }

    /// Returns whether the budget has room for another chunk.
    fn add_chunk(&self, budget: u64) -> io::Result<bool> {
        let mut space = self.space.lock();
        let (share, own) = space.as_mut().ok_or_else(taken)?;
        own.grow_to(share.bytes + CHUNK_BYTES)?;
        Ok(share.grow_within(CHUNK_BYTES, budget))
    }

    fn remove_chunk(&self) {
        if let Some((share, own)) = &mut *self.space.lock() {
            share.shrink(CHUNK_BYTES);
            own.shrink_to(share.bytes);
        }
    }

    /// Empties the largest file of the database that holds the most, unless that is `requester`.
    fn evict_for(requester: &Tenant) -> Option<()> {
        let files: Vec<_> = DISK_FILES.lock().iter().filter_map(Weak::upgrade).collect();
        let bytes = |file: &Self| {
            file.space
                .lock()
                .as_ref()
                .map_or(0, |(share, _)| share.bytes)
        };
        let mut held = BTreeMap::from([(requester.key(), CHUNK_BYTES)]);
        for file in &files {
            *held.entry(file.tenant.key()).or_default() += bytes(file);
        }
        let victim = files
            .iter()
            .max_by_key(|file| (held[&file.tenant.key()], bytes(file)))?;
        (held[&victim.tenant.key()] > held[&requester.key()]).then_some(())?;
        let _space = victim.space.lock().take();
        victim.tenant.gave_way(Shortage::SpillSpace);
        on_disk(|| victim.file.set_len(0)).ok()
    }
}

fn taken() -> io::Error {
    let reason = "this database held the most when other databases needed the space";
    io::Error::new(io::ErrorKind::StorageFull, reason)
}

/// The location of [`CHUNK_BYTES`] of the content.
enum Chunk {
    Unwritten,
    Memory(Box<[u8]>),
    /// At the same offset in the file, which is sparse.
    Disk,
}

impl Default for SpillFile {
    fn default() -> Self {
        Self::of(Tenant::current())
    }
}

impl SpillFile {
    /// An empty file that is charged to `tenant`, instead of the current one.
    #[must_use]
    pub fn of(tenant: Tenant) -> Self {
        Self(RwLock::new(State {
            chunks: Vec::new(),
            length: 0,
            memory: Share {
                used: &MEMORY_BYTES,
                bytes: 0,
            },
            disk: None,
            tenant,
        }))
    }

    /// The size of the content in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.0.read().length
    }

    /// Whether reads need no disk access.
    #[must_use]
    pub fn is_in_memory(&self) -> bool {
        self.0.read().disk.is_none()
    }

    /// Charges the file for memory that belongs with its content, but cannot be moved to disk.
    /// Returns `false` if the budget is exhausted.
    #[must_use]
    pub fn reserve_memory(&self, bytes: u64) -> bool {
        let budget = SpillOptions::installed().memory_bytes_max;
        self.0.write().memory.grow_within(bytes, budget)
    }

    /// Writes at an offset, and extends the file if necessary.
    ///
    /// # Errors
    ///
    /// `StorageFull` if both budgets are exhausted, or an error of the disk. The message tells a
    /// client what to do.
    pub fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut state = self.0.write();
        let mut pieces = pieces(offset, bytes.len());
        let written = pieces.try_for_each(|(at, range)| state.write(&bytes[range], at));
        written.map_err(|error| {
            let message = format!(
                "cannot store temporary data in the data directory: {error}, or process fewer rows \
                 at a time"
            );
            io::Error::new(error.kind(), message)
        })
    }

    /// Fills `bytes` from an offset.
    ///
    /// # Errors
    ///
    /// The disk failed.
    pub fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let state = self.0.read();
        pieces(offset, bytes.len()).try_for_each(|(at, range)| state.read(&mut bytes[range], at))
    }

    /// Discards the content after `length` bytes, if any, and releases its space.
    ///
    /// # Errors
    ///
    /// The disk failed.
    pub fn truncate(&self, length: u64) -> io::Result<()> {
        let state = &mut *self.0.write();
        if length >= state.length {
            return Ok(());
        }
        let (number, start) = locate(length);
        if let Some(Chunk::Memory(chunk)) = state.chunks.get_mut(number) {
            chunk[start..].fill(0);
        }
        let kept = number + usize::from(start > 0);
        if let Some(disk) = &state.disk {
            disk.access(|file| file.set_len(kept as u64 * CHUNK_BYTES))?;
            if let Some(Chunk::Disk) = state.chunks[..kept].get(number) {
                disk.access(|file| file.write_all_at(&vec![0; CHUNK_LENGTH - start], length))?;
            }
        }
        for chunk in state.chunks.drain(kept..) {
            match (chunk, &mut state.disk) {
                (Chunk::Memory(_), _) => state.memory.shrink(CHUNK_BYTES),
                (Chunk::Disk, Some(disk)) => disk.remove_chunk(),
                _ => {}
            }
        }
        state.length = length;
        Ok(())
    }
}

impl State {
    /// Writes within one chunk.
    fn write(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let (number, start) = locate(offset);
        if number >= self.chunks.len() {
            self.chunks.resize_with(number + 1, || Chunk::Unwritten);
        }
        if matches!(self.chunks[number], Chunk::Unwritten) {
            self.chunks[number] = self.allocate(number)?;
        }
        if let Chunk::Memory(chunk) = &mut self.chunks[number] {
            chunk[start..start + bytes.len()].copy_from_slice(bytes);
        } else if let Some(disk) = &self.disk {
            disk.access(|file| file.write_all_at(bytes, offset))?;
        }
        self.length = self.length.max(offset + bytes.len() as u64);
        Ok(())
    }

    /// Reads within one chunk.
    fn read(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let (number, start) = locate(offset);
        match (self.chunks.get(number), &self.disk) {
            (Some(Chunk::Memory(chunk)), _) => {
                bytes.copy_from_slice(&chunk[start..start + bytes.len()]);
            }
            (Some(Chunk::Disk), Some(disk)) => {
                disk.access(|file| file.read_exact_at(bytes, offset))?;
            }
            _ => bytes.fill(0),
        }
        Ok(())
    }

    fn allocate(&mut self, number: usize) -> io::Result<Chunk> {
        let options = SpillOptions::installed();
        let budget = options.memory_bytes_max;
        // The other half of the memory is for data that the disk cannot take. A DELETE needs a
        // statement journal, and must work on a full disk.
        if self.memory.bytes >= budget / 4 || !self.memory.grow_below(CHUNK_BYTES, budget / 2) {
            match self.allocate_on_disk(number, &options) {
                Ok(()) => return Ok(Chunk::Disk),
                Err(_) if self.memory.grow_within(CHUNK_BYTES, budget) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Chunk::Memory(vec![0; CHUNK_LENGTH].into()))
    }

    fn allocate_on_disk(&mut self, number: usize, options: &SpillOptions) -> io::Result<()> {
        let disk = on_disk(|| rustix::fs::statvfs(&options.dir))?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        let usable = free.saturating_add(DISK_BYTES.load(Relaxed));
        let spare = usable.saturating_sub(options.disk_reserve_bytes);
        let budget = options.disk_bytes_max.min(spare / 3 * 2);
        let exhausted = || {
            let remedy = if budget == options.disk_bytes_max {
                "raise --max-spill-bytes"
            } else {
                "free disk space"
            };
            let reason = format!("its budget of {} MiB is used up; {remedy}", budget >> 20);
            io::Error::new(io::ErrorKind::StorageFull, reason)
        };
        if budget < CHUNK_BYTES {
            return Err(exhausted());
        }
        let disk = match &mut self.disk {
            Some(disk) => disk,
            None => self
                .disk
                .insert(DiskFile::create(&options.dir, &self.tenant)?),
        };
        while !disk.add_chunk(budget)? {
            DiskFile::evict_for(&self.tenant).ok_or_else(exhausted)?;
        }
        // The file covers whole chunks, so that no read ends early.
        let chunks = self.chunks.len().max(number + 1) as u64;
        let extended = disk.access(|file| file.set_len(chunks * CHUNK_BYTES));
        extended.inspect_err(|_| disk.remove_chunk())
    }
}

impl Drop for State {
    fn drop(&mut self) {
        // Closing frees the file's blocks, which is slow for a large file and hangs with the disk.
        // Results are dropped on threads that must not block. If no thread can be started, the
        // closure is dropped here.
        if let Some(disk) = self.disk.take() {
            let closer = thread::Builder::new().name("spill-close".to_owned());
            drop(closer.spawn(move || drop(disk)));
        }
    }
}

impl fmt::Debug for SpillFile {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("SpillFile")
    }
}

/// The number of the chunk that has `offset`, and the position within it.
fn locate(offset: u64) -> (usize, usize) {
    let offset = usize::try_from(offset).expect("all supported platforms have 64 bits");
    (offset / CHUNK_LENGTH, offset % CHUNK_LENGTH)
}

/// Divides `length` bytes at `offset` among chunks. Yields the offset of each piece in the file,
/// and its range within the bytes.
fn pieces(offset: u64, length: usize) -> impl Iterator<Item = (u64, Range<usize>)> {
    let mut end = 0;
    std::iter::from_fn(move || {
        let start = end;
        let at = offset + end as u64;
        end = length.min(start + CHUNK_LENGTH - locate(at).1);
        (start < end).then_some((at, start..end))
    })
}

/// Creates a file and unlinks it immediately, so that its space is freed after a crash.
pub(crate) fn unlinked_file(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.create(true).truncate(true).read(true).write(true);
    let file = on_disk(|| options.mode(0o600).open(path))?;
    on_disk(|| std::fs::remove_file(path))?;
    Ok(file)
}

pub(crate) fn on_disk<T>(call: impl FnOnce() -> T) -> T {
    disk_call(DiskTarget::Temporary, call)
}

/// The unit of both budgets.
const CHUNK_LENGTH: usize = 64 << 10;
const CHUNK_BYTES: u64 = CHUNK_LENGTH as u64;
