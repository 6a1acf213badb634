//! The program that shows output that is higher than the terminal.

use std::env;
use std::io;
use std::process::{ChildStdin, Command, Stdio};

/// The command line of a pager.
pub(super) struct Pager(pub(super) String);

impl Pager {
    /// Returns `None` if `PAGER` is empty, or if it is unset and the terminal cannot run `less`.
    pub(super) fn from_environment() -> Option<Self> {
        let is_capable = env::var("TERM").is_ok_and(|term| term != "dumb");
        let default = is_capable.then(|| "less".to_owned());
        let command = env::var("PAGER").ok().or(default);
        command
            .filter(|command| !command.trim().is_empty())
            .map(Self)
    }

    /// Starts the pager, lets `feed` write to it, and waits until it exits.
    ///
    /// # Errors
    /// The pager is missing or has failed, so the user may not have seen the output.
    pub(super) fn run(&self, feed: impl FnOnce(ChildStdin)) -> io::Result<()> {
        let mut command = Command::new("/bin/sh");
        // Without the trap, Ctrl-C would end `sh` while a pager that survives it has the terminal.
        command.args(["-c", &format!("trap : INT; {}", self.0)]);
        if env::var_os("LESS").is_none() {
            // Exit on Ctrl-C, and leave the last page visible.
            command.env("LESS", "-KX");
        }
        let mut pager = command.stdin(Stdio::piped()).spawn()?;
        feed(pager.stdin.take().expect("stdin is piped"));
        match pager.wait()? {
            status if status.success() => Ok(()),
            status => Err(io::Error::other(status.to_string())),
        }
    }
}
