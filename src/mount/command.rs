//! The life of a mount process: signals, readiness, and the command that runs under the lease.
//!
//! The timers here only keep two instances of the command from running side by side. The data does
//! not depend on them, because the cluster checks every commit against the lease's epoch.

use std::ffi::{OsStr, OsString};
use std::future::poll_fn;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Command, ExitCode, ExitStatus};
use std::task::Poll;
use std::time::{Duration, Instant};
use std::{env, io};

use platform::{ProcessGroup, ServiceState, Signal};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{sleep, sleep_until};

use crate::config::MountConfig;
use crate::error::MountError;
use crate::lease::{Lease, LeasePart};
use crate::mount::Mount;

/// The minimum time that a lease must have left for the mount to start the command.
const START_MARGIN: Duration = Duration::from_millis(2500);
/// How long before the lease expires the command gets SIGTERM.
const TERM_MARGIN: Duration = Duration::from_millis(1500);
/// How long before the lease expires the command gets SIGKILL.
const KILL_MARGIN: Duration = Duration::from_millis(500);
/// How long the mount waits for the command's killed descendants to exit. They stay in the process
/// group forever if no process reaps orphans.
const GROUP_EXIT_TIMEOUT: Duration = Duration::from_millis(500);
const GROUP_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The signals that the mount forwards to the command's whole process group. They stop a mount that
/// runs no command.
const STOP_SIGNALS: [Signal; 3] = [Signal::TERM, Signal::INT, Signal::QUIT];
/// The signals that the mount forwards only to the command's own process, because a server's
/// workers often do not handle them.
const CONTROL_SIGNALS: [Signal; 4] = [Signal::HUP, Signal::USR1, Signal::USR2, Signal::WINCH];

/// Mounts the databases, and runs `command`, unless it is empty, while the mount holds the lease.
/// Returns the command's exit status, or success if a signal stops a mount that runs no command.
///
/// # Errors
///
/// The mount cannot start or has failed, or the command cannot be executed.
pub fn run(config: MountConfig, command: &[OsString]) -> Result<ExitCode, MountError> {
    if let Some(program) = command.first() {
        // The program is looked up now, because a standby would otherwise reveal a mistyped command
        // only at the failover.
        find_program(program).map_err(start_error(program))?;
    }
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build();
    let runtime = runtime.map_err(MountError::io("start the async runtime"))?;
    let result = runtime.block_on(async {
        let mut signals = Signals::install().map_err(MountError::io("handle signals"))?;
        let mut mount = tokio::select! {
            mount = Mount::start(config) => mount?,
            () = signals.stop_requested() => return Ok(ExitCode::SUCCESS),
        };
        notify_systemd(ServiceState::Ready);
        let leases = mount.leases.clone();
        let result = tokio::select! {
            biased;
            error = mount.failed() => Err(error),
            result = supervise(command, leases, signals) => result,
        };
        notify_systemd(ServiceState::Stopping);
        mount.stop().await;
        result
    });
    // A name lookup that hangs must not delay the exit.
    runtime.shutdown_background();
    result
}

type Leases = tokio::sync::watch::Receiver<Vec<LeasePart>>;

/// Alternates between standing by and running the command. Dropping the future kills the command.
async fn supervise(
    command: &[OsString],
    mut leases: Leases,
    mut signals: Signals,
) -> Result<ExitCode, MountError> {
    let Some((program, arguments)) = command.split_first() else {
        signals.stop_requested().await;
        return Ok(ExitCode::SUCCESS);
    };
    loop {
        tracing::info!("waiting for the lease");
        let lease = tokio::select! {
            biased;
            () = signals.stop_requested() => return Ok(ExitCode::SUCCESS),
            Some(lease) = fresh_lease(&mut leases) => lease,
        };
        let mut command = Command::new(program);
        command.args(arguments);
        // The credentials and the notifications to systemd belong to the mount.
        command
            .env_remove("WALLABY_USER")
            .env_remove("WALLABY_TOKEN")
            .env_remove("NOTIFY_SOCKET");
        let group = ProcessGroup::spawn(command).map_err(start_error(program))?;
        tracing::info!(pid = group.id(), epoch = lease.epoch, "started the command");
        let mut instance = Instance {
            group,
            lease,
            phase: Phase::Running,
            is_stop_requested: false,
        };
        let status = instance.wait(&mut leases, &mut signals).await;
        let status = status.map_err(MountError::io("wait for the command"))?;
        instance.kill_descendants().await;
        tracing::info!("the command has ended ({status})");
        if instance.is_stop_requested || instance.phase == Phase::Running {
            return Ok(exit_code(status));
        }
    }
}

/// Waits for a lease under which the command can start. Returns `None` if the mount has failed.
async fn fresh_lease(leases: &mut Leases) -> Option<Lease> {
    let is_fresh = |lease: Lease| lease.expires > Instant::now() + START_MARGIN;
    let parts = leases.wait_for(|parts| Lease::joint(parts).is_some_and(is_fresh));
    Lease::joint(&parts.await.ok()?)
}

/// One run of the command.
struct Instance {
    group: ProcessGroup,
    lease: Lease,
    phase: Phase,
    is_stop_requested: bool,
}

/// The last signal, if any, that the mount has sent to the command because its lease was ending.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Phase {
    Running,
    Terminated,
    Killed,
}

