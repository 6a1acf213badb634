//! Tests whether this host could run the command, on a thread that may hang with its disk.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::Path;
use std::time::{Duration, Instant};
use std::{env, io};

use tokio::sync::watch;

use crate::error::MountError;
use crate::keeper::start_error;
use crate::sessions::spawn;
use crate::vitals::HUNG;

/// Dropping the probe ends its thread.
pub(crate) struct HostProbe(watch::Receiver<Findings>);

struct Findings {
    at: Instant,
    /// Since when the disk has failed the test, and why it last has.
    disk: Option<(Instant, String)>,
    program: Option<String>,
}

impl Findings {
    fn take(file: &File, program: &OsStr, failing_since: Option<Instant>) -> Self {
        let disk = test_disk(file)
            .err()
            .map(|error| format!("the disk of -cache is unusable: {error}"));
        Self {
            disk: disk.map(|cause| (failing_since.unwrap_or_else(Instant::now), cause)),
            program: find_program(program).err().map(|error| error.to_string()),
            at: Instant::now(),
        }
    }
}

impl HostProbe {
    pub(crate) fn start(cache: &Path, program: OsString) -> Result<Self, MountError> {
        let file = File::create(cache.join("probe"));
        let file = file.map_err(MountError::io(format!("use {} as -cache", cache.display())))?;
        let (sender, findings) = watch::channel(Findings::take(&file, &program, None));
        spawn("probe", move || {
            while !sender.is_closed() {
                std::thread::sleep(INTERVAL);
                let failing_since = sender.borrow().disk.as_ref().map(|(since, _)| *since);
                sender.send_replace(Findings::take(&file, &program, failing_since));
            }
        })?;
        Ok(Self(findings))
    }

    /// Why the disk of the cache has failed every test for `time`.
    pub(crate) fn disk_error(&self, time: Duration) -> Option<String> {
        let (since, cause) = self.0.borrow().disk.clone()?;
        (since.elapsed() >= time).then_some(cause)
    }

    /// Reports a test that has lasted for `time`.
    pub(crate) fn stall(&self, time: Duration) -> Option<String> {
        (self.0.borrow().at.elapsed() >= INTERVAL + time).then(|| HUNG.to_owned())
    }

    pub(crate) fn missing_program(&self) -> Option<String> {
        self.0.borrow().program.clone()
    }
}

fn test_disk(file: &File) -> io::Result<()> {
    let disk = rustix::fs::fstatvfs(file)?;
    // Some file systems report no size at all.
    if disk.f_blocks > 0 && disk.f_bavail.saturating_mul(disk.f_frsize) < FREE_BYTES_MIN {
        return Err(rustix::io::Errno::NOSPC.into());
    }
    // A new block also counts against a quota.
    file.set_len(0)?;
    file.write_all_at(&[0], 0)
}

/// Checks that `program` is an executable file, by its path or in a directory of `PATH`.
pub(crate) fn find_program(program: &OsStr) -> Result<(), MountError> {
    let check = |path: &Path| match path.metadata()? {
        file if file.is_file() && file.permissions().mode() & 0o111 != 0 => Ok(()),
        _ => Err(io::Error::other("not an executable file")),
    };
    if program.as_encoded_bytes().contains(&b'/') {
        return check(program.as_ref()).map_err(start_error(program));
    }
    // If `PATH` is not set, the C library searches directories of its own choice, so the program is
    // assumed to exist.
    let is_found = env::var_os("PATH").is_none_or(|directories| {
        env::split_paths(&directories).any(|directory| check(&directory.join(program)).is_ok())
    });
    let missing = || io::Error::new(io::ErrorKind::NotFound, "no such program in PATH");
    is_found
        .then_some(())
        .ok_or_else(missing)
        .map_err(start_error(program))
}

const INTERVAL: Duration = Duration::from_secs(1);
const FREE_BYTES_MIN: u64 = 1 << 20;
