//! Interposes on the libc functions that modify files.
//!
//! A binary includes this module with `#[path]`. It is not part of the library, because it would
//! then affect every test. The linker resolves `write`, `fsync` and the other functions to these
//! definitions before libc's, including the calls from SQLite and the Rust standard library. Each
//! function passes the call to `wal_tests::recorder`, with a closure that makes the raw system
//! call.
//!
//! `open` is variadic in C. On the supported 64-bit platforms, its third argument is passed like an
//! ordinary argument. If the caller omitted it, the value is garbage and the kernel ignores it.

#![allow(unsafe_code)]

use std::ffi::{CStr, OsStr, c_char, c_int, c_long, c_uint, c_void};
use std::os::fd::BorrowedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use libc::{iovec, mode_t, off_t, size_t, ssize_t};
use rustix::io::Errno;
use wal_tests::recorder::{self, SyscallResult};

#[cfg(not(target_pointer_width = "64"))]
compile_error!("libc interposition requires 64-bit Linux");

/// Makes a raw system call and returns a `SyscallResult`.
macro_rules! system {
    ($number:ident $(, $argument:expr)*) => {{
        // SAFETY: the arguments come from the caller of the libc function, whose contract is the
        // same as the system call's.
        kernel(unsafe { libc::syscall(libc::$number $(, $argument)*) })
    }};
}

fn kernel(result: c_long) -> SyscallResult {
    usize::try_from(result).map_err(|_| {
        let error = std::io::Error::last_os_error().raw_os_error();
        Errno::from_raw_os_error(error.unwrap_or(libc::EIO))
    })
}

/// Converts a result to the libc convention: the count, or -1 with `errno` set.
fn to_ssize(result: SyscallResult) -> ssize_t {
    match result {
        Ok(count) => ssize_t::try_from(count).unwrap_or(ssize_t::MAX),
        Err(errno) => {
            // SAFETY: the address of this thread's own errno is always valid.
            unsafe { *libc::__errno_location() = errno.raw_os_error() };
            -1
        }
    }
}

fn to_int(result: SyscallResult) -> c_int {
    c_int::try_from(to_ssize(result)).unwrap_or(c_int::MAX)
}

/// # Safety
///
/// `path` is a C string that lives for the call.
unsafe fn path<'a>(path: *const c_char) -> &'a Path {
    // SAFETY: guaranteed by the caller.
    Path::new(OsStr::from_bytes(
        unsafe { CStr::from_ptr(path) }.to_bytes(),
    ))
}

/// Borrows a file descriptor. Returns `None` if `fd` is negative.
fn descriptor<'a>(fd: c_int) -> Option<BorrowedFd<'a>> {
    // SAFETY: the descriptor is borrowed only for the call, during which the caller keeps it open.
    // A closed descriptor only makes system calls fail.
    (fd >= 0).then(|| unsafe { BorrowedFd::borrow_raw(fd) })
}

/// # Safety
///
/// Same contract as `open(2)`.
unsafe fn open_any(dir: c_int, name: *const c_char, flags: c_int, mode: c_uint) -> c_int {
    let call = || system!(SYS_openat, dir, name, flags, mode);
    // SAFETY: the caller guarantees a C string.
    let name = unsafe { path(name) };
    if !name.is_absolute() {
        return to_int(call());
    }
    let (creates, truncates) = (flags & libc::O_CREAT != 0, flags & libc::O_TRUNC != 0);
    to_int(recorder::open(name, creates, truncates, call))
}

/// # Safety
///
/// Same contract as `open(2)`.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn open(name: *const c_char, flags: c_int, mode: c_uint) -> c_int {
    // SAFETY: guaranteed by the caller.
    unsafe { open_any(libc::AT_FDCWD, name, flags, mode) }
}

/// # Safety
///
/// Same contract as `open(2)`.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn open64(name: *const c_char, flags: c_int, mode: c_uint) -> c_int {
    // SAFETY: guaranteed by the caller.
    unsafe { open_any(libc::AT_FDCWD, name, flags, mode) }
}

/// # Safety
///
/// Same contract as `openat(2)`.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn openat64(
    dir: c_int,
    name: *const c_char,
    flags: c_int,
    mode: c_uint,
) -> c_int {
    // SAFETY: guaranteed by the caller.
    unsafe { open_any(dir, name, flags, mode) }
}

/// # Safety
///
/// Same contract as `write(2)`.
unsafe fn write_any(
    fd: c_int,
    bytes: *const c_void,
    count: size_t,
    offset: Option<off_t>,
) -> ssize_t {
    let call = |part: &[u8]| {
        let (bytes, count) = (part.as_ptr(), part.len());
        match offset {
            Some(offset) => system!(SYS_pwrite64, fd, bytes, count, offset),
            None => system!(SYS_write, fd, bytes, count),
        }
    };
    let whole = if bytes.is_null() {
        &[]
    } else {
        // SAFETY: the caller guarantees `count` readable bytes.
        unsafe { std::slice::from_raw_parts(bytes.cast::<u8>(), count) }
    };
    to_ssize(match descriptor(fd) {
        Some(borrowed) => {
            let offset = offset.and_then(|offset| u64::try_from(offset).ok());
            recorder::write(borrowed, whole, offset, call)
        }
        None => call(whole),
    })
}

