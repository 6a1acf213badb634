//! A child process with a process group of its own, which does not outlive this process.

#![allow(unsafe_code)]

use std::io::{self, PipeReader, PipeWriter};
use std::os::fd::{AsRawFd as _, RawFd};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitStatus};
use std::{mem, ptr};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};

/// Specific to Linux, and missing from the `libc` crate.
pub(crate) const F_SETSIG: libc::c_int = 10;

/// A child process and its descendants. All get a final signal when this value is dropped and, on
/// Linux, when this process dies.
///
/// If stdin is a terminal and this process is in its foreground, the group takes that place.
#[derive(Debug)]
pub struct ProcessGroup {
    child: Child,
    final_signal: Signal,
    has_terminal: bool,
    /// See [`signal_own_group_on_close`].
    _pipe: (PipeReader, PipeWriter),
}

impl ProcessGroup {
    /// Starts `command` as the leader of a new group.
    ///
    /// # Errors
    ///
    /// Fails if the program cannot be executed.
    pub fn spawn(mut command: Command, final_signal: Signal) -> io::Result<Self> {
        let pipe = io::pipe()?;
        let ends = [pipe.0.as_raw_fd(), pipe.1.as_raw_fd()];
        // SAFETY: neither function takes a pointer.
        let has_terminal = unsafe { libc::tcgetpgrp(libc::STDIN_FILENO) == libc::getpgrp() };
        let prepare = move || {
            if has_terminal {
                take_terminal();
                // The shell does not know this group, and could not resume it after Ctrl-Z.
                // SAFETY: no handler is installed.
                unsafe { libc::signal(libc::SIGTSTP, libc::SIG_IGN) };
            }
            ends.into_iter()
                .try_for_each(|end| signal_own_group_on_close(end, final_signal))
        };
        // SAFETY: the closure makes only async-signal-safe calls, and does not allocate.
        let child = unsafe { command.process_group(0).pre_exec(prepare) }.spawn();
        if child.is_err() && has_terminal {
            take_terminal();
        }
        Ok(Self {
            child: child?,
            final_signal,
            has_terminal,
            _pipe: pipe,
        })
    }

    /// The ID of the child process, and of the group.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal to the child process only. Does nothing if that process has exited.
    pub fn signal_child(&self, signal: Signal) {
        let _ = kill_process(Pid::from_child(&self.child), signal);
    }

    /// Sends a signal to every process that remains in the group.
    pub fn signal_all(&self, signal: Signal) {
        let _ = kill_process_group(Pid::from_child(&self.child), signal);
    }

    /// Returns the exit status of the child process, or `None` while that process runs.
    ///
    /// # Errors
    ///
    /// The operating system's error.
    pub fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        self.child.try_wait()
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        self.signal_all(self.final_signal);
        if self.has_terminal {
            take_terminal();
        }
    }
}

/// Makes the process of `command` get SIGTERM when the thread that spawns it ends, so that it can
/// clean up after a parent that was killed. Has no effect on macOS.
pub fn terminate_with_parent(command: &mut Command) {
    let parent = rustix::process::getpid();
    let prepare = move || {
        // Until `exec`, the parent's handler would swallow the signal.
        // SAFETY: no handler is installed.
        unsafe { libc::signal(libc::SIGTERM, libc::SIG_DFL) };
        #[cfg(target_os = "linux")]
        rustix::process::set_parent_process_death_signal(Some(Signal::TERM))?;
        // A parent that has already died causes no signal.
        if rustix::process::getppid() != Some(parent) {
            return Err(rustix::io::Errno::SRCH.into());
        }
        Ok(())
    };
    // SAFETY: the closure makes only async-signal-safe calls, and does not allocate.
    unsafe { command.pre_exec(prepare) };
}

/// Ignores a signal until it gets a handler. Unlike a handler, that outlasts `exec`.
pub fn ignore_signal(signal: Signal) {
    // SAFETY: this action runs no code.
    unsafe { libc::signal(signal.as_raw(), libc::SIG_IGN) };
}

/// Whether this process ignores a signal, as it ignores SIGHUP under `nohup`.
#[must_use]
pub fn ignores_signal(signal: Signal) -> bool {
    // SAFETY: all zeroes are a valid `sigaction`, and without a new action the call only fills it.
    unsafe {
        let mut action: libc::sigaction = mem::zeroed();
        libc::sigaction(signal.as_raw(), ptr::null(), &raw mut action);
        action.sa_sigaction == libc::SIG_IGN
    }
}

/// Moves the caller's process group to the foreground of the terminal on stdin.
fn take_terminal() {
    // SAFETY: a signal set consists of integers, and both sets outlive the calls.
    unsafe {
        let mut blocked = mem::zeroed();
        let mut previous = mem::zeroed();
        // SIGTTOU would stop a caller that is in the background.
        libc::sigaddset(&raw mut blocked, libc::SIGTTOU);
        libc::pthread_sigmask(libc::SIG_BLOCK, &raw const blocked, &raw mut previous);
        libc::tcsetpgrp(libc::STDIN_FILENO, libc::getpgrp());
        libc::pthread_sigmask(libc::SIG_SETMASK, &raw const previous, ptr::null_mut());
    }
}

/// Makes the kernel signal the caller's process group when the other end of a pipe closes.
///
/// The child calls this for both ends before `exec`, after which only the parent has them. When the
/// parent dies, the end that closes first triggers the other. The parent-death signal would miss
/// the child's descendants, and a guard process could be killed together with the parent.
fn signal_own_group_on_close(pipe_end: RawFd, signal: Signal) -> io::Result<()> {
    if cfg!(not(target_os = "linux")) {
        return Ok(());
    }
    // SAFETY: the descriptor is open, and each of these commands takes an integer.
    let is_set = unsafe {
        libc::fcntl(pipe_end, libc::F_SETOWN, -libc::getpgrp()) != -1
            && libc::fcntl(pipe_end, F_SETSIG, signal.as_raw()) != -1
            && libc::fcntl(pipe_end, libc::F_SETFL, libc::O_ASYNC) != -1
    };
    is_set.then_some(()).ok_or_else(io::Error::last_os_error)
}
