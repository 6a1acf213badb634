//! Records this process's file operations in watched directories, and can make one of them fail.
//!
//! The binary interposes on the libc file functions (`interposed.rs`), so the calls of the Rust
//! standard library and of SQLite all pass through here. No call site can be missed, and the code
//! under test needs no hooks.
//!
//! Each function takes the real system call as a closure. Not recorded: `fallocate` calls that keep
//! the file size, and writes to mapped memory. Only SQLite's WAL-index is mapped, and startup
//! deletes it without reading it.

use std::collections::HashMap;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use rustix::fs::{FileType, fstat, stat};
use rustix::io::Errno;

use crate::trace::Event;

/// The result of a system call.
pub type SyscallResult = Result<usize, Errno>;

/// How a call fails.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum FailureKind {
    /// `EIO`. A write writes half of its bytes, and a sync loses the unsynced data.
    Io,
    /// `ENOSPC`, for calls that need space. A write writes half of its bytes. Other calls succeed.
    Full,
    /// A short write of half of the bytes. Other calls succeed.
    Short,
}

impl FailureKind {
    /// All variants.
    pub const ALL: [Self; 3] = [Self::Io, Self::Full, Self::Short];

    const fn errno(self) -> Option<Errno> {
        match self {
            Self::Io => Some(Errno::IO),
            Self::Full => Some(Errno::NOSPC),
            Self::Short => None,
        }
    }
}

/// A fault to inject into one call.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Fault {
    /// The number of the call among all mutating calls, counted from 1.
    pub call: u64,
    /// How the call fails.
    pub failure_kind: FailureKind,
}

impl FromStr for Fault {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let malformed = || format!("invalid fault {text:?}");
        let (call, failure_kind) = text.split_once(' ').ok_or_else(malformed)?;
        let known = FailureKind::ALL.into_iter();
        Ok(Self {
            call: call.parse().map_err(|_| malformed())?,
            failure_kind: known
                .into_iter()
                .find(|known| format!("{known:?}") == failure_kind)
                .ok_or_else(malformed)?,
        })
    }
}

/// The destination of the trace.
enum Sink {
    Memory(Vec<u8>),
    File(std::fs::File),
}

struct State {
    sink: Sink,
    calls: u64,
    fails_next_sync: bool,
    fault: Option<Fault>,
}

/// A watched directory.
struct Watched {
    prefix: PathBuf,
    state: Mutex<State>,
}

/// The watched file or directory that an open descriptor refers to.
#[derive(Clone)]
enum Target {
    File(Arc<Watched>, u64),
    Directory(Arc<Watched>, String),
}

#[derive(Default)]
struct Registry {
    watched: Vec<Arc<Watched>>,
    targets: HashMap<(u64, u64), Target>,
}

/// Whether any directory is watched. If not, calls are forwarded without taking a lock.
static ACTIVE: AtomicBool = AtomicBool::new(false);
static REGISTRY: RwLock<Option<Registry>> = RwLock::new(None);

/// An in-memory recording, which stops on drop.
pub struct Recording(Arc<Watched>);

/// Starts watching a directory and keeps the trace in memory.
#[must_use]
pub fn watch(directory: &Path, fault: Option<Fault>) -> Recording {
    Recording(start(directory, Sink::Memory(Vec::new()), fault))
}

/// Watches a directory until the process exits, appending the trace to a file.
pub fn watch_into(directory: &Path, trace: std::fs::File, fault: Option<Fault>) {
    let _ = start(directory, Sink::File(trace), fault);
}

/// Makes the next sync in each watched directory fail with an I/O error.
pub fn fail_next_sync() {
    for_each_state(|state| state.fails_next_sync = true);
}

/// Adds [`Event::Reopening`] to every trace.
pub fn record_reopening() {
    for_each_state(|state| state.record(&Event::Reopening));
}

fn for_each_state(change: impl Fn(&mut State)) {
    let registry = REGISTRY.read().unwrap_or_else(PoisonError::into_inner);
    let all: Vec<_> = registry.iter().flat_map(|it| it.watched.clone()).collect();
    drop(registry);
    for watched in all {
        change(&mut watched.lock());
    }
}

fn start(directory: &Path, sink: Sink, fault: Option<Fault>) -> Arc<Watched> {
    let watched = Arc::new(Watched {
        prefix: directory.to_owned(),
        state: Mutex::new(State {
            sink,
            calls: 0,
            fails_next_sync: false,
            fault,
        }),
    });
    let mut registry = REGISTRY.write().unwrap_or_else(PoisonError::into_inner);
    let registry = registry.get_or_insert_default();
    registry.watched.push(Arc::clone(&watched));
    ACTIVE.store(true, Ordering::Release);
    watched
}

