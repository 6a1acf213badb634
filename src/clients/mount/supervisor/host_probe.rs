//! Tests whether this host could run the command, on a thread that may hang with its disk.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};
use std::{env, io};

use tokio::sync::watch;

use crate::error::MountError;
use crate::fuse::sessions::spawn;
use crate::path::mount_point::is_mounted;
use crate::supervisor::keeper::start_error;
use crate::vitals::HUNG;

/// Dropping the probe ends its thread.
pub(crate) struct HostProbe(watch::Receiver<Findings>);

#[derive(Clone)]
struct Findings {
    at: Instant,
    /// Since when the disk has failed the test, and why it last has.
    disk: Option<(Instant, String)>,
    program: Option<String>,
    local: LocalDatabases,
}

/// What the command has open outside the mount.
#[derive(Clone)]
struct LocalDatabases {
    searched_at: Instant,
    substitute: Option<PathBuf>,
    newest: Option<(SystemTime, PathBuf)>,
}

impl LocalDatabases {
    fn search() -> Self {
        let local = |path: PathBuf| {
            let main = path.to_str()?.strip_suffix("-shm")?;
            (!is_mounted(&path)).then(|| PathBuf::from(main))
        };
        let paths =
            Vec::from_iter(wallaby_platform::processes::files_of_descendants().filter_map(local));
        let created = |path: &PathBuf| Some((path.metadata().ok()?.created().ok()?, path.clone()));
        Self {
            searched_at: Instant::now(),
            newest: paths.iter().filter_map(created).max(),
            substitute: paths.into_iter().find(|path| is_substitute(path)),
        }
    }
}

impl Findings {
    fn take(file: &File, program: &OsStr, last: Option<Self>) -> Self {
        let failing_since = last.as_ref().and_then(|last| Some(last.disk.as_ref()?.0));
        let local = last
            .map(|last| last.local)
            .filter(|local| local.searched_at.elapsed() < SEARCH_INTERVAL);
        let disk = test_disk(file)
            .err()
            .map(|error| format!("the disk of --cache is unusable: {error}"));
        Self {
            disk: disk.map(|cause| (failing_since.unwrap_or_else(Instant::now), cause)),
            program: find_program(program).err().map(|error| error.to_string()),
            local: local.unwrap_or_else(LocalDatabases::search),
            at: Instant::now(),
        }
    }
}

impl HostProbe {
    pub(crate) fn start(cache: &Path, program: OsString) -> Result<Self, MountError> {
        let file = File::create(cache.join("probe"));
        let file = file.map_err(MountError::io(format!(
            "use {} as --cache",
            cache.display()
        )))?;
        let (sender, findings) = watch::channel(Findings::take(&file, &program, None));
        spawn("probe", move || {
            while !sender.is_closed() {
                std::thread::sleep(INTERVAL);
                let last = sender.borrow().clone();
                sender.send_replace(Findings::take(&file, &program, Some(last)));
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

    /// The local database that the command uses instead of the mount.
    pub(crate) fn substitute(&self) -> Option<PathBuf> {
        self.0.borrow().local.substitute.clone()
    }

    /// The newest local database that the command has open, and when it was created.
    pub(crate) fn newest_database(&self) -> Option<(SystemTime, PathBuf)> {
        self.0.borrow().local.newest.clone()
    }
}

/// Whether a local database lies beside a renamed link to a mount. Applications that suspect
/// corruption append something to the name, and start afresh.
fn is_substitute(database: &Path) -> bool {
    let name = database.to_string_lossy();
    let siblings = database
        .parent()
        .into_iter()
        .flat_map(Path::read_dir)
        .flatten();
    siblings
        .flatten()
        .map(|entry| entry.path())
        .filter(|path| path.to_string_lossy().starts_with(&*name) && path.is_symlink())
        .any(|link| link.canonicalize().is_ok_and(|target| is_mounted(&target)))
}

/// Checks that the interpreter of a script exists, which a moved virtual environment breaks.
fn check_interpreter(program: &Path) -> io::Result<()> {
    let mut start = [0; 256];
    // A program need not be readable.
    let length = File::open(program).and_then(|file| file.read_at(&mut start, 0));
    let start = String::from_utf8_lossy(&start[..length.unwrap_or(0)]);
    let line = start
        .lines()
        .next()
        .and_then(|line| line.strip_prefix("#!"));
    match line.and_then(|line| line.split_whitespace().next()) {
        Some(path) if !Path::new(path).exists() => Err(io::Error::other(format!(
            "its interpreter {path} is missing"
        ))),
        _ => Ok(()),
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
        file if file.is_file() && file.permissions().mode() & 0o111 != 0 => check_interpreter(path),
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
const SEARCH_INTERVAL: Duration = Duration::from_secs(4);
const FREE_BYTES_MIN: u64 = 1 << 20;
