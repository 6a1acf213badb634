//! Runs a real `wallaby mount` process, and leaves no mount behind.
//!
//! Closing a file of a paused mount blocks, and starting a process closes that process's copies of
//! the test's files. So use a [`SqliteShell`](crate::sqlite_shell::SqliteShell) instead of
//! [`Mount::connect`] on a mount that the test pauses.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rusqlite::{Connection, OpenFlags};

use crate::client::Snapshot;
use crate::cluster::ProcessCluster;
use crate::process::{self, Process, Signal};
use crate::scratch;
use crate::stalling_disk::StallingDisk;

/// A mount with its own mount point, cache and log. Dropping it kills the process and unmounts.
pub struct Mount {
    /// The program and its arguments. Changes apply from the next start.
    pub command_line: Vec<String>,
    /// The disk on which the process is started.
    pub disk: Option<StallingDisk>,
    process: Option<Process>,
    dir: scratch::Dir,
}

impl Mount {
    /// Returns whether this process can mount. If not, prints why the test is skipped.
    #[must_use]
    pub fn is_available() -> bool {
        let device = File::options().read(true).write(true).open("/dev/fuse");
        // In a container, even root may lack the right to mount.
        let probe: &[&str] = if rustix::process::geteuid().is_root() {
            &["unshare", "--mount", "true"]
        } else {
            &["fusermount3", "--version"]
        };
        let is_available = device.is_ok() && succeeds(probe);
        if !is_available {
            println!("skipped: mount tests need /dev/fuse, and fusermount3 or the right to mount");
        }
        is_available
    }

    /// Prepares a mount of the nodes at `hosts` in place, without starting it. `command` follows
    /// `--`, unless it is empty. Its path then gets a record from `--rebind`, which needs a leader.
    ///
    /// # Panics
    ///
    /// If `--rebind` fails.
    #[must_use]
    pub fn prepare(hosts: &[String], flags: &[&str], command: &[&str]) -> Self {
        let mount = Self::prepare_with(process::binary(), hosts, flags, command).in_place();
        if !command.is_empty() {
            let mut words = mount.command_line[1..].iter().map(String::as_str);
            let mut rebind: Vec<_> = words.by_ref().take(5).chain(["-rebind"]).collect();
            let mut is_common = true;
            for word in words.by_ref().take(flags.len()) {
                if word.starts_with('-') {
                    is_common = !["-health", "-ready", "-stop"]
                        .iter()
                        .any(|it| word.starts_with(it));
                }
                rebind.extend(is_common.then_some(word));
            }
            rebind.extend(words.take_while(|word| *word != "--"));
            // The second call confirms a database that is empty.
            for _ in 0..2 {
                let output = process::run(&rebind);
                assert!(output.status.success(), "{output:?}");
            }
        }
        mount
    }

    /// Like [`Self::prepare`], for a directory.
    #[must_use]
    pub fn prepare_directory(hosts: &[String], flags: &[&str]) -> Self {
        Self::prepare_with(process::binary(), hosts, flags, &[])
    }

    /// Mounts each file that a prepared directory would have.
    #[must_use]
    pub fn in_place(mut self) -> Self {
        let point = text(&self.point());
        let names = self.names();
        let paths: Vec<_> = match names[..] {
            [name] => vec![text(&self.file(name))],
            _ => names
                .iter()
                .map(|name| format!("{name}={}", text(&self.file(name))))
                .collect(),
        };
        if let Some(at) = self.command_line.iter().position(|word| *word == point) {
            self.command_line.splice(at..=at, paths);
        }
        self
    }

    /// Prepares the mount of a directory with another `wallaby` binary.
    #[must_use]
    pub fn prepare_with(binary: &Path, hosts: &[String], flags: &[&str], command: &[&str]) -> Self {
        let mut mount = Self {
            command_line: Vec::new(),
            disk: None,
            process: None,
            dir: scratch::on_disk(),
        };
        let [binary, cache, point] = [binary, &mount.cache(), &mount.point()].map(text);
        let hosts = hosts.join(",");
        let mut words = vec![&*binary, "mount", "-host", &hosts, "-cache", &cache];
        words.extend(flags);
        words.push(&point);
        words.extend(command.first().map(|_| "--"));
        words.extend(command);
        mount.command_line = words.into_iter().map(str::to_owned).collect();
        mount
    }