impl Recording {
    /// Stops the recording and returns the trace.
    #[must_use]
    pub fn finish(self) -> Vec<u8> {
        let mut state = self.0.lock();
        match &mut state.sink {
            Sink::Memory(bytes) => std::mem::take(bytes),
            Sink::File(_) => unreachable!("a recording is in memory"),
        }
    }
}

impl Drop for Recording {
    fn drop(&mut self) {
        let mut registry = REGISTRY.write().unwrap_or_else(PoisonError::into_inner);
        let registry = registry.get_or_insert_default();
        registry.watched.retain(|it| !Arc::ptr_eq(it, &self.0));
        registry.targets.retain(|_, target| match target {
            Target::File(it, _) | Target::Directory(it, _) => !Arc::ptr_eq(it, &self.0),
        });
        ACTIVE.store(!registry.watched.is_empty(), Ordering::Release);
    }
}

impl Watched {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn relative(&self, path: &Path) -> Option<String> {
        let rest = path.strip_prefix(&self.prefix).ok()?;
        Some(rest.to_str()?.trim_end_matches('/').to_owned())
    }
}

impl State {
    /// Counts a call and returns the failure to inject, if any.
    fn count(&mut self, what: &str) -> Option<FailureKind> {
        self.calls += 1;
        if what == "fsync" && std::mem::take(&mut self.fails_next_sync) {
            let (call, failure_kind) = (self.calls, FailureKind::Io);
            self.fault = Some(Fault { call, failure_kind });
        }
        let fault = self.fault.filter(|fault| fault.call == self.calls)?;
        self.record(&Event::Fault {
            call: format!("{what}, call {}, {:?}", self.calls, fault.failure_kind),
        });
        Some(fault.failure_kind)
    }

    fn record(&mut self, event: &Event) {
        match &mut self.sink {
            Sink::Memory(bytes) => event.encode(bytes),
            Sink::File(file) => {
                let mut bytes = Vec::new();
                event.encode(&mut bytes);
                let mut rest = bytes.as_slice();
                // Use the raw system call, because libc's `write` would re-enter the recorder.
                while !rest.is_empty() {
                    match rustix::io::write(&*file, rest) {
                        Ok(count) => rest = &rest[count..],
                        Err(Errno::INTR) => {}
                        // A gap in the trace would cause false failures.
                        Err(_) => std::process::abort(),
                    }
                }
            }
        }
    }
}

fn is_active() -> bool {
    ACTIVE.load(Ordering::Acquire)
}

fn watched(path: &Path) -> Option<(Arc<Watched>, String)> {
    let registry = REGISTRY.read().unwrap_or_else(PoisonError::into_inner);
    let mut all = registry.as_ref()?.watched.iter();
    all.find_map(|watched| Some((Arc::clone(watched), watched.relative(path)?)))
}

fn target(fd: BorrowedFd<'_>) -> Option<Target> {
    let found = fstat(fd).ok()?;
    let registry = REGISTRY.read().unwrap_or_else(PoisonError::into_inner);
    let targets = &registry.as_ref()?.targets;
    targets.get(&(found.st_dev, found.st_ino)).cloned()
}

/// Returns whether `fd` is a file in a watched directory.
#[must_use]
pub fn is_watched(fd: BorrowedFd<'_>) -> bool {
    is_active() && matches!(target(fd), Some(Target::File(..)))
}

/// Records `open`, and tracks the file if it is in a watched directory.
pub fn open(
    path: &Path,
    creates: bool,
    truncates: bool,
    call: impl FnOnce() -> SyscallResult,
) -> SyscallResult {
    let found = is_active().then(|| watched(path)).flatten();
    let Some((watched, relative)) = found else {
        return call();
    };
    let mut state = watched.lock();
    let existed = stat(path).is_ok();
    if (creates && !existed) || (truncates && existed) {
        let failure_kind = state.count("open");
        if let Some(errno) = failure_kind.and_then(FailureKind::errno) {
            return Err(errno);
        }
    }
    let fd = call()?;
    let Ok(found) = stat(path) else {
        return Ok(fd);
    };
    let inode = found.st_ino;
    let is_file = match FileType::from_raw_mode(found.st_mode) {
        FileType::RegularFile => true,
        FileType::Directory => false,
        _ => return Ok(fd),
    };
    let target = if is_file {
        Target::File(Arc::clone(&watched), inode)
    } else {
        Target::Directory(Arc::clone(&watched), relative.clone())
    };
    let mut registry = REGISTRY.write().unwrap_or_else(PoisonError::into_inner);
    let targets = &mut registry.get_or_insert_default().targets;
    let known = targets.insert((found.st_dev, inode), target).is_some();
    drop(registry);
    let path = relative;
    if is_file && !existed {
        state.record(&Event::Create { path, inode });
    } else if is_file {
        if !known {
            state.record(&Event::Known { path, inode });
        }
        if truncates {
            state.record(&Event::Resize { inode, length: 0 });
        }
    }
    Ok(fd)
}