impl Instance {
    /// Forwards signals and enforces the lease until the command exits.
    async fn wait(&mut self, leases: &mut Leases, signals: &mut Signals) -> io::Result<ExitStatus> {
        loop {
            // The lease is checked before the exit status, so that a command that has failed
            // because the lease was lost is started again.
            let current = Lease::joint(&leases.borrow_and_update());
            let deadline = self.enforce(current);
            if let Some(status) = self.group.try_wait()? {
                return Ok(status);
            }
            let timer = sleep_until(deadline.unwrap_or_else(Instant::now).into());
            tokio::select! {
                signal = signals.next() => self.forward(signal),
                Ok(()) = leases.changed() => {}
                () = timer, if deadline.is_some() => {}
            }
        }
    }

    /// Sends the signal that is due under the `current` lease, and returns when the next is due.
    fn enforce(&mut self, current: Option<Lease>) -> Option<Instant> {
        let current = current.filter(|current| current.epoch == self.lease.epoch);
        match (self.phase, current) {
            (Phase::Killed, _) => return None,
            (Phase::Running, Some(renewed)) => self.lease = renewed,
            // A command that has received SIGTERM is already exiting, so a renewal of the lease
            // does not postpone its SIGKILL.
            _ => {}
        }
        let remaining = self.lease.expires.saturating_duration_since(Instant::now());
        if current.is_none() || remaining <= KILL_MARGIN {
            self.group.signal_all(Signal::KILL);
            self.phase = Phase::Killed;
            tracing::warn!("lost the lease; killed the command");
            return None;
        }
        if remaining > TERM_MARGIN {
            return Some(self.lease.expires - TERM_MARGIN);
        }
        if self.phase == Phase::Running {
            self.group.signal_all(Signal::TERM);
            self.phase = Phase::Terminated;
            tracing::warn!("cannot renew the lease; stopping the command until a leader grants it");
        }
        Some(self.lease.expires - KILL_MARGIN)
    }

    fn forward(&mut self, signal: Signal) {
        if STOP_SIGNALS.contains(&signal) {
            self.is_stop_requested = true;
            self.group.signal_all(signal);
        } else if CONTROL_SIGNALS.contains(&signal) {
            self.group.signal_child(signal);
        }
    }

    /// Kills the command's remaining descendants, which may hold ports and locks that its next run
    /// needs.
    async fn kill_descendants(&self) {
        self.group.signal_all(Signal::KILL);
        let deadline = Instant::now() + GROUP_EXIT_TIMEOUT;
        while !self.group.is_empty() && Instant::now() < deadline {
            sleep(GROUP_POLL_INTERVAL).await;
        }
    }
}

/// The signals that the mount forwards, and SIGCHLD.
struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    fn install() -> io::Result<Self> {
        // An ignored signal gets no handler, because the command would then no longer inherit the
        // effect of `nohup`.
        let control = CONTROL_SIGNALS.into_iter();
        let control = control.filter(|signal| !platform::ignores_signal(*signal));
        let mut streams = Vec::new();
        for signal in control.chain(STOP_SIGNALS).chain([Signal::CHILD]) {
            streams.push((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        }
        Ok(Self(streams))
    }

    async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            for (signal, stream) in &mut self.0 {
                if stream.poll_recv(context).is_ready() {
                    return Poll::Ready(*signal);
                }
            }
            Poll::Pending
        })
        .await
    }

    /// Waits for a stop signal. Other signals are discarded, so that a reload that is sent to every
    /// host leaves the standbys running.
    async fn stop_requested(&mut self) {
        while !STOP_SIGNALS.contains(&self.next().await) {}
    }
}

/// Checks that `program` is an executable file, by its path or in a directory of `PATH`.
fn find_program(program: &OsStr) -> io::Result<()> {
    let check = |path: &Path| match path.metadata()? {
        file if file.is_file() && file.permissions().mode() & 0o111 != 0 => Ok(()),
        _ => Err(io::Error::other("not an executable file")),
    };
    if program.as_encoded_bytes().contains(&b'/') {
        return check(program.as_ref());
    }
    // If `PATH` is not set, the C library searches directories of its own choice, so the program is
    // assumed to exist.
    let is_found = env::var_os("PATH").is_none_or(|directories| {
        env::split_paths(&directories).any(|directory| check(&directory.join(program)).is_ok())
    });
    let missing = || io::Error::new(io::ErrorKind::NotFound, "no such program in PATH");
    is_found.then_some(()).ok_or_else(missing)
}

fn start_error(program: &OsStr) -> impl FnOnce(io::Error) -> MountError {
    let action = format!("start {}", program.display());
    |source| MountError::Io { action, source }
}

/// Converts the command's exit status. As in a shell, death by signal N becomes 128 + N.
fn exit_code(status: ExitStatus) -> ExitCode {
    let code = status.code().or_else(|| Some(128 + status.signal()?));
    let code = code.and_then(|code| u8::try_from(code).ok());
    code.map_or(ExitCode::FAILURE, ExitCode::from)
}

fn notify_systemd(state: ServiceState) {
    if let Err(error) = platform::notify_service_manager(state) {
        tracing::warn!(%error, "cannot notify systemd");
    }
}
