//! The implementation for macOS. The crate root documents each function.

#![allow(unsafe_code)]

use std::collections::BTreeSet;
use std::ffi::{CStr, c_int};
use std::fs::File;
use std::ops::Range;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::parent_id;
use std::path::Path;
use std::time::Duration;
use std::{io, mem, ptr, thread};

use rustix::process::{Signal, getpid, kill_process};

use crate::{LockHolder, ServiceState};

pub(crate) const GO_OS_NAME: &str = "darwin";

/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;
const PARENT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The `fallocate` of rustix is no substitute, because it sets the file's size on macOS.
pub(crate) fn preallocate(file: &File, range: Range<u64>) -> io::Result<()> {
    // F_PREALLOCATE takes no range. It adds space after the space that is already allocated.
    let allocated_bytes = file.metadata()?.blocks() * BLOCK_BYTES;
    let missing_bytes = range.end.saturating_sub(allocated_bytes);
    if missing_bytes == 0 {
        return Ok(());
    }
    let mut request = libc::fstore_t {
        fst_flags: libc::F_ALLOCATEALL,
        fst_posmode: libc::F_PEOFPOSMODE,
        fst_offset: 0,
        fst_length: missing_bytes.try_into().map_err(io::Error::other)?,
        fst_bytesalloc: 0,
    };
    // SAFETY: the descriptor is open, and this command takes a pointer to an `fstore_t`.
    if unsafe { libc::fcntl(file.as_raw_fd(), libc::F_PREALLOCATE, &raw mut request) } != -1 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    match error.raw_os_error() {
        // APFS is reported to reject some valid requests with EINVAL.
        Some(libc::ENOTSUP | libc::EINVAL) => Ok(()),
        _ => Err(error),
    }
}

pub(crate) fn punch_hole(file: &File, range: Range<u64>) -> io::Result<()> {
    // F_PUNCHHOLE accepts only whole blocks.
    let block_bytes = file.metadata()?.blksize();
    let start = range.start.next_multiple_of(block_bytes);
    let length = range.end.saturating_sub(start) / block_bytes * block_bytes;
    let request = libc::fpunchhole_t {
        fp_flags: 0,
        reserved: 0,
        fp_offset: start.cast_signed(),
        fp_length: length.cast_signed(),
    };
    // SAFETY: the descriptor is open, and this command takes a pointer to an `fpunchhole_t`.
    match unsafe { libc::fcntl(file.as_raw_fd(), libc::F_PUNCHHOLE, &raw const request) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

pub(crate) const fn evict_from_page_cache(_: &File) {}

pub(crate) const fn prepare_for_many_threads() {}

/// F_GETLK also reports `flock` locks on macOS, with a process ID of -1.
pub(crate) fn lock_holder(path: &Path) -> Option<LockHolder> {
    let file = File::open(path).ok()?;
    let mut lock = libc::flock {
        l_start: 0,
        l_len: 0,
        l_pid: 0,
        l_type: libc::F_WRLCK,
        l_whence: libc::SEEK_SET.try_into().ok()?,
    };
    // SAFETY: the descriptor is open, and this command takes a pointer to a `flock`.
    let result = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_GETLK, &raw mut lock) };
    let is_locked = result != -1 && lock.l_type != libc::F_UNLCK;
    is_locked.then(|| LockHolder(lock.l_pid.try_into().ok()))
}

pub(crate) fn record_lock_holders(_: &Path, _: Range<u64>) -> BTreeSet<u32> {
    BTreeSet::new()
}

/// macOS has no parent-death signal, so a thread waits until the process has a new parent.
pub(crate) fn die_with_parent() -> io::Result<()> {
    let parent = parent_id();
    let watch = move || {
        while parent_id() == parent {
            thread::sleep(PARENT_POLL_INTERVAL);
        }
        kill_process(getpid(), Signal::KILL).expect("a process may signal itself");
    };
    let builder = thread::Builder::new().name("wallaby-parent".to_owned());
    builder.spawn(watch).map(drop)
}

