//! Scratch directories for tests, and their cleanup.
//!
//! A killed process cannot clean up, so each run starts a sweeper: a shell process that waits for
//! the run to exit and then removes every directory that was not [kept](keep).

use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, UNIX_EPOCH};
use std::{env, fs, io};

/// The scratch directories of a test run or of a single test.
#[derive(Clone, Debug)]
pub struct Scratch {
    /// A directory on disk, where fsync has realistic latency.
    pub disk: PathBuf,
    /// A directory in memory, where fsync is free. On disk if `/dev/shm` is too small.
    pub memory: PathBuf,
}

impl Scratch {
    /// Returns the directories that the parent process [passed](Self::give) to this process.
    #[must_use]
    pub fn given() -> Option<Self> {
        Some(Self {
            disk: env::var_os(DISK)?.into(),
            memory: env::var_os(MEMORY)?.into(),
        })
    }

    /// Creates directories that are removed when this process exits. Also removes directories kept
    /// by earlier runs: after an hour in memory, and after a day on disk.
    ///
    /// # Errors
    ///
    /// Fails if the directories cannot be created or the sweeper cannot be started.
    pub fn open() -> io::Result<Self> {
        let all = Self::of_user()?;
        clear(&all.memory, Duration::from_secs(3600));
        clear(&all.disk, Duration::from_secs(24 * 3600));
        // The process ID alone is not unique: IDs are reused, and containers can share a directory.
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() % 1_000_000;
        let own = all.subdirectory(&format!("{}.{now}", std::process::id()))?;
        let sweeper = Command::new("sh")
            .args(["-c", include_str!("sweeper.sh"), "sweeper"])
            .args(own.both())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            // A separate process group survives signals sent to the whole test run.
            .process_group(0)
            .spawn()?;
        // Keep the sweeper's stdin open until this process exits.
        std::mem::forget(sweeper);
        Ok(own)
    }

    fn of_user() -> io::Result<Self> {
        let user = user_id()?;
        // The default directory of macOS is too long for the paths of Unix sockets below it.
        let temporary = if cfg!(target_os = "macos") {
            PathBuf::from("/tmp")
        } else {
            env::temp_dir()
        };
        let temporary = temporary.canonicalize()?;
        let name = format!("wallaby-memory-{user}");
        let memory = Some(Path::new("/dev/shm").join(&name));
        let memory = memory.filter(|it| fs::create_dir_all(it).is_ok() && has_free_space(it));
        let all = Self {
            disk: temporary.join(format!("wallaby-tests-{user}")),
            memory: memory.unwrap_or_else(|| temporary.join(name)),
        };
        for dir in all.both() {
            fs::create_dir_all(dir)?;
            // Another user could have planted a symlink to files that must not be removed.
            if fs::symlink_metadata(dir)?.uid() != user {
                let dir = dir.display();
                return Err(io::Error::other(format!("{dir} is owned by another user")));
            }
        }
        Ok(all)
    }

    /// Creates a subdirectory with this name in both directories.
    ///
    /// # Errors
    ///
    /// Fails if a directory cannot be created.
    pub fn subdirectory(&self, name: &str) -> io::Result<Self> {
        let [disk, memory] = self.both().map(|dir| dir.join(name));
        fs::create_dir_all(&disk)?;
        fs::create_dir_all(&memory)?;
        Ok(Self { disk, memory })
    }

    /// Sets the environment so that a command and its descendants use these directories.
    pub fn give(&self, command: &mut Command) {
        command.env("TMPDIR", &self.disk);
        command.env(DISK, self.disk.join(""));
        command.env(MEMORY, &self.memory);
    }

    /// The environment entry prefix that identifies all processes using these directories or their
    /// subdirectories.
    #[must_use]
    pub fn mark(&self) -> String {
        format!("{DISK}={}/", self.disk.display())
    }

    /// Removes both directories recursively.
    ///
    /// # Errors
    ///
    /// Fails if any file cannot be removed.
    pub fn remove(&self) -> io::Result<()> {
        fs::remove_dir_all(&self.disk).and(fs::remove_dir_all(&self.memory))
    }

    /// [Keeps](keep) the non-empty directories and returns one message line for each.
    #[must_use]
    pub fn keep(&self) -> String {
        let used = self.both().into_iter();
        let used = used.filter(|dir| fs::remove_dir(dir).is_err());
        let lines = used.map(|dir| {
            keep(dir);
            format!("\ntest files kept in {}", dir.display())
        });
        lines.collect()
    }

    fn both(&self) -> [&Path; 2] {
        [&self.disk, &self.memory]
    }
}

/// Marks a directory so that the sweeper leaves it for debugging a failed test.
pub fn keep(dir: &Path) {
    if let Err(error) = fs::write(dir.join(".kept"), "") {
        eprintln!("cannot keep {}: {error}", dir.display());
    }
}

/// Removes the directories of finished runs that have not been modified for `age_min`.
fn clear(all: &Path, age_min: Duration) {
    for run in fs::read_dir(all).into_iter().flatten().flatten() {
        let changed = run.metadata().and_then(|it| it.modified());
        let is_old = changed.is_ok_and(|it| it.elapsed().unwrap_or_default() >= age_min);
        if is_old && !is_running(&run.path()) {
            // Another run may be removing the same directory.
            drop(fs::remove_dir_all(run.path()));
        }
    }
}

/// Whether the process that a run's directory is named after still exists.
fn is_running(run: &Path) -> bool {
    let mut probe = Command::new("sh");
    probe.args(["-c", "kill -0 \"$0\""]);
    let probed = probe.arg(run.file_stem().unwrap_or_default()).output();
    probed.map_or(true, |probed| probed.status.success())
}

/// The effective user ID of this process.
fn user_id() -> io::Result<u32> {
    let output = Command::new("id").arg("-u").output()?;
    let id = String::from_utf8_lossy(&output.stdout).trim().parse();
    id.map_err(io::Error::other)
}

/// Checks the free space, because `/dev/shm` has only 64 MiB in a container by default.
fn has_free_space(memory: &Path) -> bool {
    let output = Command::new("df").arg("-Pk").arg(memory).output();
    let output = output.map(|it| it.stdout).unwrap_or_default();
    let output = String::from_utf8_lossy(&output);
    let free_kib = output.split_whitespace().nth_back(2).map(str::parse::<u64>);
    matches!(free_kib, Some(Ok(FREE_KIB_MIN..)))
}

const FREE_KIB_MIN: u64 = 2 << 20;
/// This name is also used in `sweeper.sh`.
const DISK: &str = "WAL_TEST_DIR";
const MEMORY: &str = "WAL_TEST_MEMORY";
