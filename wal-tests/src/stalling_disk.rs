//! Makes the file operations of an unmodified process hang, slow down or fail.
//!
//! The process runs under a seccomp filter that hands its file system calls to a thread of the
//! test. That thread lets each call continue, at once or later. Unlike libc interposition, this
//! also covers raw system calls, and it needs no privileges. It does not cover memory-mapped files.

#[cfg(target_os = "linux")]
mod seccomp;

use std::io;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::Duration;

/// A class of system calls.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Calls {
    /// All of the others except `Closes`.
    All,
    /// `close`, which waits for the disk only if the file was removed.
    Closes,
    /// Opening, inspecting, renaming and removing files, and `statfs`.
    Metadata,
    /// Positional reads.
    Reads,
    /// `fsync` and `fdatasync`.
    Syncs,
    /// Writing, resizing and preallocating.
    Writes,
}

/// Which calls wait, and for how long.
#[derive(Clone, Debug)]
pub struct Stall {
    /// The affected calls.
    pub calls: Calls,
    /// The affected file, or the directory of the affected files.
    pub path: PathBuf,
    /// The delay of each call. `None` holds the calls until the stall is removed.
    pub delay: Option<Duration>,
}

/// Starts processes whose file operations can be stalled. Dropping it kills them.
#[derive(Debug)]
pub struct StallingDisk {
    state: Arc<Mutex<State>>,
    commands: mpsc::Sender<Spawn>,
}

#[derive(Clone, Debug, Default)]
struct State {
    stalls: Vec<Stall>,
    /// The directory in which writes fail.
    failing: Option<PathBuf>,
    lacks_fallocate: bool,
}

type Spawn = (Command, mpsc::Sender<io::Result<Child>>);

impl StallingDisk {
    /// Returns `None` if the system has no seccomp notifications.
    #[must_use]
    pub fn start() -> Option<Self> {
        let (state, (commands, queue)) = (Arc::default(), mpsc::channel());
        #[cfg(target_os = "linux")]
        let is_started = seccomp::start(Arc::clone(&state), queue).is_some();
        #[cfg(not(target_os = "linux"))]
        let is_started = Some(queue).is_none();
        is_started.then_some(Self { state, commands })
    }

    /// Starts a process.
    ///
    /// # Errors
    ///
    /// As [`Command::spawn`].
    pub fn spawn(&self, command: Command) -> io::Result<Child> {
        let (spawned, child) = mpsc::channel();
        // If the thread has exited, the channel of the reply closes.
        drop(self.commands.send((command, spawned)));
        child.recv().map_err(io::Error::other)?
    }

    /// Replaces all faults. `None` also releases the calls that are waiting.
    pub fn set(&self, stall: Option<Stall>) {
        let mut state = lock(&self.state);
        state.stalls = Vec::from_iter(stall);
        state.failing = None;
    }

    /// Adds a stall to the present faults.
    pub fn add(&self, stall: Stall) {
        lock(&self.state).stalls.push(stall);
    }

    /// Imitates a file system that can neither preallocate nor punch holes.
    pub fn disable_fallocate(&self) {
        lock(&self.state).lacks_fallocate = true;
    }

    /// Makes the writes to the files in a directory fail with an I/O error.
    pub fn fail_writes(&self, dir: PathBuf) {
        lock(&self.state).failing = Some(dir);
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}
