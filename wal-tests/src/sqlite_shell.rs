//! A `sqlite3` process that keeps a database open between statements.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

/// A running shell. Dropping it closes the database normally.
pub struct SqliteShell {
    child: Child,
    /// Both outputs. Unlike a pipe, a socket has a timeout.
    output: BufReader<UnixStream>,
}

impl SqliteShell {
    /// Starts a shell. Returns `None`, and reports the test as skipped, without `sqlite3`.
    #[must_use]
    pub fn open(database: &Path) -> Option<Self> {
        let mut command = Command::new("sqlite3");
        command.arg(database);
        let skip = |_: &_| println!("skipped: the test needs the program sqlite3");
        Self::start(command).inspect_err(skip).ok()
    }

    /// Starts any program that runs statements and `.print` as the shell does.
    ///
    /// # Errors
    ///
    /// Fails if the program cannot be started.
    pub fn start(mut command: Command) -> std::io::Result<Self> {
        let (ours, theirs) = UnixStream::pair()?;
        let theirs = OwnedFd::from(theirs);
        crate::scratch::adopt(&mut command);
        command.stdout(theirs.try_clone()?).stderr(theirs);
        Ok(Self {
            child: command.stdin(Stdio::piped()).spawn()?,
            output: BufReader::new(ours),
        })
    }

    /// The process ID.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("failed to signal the shell");
    }

    /// Runs statements, and returns their rows and errors, separated by spaces.
    ///
    /// # Panics
    ///
    /// If the shell has exited or hangs.
    #[track_caller]
    pub fn run(&mut self, sql: &str) -> String {
        self.send(sql);
        self.receive().expect("the shell has exited")
    }

    /// Starts statements without waiting for them.
    pub fn send(&mut self, sql: &str) {
        let input = self.child.stdin.as_mut().expect("the input is piped");
        // `receive` reports a shell that has exited.
        drop(input.write_all(format!("{sql};\n.print {END}\n").as_bytes()));
    }

    /// Waits for the output of the statements that were sent. Returns `None` if the shell exits.
    ///
    /// # Panics
    ///
    /// If the shell hangs.
    #[track_caller]
    pub fn receive(&mut self) -> Option<String> {
        self.set_timeout(TIMEOUT);
        let mut rows = Vec::new();
        for line in (&mut self.output).lines() {
            match line.expect("the shell does not respond") {
                line if line == END => return Some(rows.join(" ")),
                line => rows.push(line),
            }
        }
        None
    }

    /// Returns whether the statements that were sent are still running after `time`.
    pub fn is_blocked_for(&mut self, time: Duration) -> bool {
        self.set_timeout(time);
        self.output.fill_buf().is_err()
    }

    fn set_timeout(&self, timeout: Duration) {
        // macOS rejects this once the shell has exited, and reading then does not block.
        drop(self.output.get_ref().set_read_timeout(Some(timeout)));
    }
}

impl Drop for SqliteShell {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // The shell may be paused, or blocked in a mount.
            drop(self.child.kill());
        } else {
            // Waiting closes the input, which ends the shell.
            drop(self.child.wait());
        }
    }
}

const END: &str = "end-of-output";
const TIMEOUT: Duration = Duration::from_secs(90);
