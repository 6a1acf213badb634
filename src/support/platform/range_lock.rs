//! POSIX record locks on part of a file. rustix locks only whole files.

#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd as _;

/// The `fcntl` type of a shared lock. Its value and its C type differ between systems.
pub const READ_LOCK: i32 = libc::F_RDLCK as _;
/// The `fcntl` type of an exclusive lock.
pub const WRITE_LOCK: i32 = libc::F_WRLCK as _;
/// The `fcntl` type that releases a lock.
pub const UNLOCK: i32 = libc::F_UNLCK as _;

/// The state of a byte range under POSIX record locks, which SQLite's Unix VFS uses.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum RangeLock {
    /// Other processes may also hold shared locks.
    Shared,
    /// No other process may hold a lock.
    Exclusive,
    /// This process holds no lock.
    Unlocked,
}

/// Sets this process's lock on a byte range. An empty range extends without end. Returns `false` if
/// another process has a conflicting lock.
///
/// # Errors
///
/// The operating system's error.
#[allow(
    trivial_numeric_casts,
    clippy::cast_possible_truncation,
    clippy::unnecessary_cast
)]
pub fn lock_range(file: &File, bytes: Range<u32>, lock: RangeLock) -> io::Result<bool> {
    // SAFETY: `flock` has only integer fields. Their order and types differ between platforms.
    let mut request: libc::flock = unsafe { std::mem::zeroed() };
    request.l_type = match lock {
        RangeLock::Shared => libc::F_RDLCK,
        RangeLock::Exclusive => libc::F_WRLCK,
        RangeLock::Unlocked => libc::F_UNLCK,
    } as libc::c_short;
    request.l_whence = libc::SEEK_SET as libc::c_short;
    request.l_start = bytes.start.into();
    request.l_len = (bytes.end - bytes.start).into();
    // SAFETY: the descriptor is open, and `F_SETLK` only reads the structure.
    if unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLK, &raw const request) } == 0 {
        return Ok(true);
    }
    let error = io::Error::last_os_error();
    match error.raw_os_error() {
        Some(libc::EAGAIN | libc::EACCES) => Ok(false),
        _ => Err(error),
    }
}
