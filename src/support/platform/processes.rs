//! Inspects and ends processes through `/proc`. On macOS, these functions find no process.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, test_kill_process, wait};

/// A path that executes this program, even if its file has been replaced or deleted.
pub const OWN_PROGRAM: &str = "/proc/self/exe";

/// The ID of the process that has this thread. A thread that cannot be found stands for itself.
#[must_use]
pub fn process_of(thread: u32) -> u32 {
    *status_field(thread, "Tgid:").first().unwrap_or(&thread)
}

/// Whether `ancestor` has started `process`, directly or through others.
#[must_use]
pub fn is_descendant(process: u32, ancestor: u32) -> bool {
    let parent = |id: &u32| status_field(*id, "PPid:").first().copied();
    std::iter::successors(parent(&process), parent).any(|id| id == ancestor)
}

/// Whether a process is invisible to this one, or in a nested PID namespace.
#[must_use]
pub fn is_in_other_container(process: u32) -> bool {
    let depth = |id| status_field(id, "NSpid:").len();
    depth(process) != depth(std::process::id())
}

fn status_field(id: u32, name: &str) -> Vec<u32> {
    let status = fs::read(format!("/proc/{id}/status")).unwrap_or_default();
    let status = String::from_utf8_lossy(&status);
    let values = status.lines().find_map(|line| line.strip_prefix(name));
    let values = values.unwrap_or_default().split_whitespace();
    values.filter_map(|value| value.parse().ok()).collect()
}

/// Makes this process the parent of its descendants whose own parent exits.
///
/// # Errors
///
/// Fails if the system rejects the request.
pub fn adopt_orphans() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
    Ok(())
}

/// Reaps one child process that has exited, and returns its ID and its status.
#[must_use]
pub fn reap_child() -> Option<(u32, ExitStatus)> {
    let (id, status) = wait(WaitOptions::NOHANG).ok()??;
    Some((
        id.as_raw_pid().unsigned_abs(),
        ExitStatus::from_raw(status.as_raw()),
    ))
}

/// Kills and reaps all descendants of a process that has called [`adopt_orphans`]. Returns whether
/// they have ended within `timeout`. Blocks.
#[must_use]
pub fn kill_descendants(timeout: Duration) -> bool {
    let deadline = Instant::now() + timeout;
    while Instant::now() < deadline {
        match wait(WaitOptions::NOHANG) {
            Ok(Some(_)) => continue,
            Ok(None) => {}
            Err(_) => return true,
        }
        // Children alone are not enough, because one that waits for a disk keeps its own children.
        for id in descendants() {
            let _ = kill_process(id, Signal::KILL);
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    false
}

fn descendants() -> impl Iterator<Item = Pid> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let descendants = ids.filter(|id| is_descendant(*id, std::process::id()));
    descendants.filter_map(|id: u32| Pid::from_raw(id.cast_signed()))
}

/// The IDs of the descendants that this process may not signal.
pub fn unkillable_descendants() -> impl Iterator<Item = u32> {
    descendants()
        .filter(|id| test_kill_process(*id) == Err(rustix::io::Errno::PERM))
        .map(|id| id.as_raw_pid().unsigned_abs())
}

/// The paths that the descendants have open, as far as this process may see them.
pub fn files_of_descendants() -> impl Iterator<Item = PathBuf> {
    let tables = descendants().flat_map(|id| fs::read_dir(format!("/proc/{}/fd", id.as_raw_pid())));
    tables.flatten().flat_map(|entry| entry?.path().read_link())
}

/// Overwrites the arguments and the `NAME=VALUE` entries of the environment that match, except for
/// the name. Then denies other processes of the same user access to this one's memory. No other
/// thread may read the environment meanwhile.
///
/// # Errors
///
/// Fails if `/proc` is unavailable.
pub fn conceal_secrets(is_secret: impl Fn(&str) -> bool) -> io::Result<()> {
    let overwritten = overwrite_secrets(is_secret);
    #[cfg(target_os = "linux")]
    rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable)?;
    overwritten
}

fn overwrite_secrets(is_secret: impl Fn(&str) -> bool) -> io::Result<()> {
    let stat = fs::read_to_string("/proc/self/stat")?;
    let (_, fields) = stat.rsplit_once(") ").unwrap_or_default();
    let memory = File::options().write(true).open("/proc/self/mem")?;
    // These are the fields `arg_start` and `env_start` of proc_pid_stat(5), counted from `state`.
    for (file, field) in [("cmdline", 45), ("environ", 47)] {
        let start = fields.split(' ').nth(field).unwrap_or_default();
        let start = start.parse().map_err(io::Error::other)?;
        let mut bytes = fs::read(format!("/proc/self/{file}"))?;
        for entry in bytes.split_mut(|byte| *byte == 0) {
            if is_secret(&String::from_utf8_lossy(entry)) {
                let equals = entry.iter().position(|byte| *byte == b'=');
                let name_bytes = equals.filter(|_| file == "environ").map_or(0, |at| at + 1);
                entry[name_bytes..].fill(b'x');
            }
        }
        memory.write_all_at(&bytes, start)?;
    }
    Ok(())
}
