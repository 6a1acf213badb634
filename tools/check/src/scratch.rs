//! Where tests have their files, and how these go away.
//!
//! A process that was killed removes nothing, so each run has a sweeper: a shell that waits for its
//! end, and then removes all that was not [kept](keep).

use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, UNIX_EPOCH};
use std::{env, fs, io};

/// The directories of a run, or of one test in it.
#[derive(Clone, Debug)]
pub struct Scratch {
    /// Where a sync takes its time, as it does for users.
    pub disk: PathBuf,
    /// Where it takes none. On the disk as well, if the machine has no room for files in memory.
    pub memory: PathBuf,
}

impl Scratch {
    /// Those that were [given](Self::give) to this process.
    #[must_use]
    pub fn given() -> Option<Self> {
        Some(Self {
            disk: env::var_os(DISK)?.into(),
            memory: env::var_os(MEMORY)?.into(),
        })
    }

    /// New ones, which go when this process has ended. What earlier runs have kept goes now: from
    /// memory after an hour, from the disk after a day.
    ///
    /// # Errors
    ///
    /// When they cannot be made, or the sweeper does not start.
    pub fn open() -> io::Result<Self> {
        let all = Self::of_user()?;
        clear(&all.memory, Duration::from_secs(3600));
        clear(&all.disk, Duration::from_secs(24 * 3600));
        // Ids of processes come again, and containers that share a directory have the same ones.
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() % 1_000_000;
        let own = all.below(&format!("{}.{now}", std::process::id()))?;
        let sweeper = Command::new("sh")
            .args(["-c", include_str!("sweeper.sh"), "sweeper"])
            .args(own.both())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            // Out of the reach of whoever ends the whole run.
            .process_group(0)
            .spawn()?;
        // Its stdin stays open for as long as this process lives.
        std::mem::forget(sweeper);
        Ok(own)
    }

    fn of_user() -> io::Result<Self> {
        let user = fs::metadata("/proc/self")?.uid();
        let temporary = env::temp_dir().canonicalize()?;
        let name = format!("wallaby-memory-{user}");
        let memory = Some(Path::new("/dev/shm").join(&name));
        let memory = memory.filter(|it| fs::create_dir_all(it).is_ok() && has_room(it));
        let all = Self {
            disk: temporary.join(format!("wallaby-tests-{user}")),
            memory: memory.unwrap_or_else(|| temporary.join(name)),
        };
        for dir in all.both() {
            fs::create_dir_all(dir)?;
            // Anybody may have put a link here, to something that is not to be cleared.
            if fs::symlink_metadata(dir)?.uid() != user {
                let dir = dir.display();
                return Err(io::Error::other(format!("{dir} is another user's")));
            }
        }
        Ok(all)
    }

    /// New ones in these.
    ///
    /// # Errors
    ///
    /// When they cannot be made.
    pub fn below(&self, name: &str) -> io::Result<Self> {
        let [disk, memory] = self.both().map(|dir| dir.join(name));
        fs::create_dir_all(&disk)?;
        fs::create_dir_all(&memory)?;
        Ok(Self { disk, memory })
    }

    /// Has a process, and those that it starts, put their files here.
    pub fn give(&self, command: &mut Command) {
        command.env("TMPDIR", &self.disk);
        command.env(DISK, self.disk.join(""));
        command.env(MEMORY, &self.memory);
    }

    /// What is in the environment of all processes that were given these, or some below them.
    #[must_use]
    pub fn mark(&self) -> String {
        format!("{DISK}={}/", self.disk.display())
    }

    /// Removes them.
    ///
    /// # Errors
    ///
    /// When something stays.
    pub fn remove(&self) -> io::Result<()> {
        fs::remove_dir_all(&self.disk).and(fs::remove_dir_all(&self.memory))
    }

    /// [Keeps](keep) those that have something in them, and says so in a line each.
    #[must_use]
    pub fn keep(&self) -> String {
        let used = self.both().into_iter();
        let used = used.filter(|dir| fs::remove_dir(dir).is_err());
        let lines = used.map(|dir| {
            keep(dir);
            format!("\nits files are kept in {}", dir.display())
        });
        lines.collect()
    }

    fn both(&self) -> [&Path; 2] {
        [&self.disk, &self.memory]
    }
}

/// Has the sweeper leave this directory to whoever wants to see why a test failed.
pub fn keep(dir: &Path) {
    if let Err(error) = fs::write(dir.join(".kept"), "") {
        eprintln!("{} cannot be kept: {error}", dir.display());
    }
}

/// Removes the directories of runs that are over, and have not changed for so long.
fn clear(all: &Path, age_min: Duration) {
    for run in fs::read_dir(all).into_iter().flatten().flatten() {
        let changed = run.metadata().and_then(|it| it.modified());
        let is_old = changed.is_ok_and(|it| it.elapsed().unwrap_or_default() >= age_min);
        if is_old
            && !Path::new("/proc")
                .join(run.file_name())
                .with_extension("")
                .exists()
        {
            // Another run may do the same at this moment.
            drop(fs::remove_dir_all(run.path()));
        }
    }
}

/// A container has 64 MiB there, unless it was asked for more.
fn has_room(memory: &Path) -> bool {
    let said = Command::new("df").arg("-Pk").arg(memory).output();
    let said = said.map(|it| it.stdout).unwrap_or_default();
    let said = String::from_utf8_lossy(&said);
    let free_kib = said.split_whitespace().nth_back(2).map(str::parse::<u64>);
    matches!(free_kib, Some(Ok(ROOM_KIB_MIN..)))
}

const ROOM_KIB_MIN: u64 = 2 << 20;
/// The sweeper knows this name too.
const DISK: &str = "WAL_TEST_DIR";
const MEMORY: &str = "WAL_TEST_MEMORY";
