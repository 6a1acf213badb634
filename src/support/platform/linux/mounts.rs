//! Finds, watches and detaches mounted file systems, and examines the files that they will cover.

#![allow(unsafe_code)]

use std::ffi::CString;
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use std::{fs, io};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{AtFlags, CWD, StatxFlags, makedev, statx};

use crate::process_group::F_SETSIG;

pub(crate) fn device_of(path: &Path) -> Option<u64> {
    let found = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::empty()).ok()?;
    Some(makedev(found.stx_dev_major, found.stx_dev_minor))
}

pub(crate) fn wait_for_mount_change(timeout: Duration) {
    let table = fs::File::open("/proc/self/mountinfo");
    let mut changed = Vec::from_iter(table.iter().map(|file| PollFd::new(file, PollFlags::PRI)));
    let _ = poll(&mut changed, timeout.try_into().ok().as_ref());
}

/// The kernel denies a write lease while any other descriptor of the file exists. Returns `None`
/// if this process cannot get leases on it.
pub(crate) fn is_open(path: &Path) -> Option<bool> {
    let file = fs::File::open(path).ok()?;
    // SAFETY: the descriptor is open, and both commands take an integer.
    let is_denied = unsafe {
        // An open during the lease sends a signal, which by default would end this process.
        libc::fcntl(file.as_raw_fd(), F_SETSIG, libc::SIGURG);
        libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, libc::F_WRLCK) == -1
    };
    let is_known = !is_denied || io::Error::last_os_error().kind() == io::ErrorKind::WouldBlock;
    is_known.then_some(is_denied)
}

pub(crate) fn mounted_type(directory: &Path) -> Option<String> {
    type_in(&fs::read("/proc/self/mountinfo").ok()?, directory)
}

/// Searches a table in the format of proc_pid_mountinfo(5). A later mount covers an earlier one.
fn type_in(table: &[u8], directory: &Path) -> Option<String> {
    let mut escaped = Vec::new();
    for &byte in directory.as_os_str().as_bytes() {
        match byte {
            b' ' | b'\t' | b'\n' | b'\\' => escaped.extend(format!("\\{byte:03o}").bytes()),
            _ => escaped.push(byte),
        }
    }
    table.rsplit(|byte| *byte == b'\n').find_map(|line| {
        let mut fields = line.split(|byte| *byte == b' ');
        fields.nth(4).filter(|point| *point == escaped)?;
        let name = fields.skip_while(|field| *field != b"-").nth(1)?;
        Some(String::from_utf8_lossy(name).into_owned())
    })
}

pub(crate) fn detach_mount(directory: &Path) -> io::Result<()> {
    let path = CString::new(directory.as_os_str().as_bytes())?;
    let flags = libc::MNT_FORCE | libc::MNT_DETACH | libc::UMOUNT_NOFOLLOW;
    // SAFETY: the path is terminated.
    if unsafe { libc::umount2(path.as_ptr(), flags) } == 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    if error.kind() != io::ErrorKind::PermissionDenied {
        return Err(error);
    }
    let mut helper = Command::new("fusermount3");
    match helper.args(["-uz", "--"]).arg(directory).output() {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(io::Error::other(
            String::from_utf8_lossy(&output.stderr).trim(),
        )),
        Err(_) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_topmost_mount() {
        let table = b"20 1 8:1 / / rw shared:1 - ext4 /dev/sda1 rw\n\
            31 20 0:40 / /mnt/my\\040db rw - tmpfs tmpfs rw\n\
            32 31 0:41 / /mnt/my\\040db rw shared:7 master:2 - fuse.wallaby wallaby rw\n";
        let find = |directory: &str| type_in(table, directory.as_ref());
        assert_eq!(find("/mnt/my db").as_deref(), Some("fuse.wallaby"));
        assert_eq!(find("/").as_deref(), Some("ext4"));
        assert_eq!(find("/mnt"), None);
    }
}