/// `setpriority` is no substitute, because it would slow down the whole process on macOS.
pub(crate) fn deprioritize_thread() {
    // SAFETY: the function takes no pointers and affects only the calling thread.
    unsafe { libc::pthread_set_qos_class_self_np(libc::qos_class_t::QOS_CLASS_UTILITY, 0) };
}

pub(crate) const fn thread_id() -> i32 {
    0
}

pub(crate) const fn thread_cpu_time(_: i32) -> Option<std::time::Duration> {
    None
}

/// Only a thread itself can lower its class of service.
pub(crate) const fn deprioritize_other_thread(_: i32, _: bool) {}

/// The lowest value of `kern.num_taskthreads` on any Mac.
pub(crate) const fn threads_max() -> Option<u64> {
    Some(2048)
}

/// The hard limit is usually infinite on macOS, but the kernel enforces this ceiling.
pub(crate) fn open_files_max() -> Option<u64> {
    sysctl(c"kern.maxfilesperproc")
}

pub(crate) fn memory_limit_bytes() -> Option<u64> {
    sysctl(c"hw.memsize")
}

pub(crate) fn resident_bytes() -> Option<u64> {
    // SAFETY: the structure consists of integers.
    let mut task: libc::proc_taskinfo = unsafe { mem::zeroed() };
    let size = c_int::try_from(size_of_val(&task)).ok()?;
    let process = getpid().as_raw_nonzero().get();
    let buffer = (&raw mut task).cast();
    // SAFETY: the buffer has `size` bytes and the type that this flavor fills.
    let filled = unsafe { libc::proc_pidinfo(process, libc::PROC_PIDTASKINFO, 0, buffer, size) };
    (filled == size).then_some(task.pti_resident_size)
}

pub(crate) fn limit_unsent_bytes(_: std::os::fd::BorrowedFd<'_>, _: u32) -> io::Result<()> {
    Ok(())
}

pub(crate) fn ignore_new_connections(_: std::os::fd::BorrowedFd<'_>) -> io::Result<()> {
    Ok(())
}

pub(crate) fn cpu_time() -> Option<Duration> {
    // SAFETY: the structure consists of integers.
    let mut time: libc::timespec = unsafe { mem::zeroed() };
    // SAFETY: `time` is a valid out-pointer.
    if unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &raw mut time) } != 0 {
        return None;
    }
    let seconds = time.tv_sec.try_into();
    let nanos = time.tv_nsec.try_into();
    Some(Duration::new(seconds.ok()?, nanos.ok()?))
}

pub(crate) fn process_cpu_time(_: u32) -> Option<Duration> {
    None
}

pub(crate) fn mounted_type(_: &Path) -> Option<String> {
    None
}

pub(crate) fn detach_mount(_: &Path) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(crate) const fn device_of(_: &Path) -> Option<u64> {
    None
}

pub(crate) fn wait_for_mount_change(timeout: Duration) {
    thread::sleep(timeout);
}

pub(crate) const fn is_open(_: &Path) -> Option<bool> {
    None
}

/// launchd has no readiness protocol.
pub(crate) fn notify_service_manager(_: ServiceState) -> io::Result<()> {
    Ok(())
}

/// Reads a non-negative kernel variable of 32 or 64 bits.
fn sysctl(name: &CStr) -> Option<u64> {
    // All Macs are little-endian, so a 32-bit value fills the low half.
    let mut bytes = [0; 8];
    let mut size = bytes.len();
    let buffer = bytes.as_mut_ptr().cast();
    // SAFETY: the name is terminated, the buffer has `size` bytes, and no new value is passed.
    let result =
        unsafe { libc::sysctlbyname(name.as_ptr(), buffer, &raw mut size, ptr::null_mut(), 0) };
    (result == 0).then_some(u64::from_le_bytes(bytes))
}
