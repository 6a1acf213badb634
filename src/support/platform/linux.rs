//! The implementation for Linux. The crate root documents each function.

mod futex;
mod locks;
mod memory;
mod mounts;

use std::fmt::Display;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::time::Duration;

use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, set_parent_process_death_signal, setpriority_process};
use sd_notify::NotifyState;
use socket2::SockFilter;

use crate::ServiceState;

pub(crate) use futex::prepare_for_many_threads;
pub(crate) use locks::{lock_holder, record_lock_holders};
pub(crate) use memory::{memory_limit_bytes, resident_bytes, threads_max};
pub(crate) use mounts::{detach_mount, device_of, is_open, mounted_type, wait_for_mount_change};

pub(crate) const GO_OS_NAME: &str = "linux";

/// The nice value of a deprioritized thread: about a tenth of the normal CPU share.
const LOW_PRIORITY: i32 = 10;
const LOWEST_PRIORITY: i32 = 19;

pub(crate) fn preallocate(file: &File, range: Range<u64>) -> io::Result<()> {
    let length = range.end - range.start;
    match fallocate(file, FallocateFlags::KEEP_SIZE, range.start, length) {
        Ok(()) | Err(Errno::OPNOTSUPP) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

pub(crate) fn punch_hole(file: &File, range: Range<u64>) -> io::Result<()> {
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    fallocate(file, flags, range.start, range.end - range.start).map_err(io::Error::from)
}

pub(crate) fn evict_from_page_cache(file: &File) {
    let _ = fadvise(file, 0, None, Advice::DontNeed);
}

pub(crate) fn die_with_parent() -> io::Result<()> {
    Ok(set_parent_process_death_signal(Some(Signal::KILL))?)
}

pub(crate) fn deprioritize_thread() {
    // Contrary to POSIX, Linux keeps a nice value for each thread.
    let _ = setpriority_process(None, LOW_PRIORITY);
}

pub(crate) fn thread_id() -> i32 {
    rustix::thread::gettid().as_raw_nonzero().get()
}

pub(crate) fn thread_cpu_time(id: i32) -> Option<Duration> {
    let stat = fs::read_to_string(format!("/proc/self/task/{id}/stat")).ok()?;
    // The time in user mode is the twelfth field after the name, which may contain anything.
    let ticks: u64 = stat
        .rsplit_once(')')?
        .1
        .split_whitespace()
        .nth(11)?
        .parse()
        .ok()?;
    Some(Duration::from_millis(
        ticks * 1000 / rustix::param::clock_ticks_per_second(),
    ))
}

pub(crate) fn deprioritize_other_thread(id: i32, is_lowest: bool) {
    let priority = if is_lowest {
        LOWEST_PRIORITY
    } else {
        LOW_PRIORITY
    };
    let _ = setpriority_process(Pid::from_raw(id), priority);
}

/// Linux has no ceiling below the hard limit.
pub(crate) const fn open_files_max() -> Option<u64> {
    None
}

pub(crate) fn limit_unsent_bytes(socket: BorrowedFd<'_>, bytes_max: u32) -> io::Result<()> {
    socket2::SockRef::from(&socket).set_tcp_notsent_lowat(bytes_max)
}

pub(crate) fn ignore_new_connections(listener: BorrowedFd<'_>) -> io::Result<()> {
    // These are instructions of classic BPF, whose input begins with the TCP header.
    const LOAD_BYTE: u16 = 0x30;
    const JUMP_IF_SET: u16 = 0x45;
    const KEEP_BYTES: u16 = 0x06;
    const FLAGS_OFFSET: u32 = 13;
    const SYN: u32 = 0x02;
    socket2::SockRef::from(&listener).attach_filter(&[
        SockFilter::new(LOAD_BYTE, 0, 0, FLAGS_OFFSET),
        SockFilter::new(JUMP_IF_SET, 0, 1, SYN),
        SockFilter::new(KEEP_BYTES, 0, 0, 0),
        SockFilter::new(KEEP_BYTES, 0, 0, u32::MAX),
    ])
}

pub(crate) fn cpu_time() -> Option<Duration> {
    process_cpu_time("self")
}

pub(crate) fn process_cpu_time(process: impl Display) -> Option<Duration> {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    // The name may contain spaces. utime and stime are the 12th and 13th fields after it.
    let fields = stat.rsplit_once(") ")?.1.split(' ').skip(11).take(2);
    let ticks: u64 = fields.filter_map(|field| field.parse::<u64>().ok()).sum();
    let millis = ticks * 1000 / rustix::param::clock_ticks_per_second();
    Some(Duration::from_millis(millis))
}

pub(crate) fn notify_service_manager(state: ServiceState) -> io::Result<()> {
    sd_notify::notify(&[match state {
        ServiceState::Ready => NotifyState::Ready,
        ServiceState::Stopping => NotifyState::Stopping,
    }])
}
