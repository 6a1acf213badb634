//! The seccomp filter and its supervisor; see `seccomp_unotify(2)`.
//!
//! A filter applies to the thread that installs it and to that thread's children. A dedicated
//! thread therefore installs it and starts the processes, and the rest of the test is unaffected.

#![allow(unsafe_code)]

use std::ffi::{OsStr, c_long};
use std::fs::{self, File};
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Instant;

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::{Calls, Spawn, State, lock};

/// How a system call names its file.
#[derive(Clone, Copy)]
enum Names {
    Descriptor,
    Path,
    /// A directory's descriptor and a path, which may be empty.
    Both,
}

const FILTERED: &[(c_long, Calls, Names)] = &[
    (libc::SYS_close, Calls::Closes, Names::Descriptor),
    (libc::SYS_fsync, Calls::Syncs, Names::Descriptor),
    (libc::SYS_fdatasync, Calls::Syncs, Names::Descriptor),
    (libc::SYS_pread64, Calls::Reads, Names::Descriptor),
    (libc::SYS_write, Calls::Writes, Names::Descriptor),
    (libc::SYS_pwrite64, Calls::Writes, Names::Descriptor),
    (libc::SYS_ftruncate, Calls::Writes, Names::Descriptor),
    (libc::SYS_fallocate, Calls::Writes, Names::Descriptor),
    (libc::SYS_fstat, Calls::Metadata, Names::Descriptor),
    (libc::SYS_getdents64, Calls::Metadata, Names::Descriptor),
    (libc::SYS_statfs, Calls::Metadata, Names::Path),
    (libc::SYS_statx, Calls::Metadata, Names::Both),
    (libc::SYS_newfstatat, Calls::Metadata, Names::Both),
    (libc::SYS_openat, Calls::Metadata, Names::Both),
    (libc::SYS_unlinkat, Calls::Metadata, Names::Both),
    (libc::SYS_renameat2, Calls::Metadata, Names::Both),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_unlink, Calls::Metadata, Names::Path),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_rename, Calls::Metadata, Names::Path),
];

/// Starts the thread that runs the `commands`, and the supervisor. Both end once the channel has
/// closed and the processes have exited.
pub(super) fn start(state: Arc<Mutex<State>>, commands: mpsc::Receiver<Spawn>) -> Option<()> {
    let (installed, listener) = mpsc::channel();
    std::thread::spawn(move || {
        drop(installed.send(install()));
        for (mut command, spawned) in commands {
            drop(spawned.send(command.spawn()));
        }
    });
    let listener = listener.recv().ok()??;
    std::thread::spawn(move || supervise(&listener, &state));
    Some(())
}

/// Filters the calling thread, and returns the descriptor on which its calls arrive.
fn install() -> Option<OwnedFd> {
    let instruction = |code: u32, k: u32, jf: u8| libc::sock_filter {
        code: u16::try_from(code).expect("BPF codes have 16 bits"),
        jt: 0,
        jf,
        k,
    };
    // The number of the system call is at offset 0.
    let mut program = vec![instruction(
        libc::BPF_LD | libc::BPF_W | libc::BPF_ABS,
        0,
        0,
    )];
    for (number, ..) in FILTERED {
        let number = u32::try_from(*number).ok()?;
        program.push(instruction(libc::BPF_JMP | libc::BPF_JEQ, number, 1));
        program.push(instruction(libc::BPF_RET, libc::SECCOMP_RET_USER_NOTIF, 0));
    }
    program.push(instruction(libc::BPF_RET, libc::SECCOMP_RET_ALLOW, 0));
    let program = libc::sock_fprog {
        len: u16::try_from(program.len()).ok()?,
        filter: program.as_mut_ptr(),
    };
    rustix::thread::set_no_new_privs(true).ok()?;
    let (mode, flags) = (
        libc::SECCOMP_SET_MODE_FILTER,
        libc::SECCOMP_FILTER_FLAG_NEW_LISTENER,
    );
    // SAFETY: the program and its instructions outlive the call.
    let listener = unsafe { libc::syscall(libc::SYS_seccomp, mode, flags, &raw const program) };
    let listener = i32::try_from(listener).ok().filter(|it| *it >= 0)?;
    // SAFETY: the call has returned a new descriptor.
    Some(unsafe { OwnedFd::from_raw_fd(listener) })
}