/// Records `write` and `pwrite`. Without an offset, the file position is used.
pub fn write(
    fd: BorrowedFd<'_>,
    bytes: &[u8],
    offset: Option<u64>,
    call: impl FnOnce(&[u8]) -> SyscallResult,
) -> SyscallResult {
    let found = is_active().then(|| target(fd)).flatten();
    let Some(Target::File(watched, inode)) = found else {
        return call(bytes);
    };
    let mut state = watched.lock();
    let failure_kind = state.count("write");
    let part = match failure_kind {
        Some(_) => &bytes[..bytes.len().div_ceil(2)],
        None => bytes,
    };
    let written = call(part)?;
    let offset = match offset {
        Some(offset) => offset,
        None => rustix::fs::tell(fd)?.saturating_sub(written as u64),
    };
    if written > 0 {
        state.record(&Event::Write {
            inode,
            offset,
            bytes: part[..written].to_vec(),
        });
    }
    match failure_kind.and_then(FailureKind::errno) {
        Some(errno) => Err(errno),
        None => Ok(written),
    }
}

/// Records `ftruncate`.
pub fn resize(
    fd: BorrowedFd<'_>,
    length: u64,
    call: impl FnOnce() -> SyscallResult,
) -> SyscallResult {
    let found = is_active().then(|| target(fd)).flatten();
    let Some(Target::File(watched, inode)) = found else {
        return call();
    };
    let mut state = watched.lock();
    if let Some(errno) = state.count("ftruncate").and_then(FailureKind::errno) {
        return Err(errno);
    }
    let done = call()?;
    state.record(&Event::Resize { inode, length });
    Ok(done)
}

/// Records `fsync` and `fdatasync`.
pub fn sync(fd: BorrowedFd<'_>, call: impl FnOnce() -> SyscallResult) -> SyscallResult {
    let Some(target) = is_active().then(|| target(fd)).flatten() else {
        return call();
    };
    let (Target::File(watched, _) | Target::Directory(watched, _)) = &target;
    let mut state = watched.lock();
    let result = match state.count("fsync").and_then(FailureKind::errno) {
        Some(errno) => Err(errno),
        None => call(),
    };
    let failed = result.is_err();
    state.record(&match &target {
        Target::File(_, inode) => Event::Sync {
            inode: *inode,
            failed,
        },
        Target::Directory(_, path) => Event::SyncDir {
            path: path.clone(),
            failed,
        },
    });
    result
}

/// Records `rename`.
pub fn rename(from: &Path, to: &Path, call: impl FnOnce() -> SyscallResult) -> SyscallResult {
    let found = is_active().then(|| watched(from)).flatten();
    let Some((watched, from)) = found else {
        return call();
    };
    let Some(to) = watched.relative(to) else {
        return call();
    };
    let mut state = watched.lock();
    if state.count("rename") == Some(FailureKind::Io) {
        return Err(Errno::IO);
    }
    let done = call()?;
    state.record(&Event::Rename { from, to });
    Ok(done)
}

/// Records `unlink` and `rmdir`.
pub fn remove(path: &Path, call: impl FnOnce() -> SyscallResult) -> SyscallResult {
    let found = is_active().then(|| watched(path)).flatten();
    // The probe for a frozen file system runs on a timer, and never removes anything.
    let Some((watched, path)) = found.filter(|_| !path.ends_with("freeze.probe")) else {
        return call();
    };
    let mut state = watched.lock();
    if state.count("unlink") == Some(FailureKind::Io) {
        return Err(Errno::IO);
    }
    let done = call()?;
    state.record(&Event::Remove { path });
    Ok(done)
}

/// Records `mkdir`.
pub fn make_dir(path: &Path, call: impl FnOnce() -> SyscallResult) -> SyscallResult {
    let found = is_active().then(|| watched(path)).flatten();
    // Creating the watched directory itself is not recorded.
    let Some((watched, relative)) = found.filter(|(_, relative)| !relative.is_empty()) else {
        return call();
    };
    let mut state = watched.lock();
    if stat(path).is_err()
        && let Some(errno) = state.count("mkdir").and_then(FailureKind::errno)
    {
        return Err(errno);
    }
    let done = call()?;
    state.record(&Event::MakeDir { path: relative });
    Ok(done)
}
