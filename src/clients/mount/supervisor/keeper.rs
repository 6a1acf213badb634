//! The *keeper*: a process between the mount and its command, which leaves no descendant behind.
//!
//! A descendant can leave the command's process group, but stays a descendant of the keeper, which
//! adopts orphans. The keeper has a group of its own, and gets [`KILL_ALL`] when the mount dies. If
//! the keeper dies, the mount does its work. If both die, the kernel kills the command's group.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Command, ExitCode, ExitStatus};
use std::time::Duration;

use crate::config::CommandConfig;
use crate::error::MountError;
use crate::mount::runtime;
use crate::supervisor::signals::{CONTROL_SIGNALS, KILL_ALL, STOP_SIGNALS, Signals};
use wallaby_platform::{ProcessGroup, Signal, processes};

/// The program must call [`run_keeper`] if it is started under this name.
pub const KEEPER_NAME: &str = "mount-keeper";

/// The mount's handle of a keeper. Dropping it kills the command.
pub(crate) struct Keeper {
    group: ProcessGroup,
    /// The unkillable descendants that the mount had before, as from an entry point script.
    inherited: Vec<u32>,
}

impl Keeper {
    pub(crate) fn spawn(config: &CommandConfig) -> io::Result<Self> {
        processes::adopt_orphans()?;
        let mut command = Command::new(processes::OWN_PROGRAM);
        command
            .arg0(KEEPER_NAME)
            .arg(&config.program)
            .args(&config.arguments);
        for name in &config.hidden_variables {
            command.env_remove(name);
        }
        Ok(Self {
            inherited: processes::unkillable_descendants().collect(),
            group: ProcessGroup::spawn(command, KILL_ALL)?,
        })
    }

    pub(crate) fn signal(&self, signal: Signal) {
        self.group.signal_child(signal);
        // A keeper that has been stopped along with its command must still act.
        self.group.signal_child(Signal::CONT);
    }

    /// The command's exit status, once all its processes have ended. A survivor is an error, which
    /// ends the mount, because it could otherwise commit along with the command's next run.
    pub(crate) fn try_wait(&mut self) -> io::Result<Option<u8>> {
        let status = self.group.try_wait()?;
        if status.is_some_and(|status| status.signal().is_some()) {
            kill_descendants();
        }
        if status.is_some()
            && let Some(id) =
                processes::unkillable_descendants().find(|id| !self.inherited.contains(id))
        {
            return Err(io::Error::other(format!(
                "its process {id} belongs to another user; kill it, and run the mount as that user"
            )));
        }
        Ok(status.map(exit_code))
    }
}

/// Runs a command as its keeper, and returns its exit status.
///
/// # Errors
///
/// The command cannot be executed.
pub fn run_keeper(mut words: impl Iterator<Item = OsString>) -> Result<ExitCode, MountError> {
    let program = words.next().unwrap_or_default();
    let mut command = Command::new(&program);
    command.args(words);
    let status = runtime()?.block_on(keep(command));
    Ok(status.map_err(start_error(&program))?.into())
}

async fn keep(command: Command) -> io::Result<u8> {
    let mut signals = Signals::install()?;
    processes::adopt_orphans()?;
    let group = ProcessGroup::spawn(command, Signal::KILL)?;
    let status = loop {
        match signals.next().await {
            KILL_ALL => break ExitStatus::from_raw(Signal::KILL.as_raw()),
            signal if STOP_SIGNALS.contains(&signal) => group.signal_all(signal),
            signal if CONTROL_SIGNALS.contains(&signal) => group.signal_child(signal),
            _ => {
                let mut exited = std::iter::from_fn(processes::reap_child);
                if let Some((_, status)) = exited.find(|(id, _)| *id == group.id()) {
                    break status;
                }
            }
        }
    };
    group.signal_all(Signal::KILL);
    // Dropping the group would take the terminal, which the shell has if the mount was killed.
    std::mem::forget(group);
    kill_descendants();
    Ok(exit_code(status))
}

/// Kills what remains of the command, which may hold ports and locks that its next run needs.
fn kill_descendants() {
    if !processes::kill_descendants(KILL_TIMEOUT) {
        tracing::warn!("a process of the command waits for a disk, or belongs to another user");
    }
}

pub(crate) fn start_error(program: &OsStr) -> impl FnOnce(io::Error) -> MountError {
    MountError::io(format!("start {}", program.display()))
}

/// As in a shell, death by signal N becomes 128 + N.
fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().or_else(|| Some(128 + status.signal()?));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
}

const KILL_TIMEOUT: Duration = Duration::from_secs(5);