fn supervise(listener: &OwnedFd, state: &Mutex<State>) {
    // Since Linux 6.6 this flag lets a call hand its CPU to the supervisor, instead of waiting for
    // another CPU. An older kernel rejects the flag, and is only slower.
    let sync_wake_up: libc::c_ulong = 1;
    // SAFETY: this request takes its flags by value.
    unsafe {
        libc::ioctl(
            listener.as_raw_fd(),
            libc::SECCOMP_IOCTL_NOTIF_SET_FLAGS,
            sync_wake_up,
        )
    };
    // The ID of each waiting call, and when it continues.
    let mut held: Vec<(u64, Option<Instant>)> = Vec::new();
    loop {
        let mut polled = [PollFd::new(listener, PollFlags::IN)];
        // An interrupted poll reports no events.
        let _ = poll(&mut polled, (!held.is_empty()).then_some(&TICK));
        let events = polled[0].revents();
        if events.contains(PollFlags::HUP) {
            return;
        }
        let state = lock(state).clone();
        if let Some(call) = events
            .contains(PollFlags::IN)
            .then(|| receive(listener))
            .flatten()
        {
            let fails = |dir| is_affected(Calls::Writes, dir, &call);
            let mut stalls = state.stalls.iter();
            match stalls.find(|stall| is_affected(stall.calls, &stall.path, &call)) {
                Some(stall) => held.push((call.id, stall.delay.map(|it| Instant::now() + it))),
                None if state.failing.as_deref().is_some_and(fails) => {
                    respond(listener, call.id, Some(libc::EIO));
                }
                None if state.lacks_fallocate
                    && c_long::from(call.data.nr) == libc::SYS_fallocate =>
                {
                    respond(listener, call.id, Some(libc::EOPNOTSUPP));
                }
                None => respond(listener, call.id, None),
            }
        }
        held.retain(|(id, until)| {
            let waits =
                !state.stalls.is_empty() && until.is_none_or(|until| until > Instant::now());
            if !waits {
                respond(listener, *id, None);
            }
            waits
        });
    }
}

/// Returns `None` if a signal has interrupted the call meanwhile.
fn receive(listener: &OwnedFd) -> Option<libc::seccomp_notif> {
    // SAFETY: the structure is plain data, and the kernel requires it to be zeroed.
    let mut call: libc::seccomp_notif = unsafe { std::mem::zeroed() };
    let request = libc::SECCOMP_IOCTL_NOTIF_RECV;
    // SAFETY: this request fills in that structure.
    let result = unsafe { libc::ioctl(listener.as_raw_fd(), request, &raw mut call) };
    (result == 0).then_some(call)
}

/// Lets a call run, or return an error. This has no effect if the call was interrupted.
fn respond(listener: &OwnedFd, id: u64, error: Option<i32>) {
    let proceed = u32::try_from(libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE).expect("the flag is 1");
    let response = libc::seccomp_notif_resp {
        id,
        val: 0,
        error: -error.unwrap_or(0),
        flags: if error.is_some() { 0 } else { proceed },
    };
    let request = libc::SECCOMP_IOCTL_NOTIF_SEND;
    // SAFETY: this request reads that structure.
    unsafe { libc::ioctl(listener.as_raw_fd(), request, &raw const response) };
}

fn is_affected(affected: Calls, path: &Path, call: &libc::seccomp_notif) -> bool {
    let number = c_long::from(call.data.nr);
    let Some((_, calls, names)) = FILTERED.iter().find(|it| it.0 == number) else {
        return false;
    };
    let [first, second, ..] = call.data.args;
    let descriptor = || fs::read_link(format!("/proc/{}/fd/{first}", call.pid)).ok();
    let file = || match names {
        Names::Descriptor => descriptor(),
        Names::Path => read_path(call.pid, first),
        Names::Both => read_path(call.pid, second).or_else(descriptor),
    };
    (affected == *calls || (affected == Calls::All && *calls != Calls::Closes))
        && file().is_some_and(|file| file.starts_with(path))
}

/// Reads an absolute path from the memory of a thread.
fn read_path(thread: u32, address: u64) -> Option<PathBuf> {
    let mut bytes = [0; 512];
    let memory = File::open(format!("/proc/{thread}/mem")).ok()?;
    memory.read_at(&mut bytes, address).ok()?;
    let path = bytes.split(|byte| *byte == 0).next()?;
    Some(PathBuf::from(OsStr::from_bytes(path))).filter(|path| path.is_absolute())
}

const TICK: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 5_000_000,
};