    /// Starts a mount and waits until its database can be opened.
    #[must_use]
    #[track_caller]
    pub fn start(hosts: &[String], flags: &[&str]) -> Self {
        let mut mount = Self::prepare(hosts, flags, &[]);
        mount.spawn();
        mount.wait_ready();
        mount
    }

    /// Starts or restarts the process without waiting. Both its outputs are appended to the log.
    ///
    /// # Panics
    ///
    /// If the process is running or cannot be started.
    pub fn spawn(&mut self) {
        assert!(self.process.is_none(), "the mount is already running");
        let mut command = Command::new(&self.command_line[0]);
        command.args(&self.command_line[1..]).env_remove("RUST_LOG");
        command.stdin(Stdio::null());
        self.process = Some(Process::spawn_on(
            self.disk.as_ref(),
            command,
            &self.log_file(),
        ));
    }

    /// Whether the database can be opened. Blocks while the mount is paused.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.names().iter().all(|name| is_served(&self.file(name)))
    }

    /// Waits until the database can be opened.
    #[track_caller]
    pub fn wait_ready(&mut self) {
        wait("the mount to be ready", || {
            assert!(!self.has_ended(), "the mount has exited");
            self.is_ready()
        });
    }

    /// Sends a signal to the running process.
    pub fn signal(&self, signal: Signal) {
        self.running().signal(signal);
    }

    /// Freezes the process with SIGSTOP.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
    }

    /// Resumes the process with SIGCONT.
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub fn stop(&mut self) -> ExitStatus {
        self.signal(Signal::TERM);
        self.wait_end()
    }

    /// Kills the process if it is running, and unmounts.
    pub fn kill(&mut self) {
        if !self.has_ended() {
            self.signal(Signal::KILL);
        }
        // A thread may wait in the kernel for a request that only the killed process could serve.
        // Forcing the unmount aborts the request, so that the process can be reaped.
        self.unmount(FUSE);
        // The process may have been mounting when it was killed.
        if self.process.take().is_some() {
            self.kill();
        }
    }

    /// Waits for the started process to exit, without unmounting.
    pub fn wait_end(&mut self) -> ExitStatus {
        let process = self.process.as_mut().expect("the mount was not started");
        let status = process.wait(TIMEOUT);
        self.process = None;
        status
    }

    /// Whether the process has exited or was never started.
    pub fn has_ended(&mut self) -> bool {
        self.process.as_mut().is_none_or(|it| it.ended().is_some())
    }

    /// Whether the kernel lists the mount point, even as a stale one.
    #[must_use]
    pub fn is_mounted(&self) -> bool {
        !self.mount_points(FUSE).is_empty()
    }

    /// The mounts below [`Self::dir`] whose line in the kernel's table has `kind`, newest first.
    fn mount_points(&self, kind: &str) -> Vec<String> {
        let mounts = fs::read_to_string("/proc/mounts").unwrap_or_default();
        let lines = mounts.lines().rev().filter(|line| line.contains(kind));
        let points = lines.filter_map(|line| line.split(' ').nth(1));
        points
            .filter(|point| Path::new(point).starts_with(self.dir()))
            .map(str::to_owned)
            .collect()
    }

    fn unmount(&self, kind: &str) {
        for point in self.mount_points(kind) {
            let _ = succeeds(&["umount", "--force", "--lazy", "--no-canonicalize", &point])
                || succeeds(&["fusermount3", "-uz", &point]);
        }
    }

    /// Runs a shell script in [`Self::dir`], and returns its outputs. Dropping this value unmounts
    /// what the script has mounted there.
    ///
    /// # Errors
    ///
    /// The outputs, if the script fails.
    pub fn run_script(&self, script: &str) -> Result<String, String> {
        let mut shell = crate::third_party::command(&["sh", "-ec", script]);
        let output = shell
            .current_dir(self.dir())
            .output()
            .map_err(|error| error.to_string())?;
        let printed =
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        if output.status.success() {
            Ok(printed)
        } else {
            Err(printed)
        }
    }

    /// The ID of the running process.
    #[must_use]
    pub fn process_id(&self) -> u32 {
        self.running().id()
    }

    /// An ordinary directory, which contains the mount point, the cache and the log.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The directory that has the mounted files.
    #[must_use]
    pub fn point(&self) -> PathBuf {
        self.dir().join("mnt")
    }

    /// The file of the first database after `--database`, or of the default one.
    #[must_use]
    pub fn database(&self) -> PathBuf {
        self.file(self.names()[0])
    }

    fn names(&self) -> Vec<&str> {
        let mut words = self.command_line.iter().skip_while(|it| *it != "-database");
        words
            .nth(1)
            .map_or("default", String::as_str)
            .split(',')
            .collect()
    }

    /// The file of the database with this name.
    #[must_use]
    pub fn file(&self, name: &str) -> PathBuf {
        self.point().join(format!("{name}.db"))
    }

    /// The cache directory.
    #[must_use]
    pub fn cache(&self) -> PathBuf {
        self.dir().join("cache")
    }

    /// The file that the log is appended to.
    #[must_use]
    pub fn log_file(&self) -> PathBuf {
        self.dir().join("mount.log")
    }

    /// The log of all starts so far.
    #[must_use]
    pub fn log_text(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.log_file()).unwrap_or_default()).into_owned()
    }

    /// Waits until the log contains `text`.
    #[track_caller]
    pub fn wait_log(&self, text: &str) {
        let what = format!("the mount to log {text:?}");
        wait(&what, || self.log_text().contains(text));
    }

    /// Opens the database with the bundled SQLite and a generous busy timeout.
    ///
    /// # Panics
    ///
    /// If the mount is not ready.
    #[must_use]
    pub fn connect(&self) -> Connection {
        let flags = OpenFlags::default() - OpenFlags::SQLITE_OPEN_CREATE;
        let opened = Connection::open_with_flags(self.database(), flags);
        let opened = opened.and_then(|it| it.busy_timeout(TIMEOUT).map(|()| it));
        opened.expect("failed to open the mounted database")
    }

    /// Waits until SQLite reads exactly the pages of `snapshot` from the mount.
    #[track_caller]
    pub fn assert_identical(&self, snapshot: &Snapshot) {
        self.wait_pages(|pages| pages == snapshot.bytes);
    }

    /// Like [`Self::assert_identical`], for a cluster that may still commit by itself: the leader
    /// publishes changed statistics two seconds after a mount's commit.
    #[track_caller]
    pub fn assert_follows(&self, cluster: &ProcessCluster) {
        let snapshot = || cluster.client().snapshot(cluster.address(0));
        self.wait_pages(|pages| snapshot().is_ok_and(|it| pages == it.bytes));
    }

    #[track_caller]
    fn wait_pages(&self, are_expected: impl Fn(&[u8]) -> bool) {
        wait("the mount to have the cluster's pages", || {
            let mut connection = self.connect();
            // If a page cannot be read, SQLite sets no error code, and rusqlite panics.
            let read = || {
                connection
                    .serialize(rusqlite::MAIN_DB)
                    .map(|it| it.to_vec())
            };
            let pages = std::panic::catch_unwind(std::panic::AssertUnwindSafe(read));
            matches!(pages, Ok(Ok(pages)) if are_expected(&pages))
        });
        assert!(!self.log_text().contains("panicked"), "the mount panicked");
    }

    /// Keeps the log and the cache for debugging.
    pub fn keep(&mut self) {
        self.dir.keep();
    }

    fn running(&self) -> &Process {
        self.process.as_ref().expect("the mount is not running")
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        self.disk.iter().for_each(|disk| disk.set(None));
        self.kill();
        self.unmount("");
        if std::thread::panicking() {
            let log = self.log_text();
            let lines: Vec<&str> = log.lines().collect();
            let tail = lines[lines.len().saturating_sub(LOG_LINES)..].join("\n");
            println!("--- log tail of {} ---\n{tail}", self.point().display());
        }
    }
}

/// Whether a running mount serves a file. Blocks while the mount is paused.
#[must_use]
pub fn is_served(file: &Path) -> bool {
    // The kernel caches the attributes of a dead mount's files, but not this call.
    rustix::fs::statfs(file).is_ok_and(|system| system.f_type == 0x6573_5546)
}

/// Waits until `is_done` returns `true`.
///
/// # Panics
///
/// After 60 s. `what` describes the condition.
#[track_caller]
pub fn wait(what: &str, mut is_done: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !is_done() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn succeeds(words: &[&str]) -> bool {
    let output = crate::third_party::command(words).output();
    output.is_ok_and(|output| output.status.success())
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

const FUSE: &str = " fuse.wallaby ";
const TIMEOUT: Duration = Duration::from_secs(60);
/// The number of trailing lines printed from the log when a test fails.
const LOG_LINES: usize = 30;