/// # Safety
///
/// Same contract as `write(2)`.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn write(fd: c_int, bytes: *const c_void, count: size_t) -> ssize_t {
    // SAFETY: guaranteed by the caller.
    unsafe { write_any(fd, bytes, count, None) }
}

/// # Safety
///
/// Same contract as `pwrite(2)`.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn pwrite(
    fd: c_int,
    bytes: *const c_void,
    count: size_t,
    offset: off_t,
) -> ssize_t {
    // SAFETY: guaranteed by the caller.
    unsafe { write_any(fd, bytes, count, Some(offset)) }
}

/// # Safety
///
/// Same contract as `pwrite(2)`.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn pwrite64(
    fd: c_int,
    bytes: *const c_void,
    count: size_t,
    offset: off_t,
) -> ssize_t {
    // SAFETY: guaranteed by the caller.
    unsafe { write_any(fd, bytes, count, Some(offset)) }
}

/// For a watched file, writes only the first non-empty buffer, which is a valid short write.
///
/// # Safety
///
/// Same contract as `writev(2)`.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn writev(fd: c_int, parts: *const iovec, count: c_int) -> ssize_t {
    let is_file = descriptor(fd).is_some_and(recorder::is_watched);
    if !is_file || count < 1 {
        return to_ssize(system!(SYS_writev, fd, parts, count));
    }
    // SAFETY: the caller guarantees `count` valid buffers.
    unsafe {
        let parts = std::slice::from_raw_parts(parts, usize::try_from(count).unwrap_or(0));
        let first = parts.iter().find(|part| part.iov_len > 0);
        first.map_or(0, |part| write(fd, part.iov_base, part.iov_len))
    }
}

/// Always fails with `ENOSYS`, so that file copies fall back to recorded reads and writes.
#[unsafe(no_mangle)]
pub(crate) extern "C" fn copy_file_range() -> ssize_t {
    to_ssize(Err(Errno::NOSYS))
}

#[unsafe(no_mangle)]
pub(crate) extern "C" fn ftruncate(fd: c_int, length: off_t) -> c_int {
    let call = || system!(SYS_ftruncate, fd, length);
    to_int(match (descriptor(fd), u64::try_from(length)) {
        (Some(fd), Ok(length)) => recorder::resize(fd, length, call),
        _ => call(),
    })
}

#[unsafe(no_mangle)]
pub(crate) extern "C" fn ftruncate64(fd: c_int, length: off_t) -> c_int {
    ftruncate(fd, length)
}

#[unsafe(no_mangle)]
pub(crate) extern "C" fn fsync(fd: c_int) -> c_int {
    let call = || system!(SYS_fsync, fd);
    to_int(descriptor(fd).map_or_else(call, |fd| recorder::sync(fd, call)))
}

#[unsafe(no_mangle)]
pub(crate) extern "C" fn fdatasync(fd: c_int) -> c_int {
    let call = || system!(SYS_fdatasync, fd);
    to_int(descriptor(fd).map_or_else(call, |fd| recorder::sync(fd, call)))
}

/// # Safety
///
/// Same contract as `rename(2)`.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn rename(from: *const c_char, to: *const c_char) -> c_int {
    let here = libc::AT_FDCWD;
    let call = || system!(SYS_renameat2, here, from, here, to, 0);
    // SAFETY: the caller guarantees two C strings.
    to_int(unsafe { recorder::rename(path(from), path(to), call) })
}

/// # Safety
///
/// Same contract as `unlink(2)`.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn unlink(name: *const c_char) -> c_int {
    let call = || system!(SYS_unlinkat, libc::AT_FDCWD, name, 0);
    // SAFETY: the caller guarantees a C string.
    to_int(unsafe { recorder::remove(path(name), call) })
}

/// # Safety
///
/// Same contract as `rmdir(2)`.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn rmdir(name: *const c_char) -> c_int {
    let call = || system!(SYS_unlinkat, libc::AT_FDCWD, name, libc::AT_REMOVEDIR);
    // SAFETY: the caller guarantees a C string.
    to_int(unsafe { recorder::remove(path(name), call) })
}

/// # Safety
///
/// Same contract as `mkdir(2)`.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn mkdir(name: *const c_char, mode: mode_t) -> c_int {
    let call = || system!(SYS_mkdirat, libc::AT_FDCWD, name, mode);
    // SAFETY: the caller guarantees a C string.
    to_int(unsafe { recorder::make_dir(path(name), call) })
}
