//! One run of the command, from its start under a lease until all its processes have ended.
//!
//! The timers here only keep two instances of the command from running side by side. The data does
//! not depend on them, because the cluster checks every commit against the lease's epoch.

use std::io;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::config::CommandConfig;
use crate::supervisor::health_url::{HealthUrl, UrlHealth};
use crate::supervisor::keeper::Keeper;
use crate::supervisor::lease::Lease;
use crate::supervisor::signals::KILL_ALL;
use wallaby_mount_protocol::HEARTBEAT_INTERVAL;
use wallaby_platform::Signal;

/// The minimum time that a lease must have left for the mount to start the command.
pub(crate) const START_MARGIN: Duration = Duration::from_millis(2500);
/// How long before the lease expires the command gets SIGTERM.
pub(crate) const TERM_MARGIN: Duration = Duration::from_millis(1500);
/// How long before the lease expires the command gets SIGKILL.
const KILL_MARGIN: Duration = Duration::from_millis(500);

/// Why the mount stops the command.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum StopReason {
    #[error("the mount is ending")]
    Exit,
    #[error("it cannot renew the lease")]
    Expiry,
    #[error("the database was loaded or restored")]
    Load,
    #[error("the lease is moving to {0}")]
    Move(String),
    #[error("{0}")]
    Fault(String),
}

/// Dropping an instance kills the command.
pub(crate) struct Instance<'a> {
    config: &'a CommandConfig,
    keeper: Keeper,
    epoch: u64,
    started_at: Instant,
    health: Option<watch::Receiver<UrlHealth>>,
    /// Why the command was told to stop, and when.
    stop: Option<(StopReason, Instant)>,
    is_killed: bool,
    exit: Option<(u8, Instant)>,
}

impl<'a> Instance<'a> {
    pub(crate) fn start(
        config: &'a CommandConfig,
        url: Option<HealthUrl>,
        epoch: u64,
    ) -> io::Result<Self> {
        let keeper = Keeper::spawn(config)?;
        tracing::info!(epoch, "started the command");
        Ok(Self {
            config,
            keeper,
            epoch,
            started_at: Instant::now(),
            health: url.map(HealthUrl::watch),
            stop: None,
            is_killed: false,
            exit: None,
        })
    }

    pub(crate) fn signal(&self, signal: Signal) {
        if self.exit.is_none() {
            self.keeper.signal(signal);
        }
    }

    /// Sends SIGTERM, unless the command is already stopping.
    pub(crate) fn stop(&mut self, reason: StopReason) {
        if self.stop.is_none() {
            tracing::warn!("the mount is stopping its command: {reason}");
            self.stop_with(Signal::TERM, reason);
        }
    }

    pub(crate) fn stop_with(&mut self, signal: Signal, reason: StopReason) {
        self.stop.get_or_insert((reason, Instant::now()));
        self.signal(signal);
    }

    pub(crate) fn kill(&mut self, reason: StopReason, cause: &str) {
        if !std::mem::replace(&mut self.is_killed, true) {
            self.stop_with(KILL_ALL, reason);
            tracing::warn!("{cause}; killed the command");
        }
    }

    /// Sends the signal that is due under the current lease, and returns when the next may be.
    pub(crate) fn enforce(&mut self, lease: Option<Lease>) -> Option<Instant> {
        let now = Instant::now();
        let Some(lease) = lease.filter(|lease| now + KILL_MARGIN < lease.expires) else {
            self.kill(StopReason::Expiry, "lost the lease");
            return None;
        };
        if let Some((reason, since)) = &self.stop
            && since.elapsed() >= self.config.stop_timeout
        {
            self.kill(reason.clone(), "--stop-timeout has passed");
        }
        if lease.epoch != self.epoch {
            self.stop(StopReason::Load);
        }
        if now + TERM_MARGIN < lease.expires {
            return Some(lease.expires - TERM_MARGIN);
        }
        self.stop(StopReason::Expiry);
        Some(lease.expires - KILL_MARGIN)
    }

    /// The exit status once the command has ended, and why the mount has stopped it, if it has. A
    /// failure counts only after a heartbeat, which may reveal a load or a lost lease as its cause.
    pub(crate) fn outcome(&mut self) -> io::Result<Option<(u8, Option<StopReason>)>> {
        if self.exit.is_none() {
            self.exit = self
                .keeper
                .try_wait()?
                .map(|status| (status, Instant::now()));
        }
        let reason = self.stop.as_ref().map(|(reason, _)| reason.clone());
        let is_final = |(status, at): &(u8, Instant)| {
            *status == 0 || reason.is_some() || at.elapsed() >= HEARTBEAT_INTERVAL
        };
        Ok(self
            .exit
            .filter(is_final)
            .map(|(status, _)| (status, reason)))
    }

    /// Why the command does not serve at the moment.
    pub(crate) fn problem(&self) -> Option<String> {
        match (&self.stop, self.exit) {
            (Some((reason, _)), _) => Some(format!("its command is stopping: {reason}")),
            (None, Some(_)) => Some("its command has exited".to_owned()),
            (None, None) => {
                let error = self.health.as_ref()?.borrow().error.clone()?;
                Some(format!("its --health-url fails: {error}"))
            }
        }
    }

    /// Why the health URL has failed for too long.
    pub(crate) fn fault(&self) -> Option<String> {
        let health = self.health.as_ref()?.borrow().clone();
        let (since, limit) = match health.succeeded_at {
            Some(at) => (at, self.config.health_timeout),
            None => (self.started_at, self.config.start_timeout),
        };
        let error = health.error.filter(|_| since.elapsed() >= limit)?;
        Some(format!(
            "its --health-url has failed for {limit:?}: {error}"
        ))
    }
}
