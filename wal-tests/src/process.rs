//! Locates, starts and signals a `wallaby` process.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use check::programs;
pub use rustix::process::Signal;
use rustix::process::{WaitId, WaitIdOptions, waitid};

use crate::stalling_disk::StallingDisk;

/// A process, which is killed on drop.
pub struct Process {
    child: Child,
}

/// The environment in which a process runs.
#[derive(Clone, Debug, Default)]
pub struct ProcessOptions {
    /// A directory whose `cwd`, `home` and `tmp` become the working directory, `HOME` and `TMPDIR`.
    pub sandbox_dir: Option<PathBuf>,
    /// Additional environment variables.
    pub environment: Vec<(String, String)>,
    /// The `ip netns` name of the network namespace.
    pub namespace: Option<String>,
    /// The disk through which the process accesses files.
    pub disk: Option<Arc<StallingDisk>>,
}

impl Process {
    /// Starts a node and appends its stderr to `log_file`. The process is killed when the spawning
    /// thread exits, so call this from the test's main thread.
    ///
    /// # Panics
    ///
    /// If the process cannot be started.
    #[must_use]
    pub fn start(binary: &Path, arguments: &[String], log_file: &Path) -> Self {
        Self::start_in(binary, arguments, log_file, &ProcessOptions::default())
    }

    /// Like [`Self::start`], with the given options.
    ///
    /// # Panics
    ///
    /// If the process cannot be started.
    #[must_use]
    pub fn start_in(
        binary: &Path,
        arguments: &[String],
        log_file: &Path,
        options: &ProcessOptions,
    ) -> Self {
        let mut command = match &options.namespace {
            None => Command::new(binary),
            Some(name) => {
                // `nsenter` execs the node, so the process ID and the parent stay the same.
                let mut command = Command::new("nsenter");
                command.arg(format!("--net=/run/netns/{name}")).arg(binary);
                command
            }
        };
        if let Some(dir) = &options.sandbox_dir {
            command
                .current_dir(dir.join("cwd"))
                .env("HOME", dir.join("home"))
                .env("TMPDIR", dir.join("tmp"))
                .env_remove("SQLITE_TMPDIR");
        }
        command
            .envs(options.environment.iter().cloned())
            .arg("serve")
            .args(["-die-with-parent", &std::process::id().to_string()])
            .args(arguments)
            .env_remove("RUST_LOG")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(append(log_file));
        let child = match &options.disk {
            Some(disk) => disk.spawn(command),
            None => command.spawn(),
        };
        let child = child.unwrap_or_else(|error| panic!("starting {}: {error}", binary.display()));
        Self { child }
    }

    /// Starts any command, and appends both its outputs to `log_file`.
    ///
    /// # Panics
    ///
    /// If the process cannot be started.
    #[must_use]
    pub fn spawn(command: Command, log_file: &Path) -> Self {
        Self::spawn_on(None, command, log_file)
    }

    pub(crate) fn spawn_on(
        disk: Option<&StallingDisk>,
        mut command: Command,
        log_file: &Path,
    ) -> Self {
        crate::scratch::adopt(&mut command);
        command.stdout(append(log_file)).stderr(append(log_file));
        let line = format!("{command:?}");
        let child = match disk {
            Some(disk) => disk.spawn(command),
            None => command.spawn(),
        };
        let child = child.unwrap_or_else(|error| panic!("starting {line}: {error}"));
        Self { child }
    }

    /// Sends a signal.
    ///
    /// # Panics
    ///
    /// If the process has already been reaped.
    pub fn signal(&self, signal: Signal) {
        let pid = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process(pid, signal).expect("failed to signal the node");
    }

    /// Waits until all threads have stopped after SIGSTOP, or the process has exited.
    pub(crate) fn wait_stopped(&self) {
        let pid = rustix::process::Pid::from_child(&self.child);
        let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(pid), options).expect("failed to wait for the node");
    }

    /// The process ID.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// The exit status, or `None` if the process is still running.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("failed to wait for the node")
    }

    /// Waits for the process to exit.
    ///
    /// # Panics
    ///
    /// If the process is still running after `timeout`.
    pub fn wait(&mut self, timeout: Duration) -> ExitStatus {
        let deadline = Instant::now() + timeout;
        loop {
            if let Some(status) = self.ended() {
                return status;
            }
            assert!(
                Instant::now() < deadline,
                "the process did not exit within {timeout:?}"
            );
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Errors only mean that the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn append(log_file: &Path) -> File {
    let log = File::options().create(true).append(true).open(log_file);
    log.unwrap_or_else(|error| panic!("{}: {error}", log_file.display()))
}

/// Runs `wallaby` to completion.
///
/// # Panics
///
/// If the process cannot be started.
#[must_use]
pub fn run(arguments: &[&str]) -> Output {
    let output = Command::new(binary())
        .args(arguments)
        .stdin(Stdio::null())
        .output();
    output.expect("failed to run wallaby")
}

/// The `wallaby` binary under test. Unless `WAL_BINARY` names one, it is built on first use with
/// the test's profile, because `cargo test` does not build it.
///
/// # Panics
///
/// If the build fails.
pub fn binary() -> &'static Path {
    static BINARY: OnceLock<PathBuf> = OnceLock::new();
    BINARY.get_or_init(|| match std::env::var_os("WAL_BINARY") {
        Some(binary) => binary.into(),
        None => programs::build_server().expect("failed to build the server"),
    })
}
