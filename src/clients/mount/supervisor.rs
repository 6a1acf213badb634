//! Decides when the command runs, and tells the leaders and the load balancer how it is doing.
//!
//! The supervisor never touches the cache, so a busy disk delays no renewal. It judges the host by
//! what other threads have recorded, at three levels:
//!
//! | Level | Effect |
//! |---|---|
//! | obstacle | A standby does not ask for the lease |
//! | problem | The holder is not healthy, but keeps its command running |
//! | fault | The holder stops its command, and yields the lease |

mod command;
pub(crate) mod health_url;
pub(crate) mod host_probe;
pub(crate) mod keeper;
pub(crate) mod lease;
pub(crate) mod readiness;
pub(crate) mod signals;

use std::pin::pin;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::time::sleep_until;

use crate::config::CommandConfig;
use crate::error::MountError;
use crate::supervisor::command::{Instance, START_MARGIN, StopReason, TERM_MARGIN};
use crate::supervisor::health_url::HealthUrl;
use crate::supervisor::host_probe::HostProbe;
use crate::supervisor::keeper::start_error;
use crate::supervisor::lease::Leases;
use crate::supervisor::readiness::Readiness;
use crate::supervisor::signals::{CONTROL_SIGNALS, STOP_SIGNALS, Signals};
use crate::vitals::Vitals;
use wallaby_mount_protocol::{CommandState, MountMessage};
use wallaby_platform::Signal;

pub(crate) struct Supervisor<'a> {
    config: &'a CommandConfig,
    health_url: Option<HealthUrl>,
    leases: Leases,
    probe: HostProbe,
    readiness: watch::Sender<Readiness>,
    instance: Option<Instance<'a>>,
    is_stop_requested: bool,
    /// The error with which the mount ends, once the command has.
    failure: Option<MountError>,
    /// Since when the host has had its current reason for not being ready, until that is logged.
    unlogged_since: Option<Instant>,
}

impl<'a> Supervisor<'a> {
    pub(crate) const fn new(
        config: &'a CommandConfig,
        health_url: Option<HealthUrl>,
        leases: Leases,
        probe: HostProbe,
        readiness: watch::Sender<Readiness>,
    ) -> Self {
        Self {
            config,
            health_url,
            leases,
            probe,
            readiness,
            instance: None,
            is_stop_requested: false,
            failure: None,
            unlogged_since: None,
        }
    }

    /// Alternates between standing by and running the command, until the command exits by itself,
    /// a signal stops it, or the mount has `failed`. Returns the exit status.
    pub(crate) async fn run(
        mut self,
        mut signals: Signals,
        failed: impl Future<Output = MountError>,
    ) -> Result<u8, MountError> {
        tracing::info!("waiting for the lease");
        let mut failed = pin!(failed);
        let result = loop {
            let deadline = self.enforce();
            if let Some(result) = self.advance().transpose() {
                break result;
            }
            let deadline = deadline.into_iter().fold(self.publish(), Instant::min);
            tokio::select! {
                biased;
                error = &mut failed, if self.failure.is_none() => self.fail(error),
                signal = signals.next() => self.on_signal(signal),
                received = self.leases.receive() => {
                    received.unwrap_or_else(|error| self.fail(error));
                }
                () = sleep_until(deadline.into()) => {}
            }
        };
        drop(self.instance);
        drop(
            self.readiness
                .send_replace(Err(StopReason::Exit.to_string())),
        );
        let failure = match &result {
            Ok(status) if *status == 0 || self.is_stop_requested => None,
            Ok(status) => Some(format!("its command has exited with status {status}")),
            Err(error) => Some(error.to_string()),
        };
        self.leases.close(failure).await;
        result
    }

    fn on_signal(&mut self, signal: Signal) {
        let is_stop = STOP_SIGNALS.contains(&signal);
        self.is_stop_requested |= is_stop;
        match &mut self.instance {
            Some(instance) if is_stop => instance.stop_with(signal, StopReason::Exit),
            Some(instance) if CONTROL_SIGNALS.contains(&signal) => instance.signal(signal),
            _ => {}
        }
    }

    /// The command gets no time to stop, because it may already be writing to a local file.
    fn fail(&mut self, error: MountError) {
        self.failure.get_or_insert(error);
        if let Some(instance) = &mut self.instance {
            instance.kill(StopReason::Exit, "the mount has failed");
        }
    }

    /// Stops a command that may not run any longer. Returns when its lease needs the next look.
    fn enforce(&mut self) -> Option<Instant> {
        if self.failure.is_none()
            && let Some(file) = self.probe.substitute()
        {
            self.fail(MountError::Substituted(file));
        }
        self.report_local_database();
        let recall = self.leases.take_recall().map(StopReason::Move);
        let fault = self.cache_fault().or_else(|| self.stall(FAULT_AFTER));
        let instance = self.instance.as_mut()?;
        let deadline = instance.enforce(self.leases.joint());
        if let Some(reason) = recall.or(fault.or_else(|| instance.fault()).map(StopReason::Fault)) {
            instance.stop(reason);
        }
        deadline
    }

    /// Starts the command or notices its end. Returns the exit status if the mount is to end too.
    fn advance(&mut self) -> Result<Option<u8>, MountError> {
        let mut is_ending = self.is_stop_requested || self.failure.is_some();
        let mut status = 0;
        if let Some(instance) = &mut self.instance {
            let outcome = instance
                .outcome()
                .map_err(MountError::io("wait for the command"))?;
            let Some((exit_status, reason)) = outcome else {
                return Ok(None);
            };
            status = exit_status;
            is_ending |= reason.is_none();
            self.on_end(status, reason.filter(|_| !is_ending));
        }
        if is_ending {
            return self.failure.take().map_or(Ok(Some(status)), Err);
        }
        if let Some(lease) = self.leases.joint()
            && lease.expires > Instant::now() + START_MARGIN
            && self.leases.have_caught_up()
            && self.obstacle().is_none()
        {
            self.leases.set_writable(true);
            let instance = Instance::start(self.config, self.health_url.clone(), lease.epoch);
            self.instance = Some(instance.map_err(start_error(&self.config.program))?);
        }
        Ok(None)
    }

    fn on_end(&mut self, status: u8, reason: Option<StopReason>) {
        tracing::info!(status, "the command has ended");
        if let Some(cause) = self
            .disuse()
            .filter(|_| status != 0 && self.unlogged_since.is_some())
        {
            tracing::warn!("the mount was not ready: {cause}");
        }
        self.instance = None;
        self.leases.set_writable(false);
        match reason {
            None => return,
            Some(StopReason::Move(successor)) => {
                self.leases.give_up(&MountMessage::Yield(Some(successor)));
            }
            Some(StopReason::Fault(_)) => self.leases.give_up(&MountMessage::Yield(None)),
            Some(StopReason::Exit | StopReason::Expiry | StopReason::Load) => {}
        }
        tracing::info!("waiting for the lease");
    }

    /// Tells the leaders, the load balancer and the log. Returns when to do so again.
    fn publish(&mut self) -> Instant {
        let state = match &self.instance {
            None => self
                .obstacle()
                .map_or(CommandState::Standby, CommandState::Unfit),
            Some(instance) => {
                let problem = instance.problem().or_else(|| self.stall(PROBLEM_AFTER));
                problem.map_or(CommandState::Healthy, CommandState::Unhealthy)
            }
        };
        let lease = self.leases.joint();
        let readiness = match (&state, lease) {
            (CommandState::Unfit(cause) | CommandState::Unhealthy(cause), _) => Err(cause.clone()),
            (CommandState::Healthy, Some(lease)) => {
                self.disuse().map_or(Ok(lease.expires - TERM_MARGIN), Err)
            }
            _ => Err("standby".to_owned()),
        };
        let before = self.readiness.send_replace(readiness.clone());
        if before.as_ref().err() != readiness.as_ref().err() {
            self.unlogged_since = (state != CommandState::Standby).then(Instant::now);
        }
        if let Err(cause) = &readiness
            && self
                .unlogged_since
                .take_if(|since| since.elapsed() >= PROBLEM_AFTER)
                .is_some()
        {
            tracing::warn!("the mount is not ready: {cause}");
        }
        // A full disk fails the status, but the command serves for as long as its commits fit.
        let disk_error = self
            .probe
            .disk_error(Duration::ZERO)
            .filter(|_| state == CommandState::Healthy);
        let next = self
            .leases
            .send(&disk_error.map_or(state, CommandState::Unhealthy));
        match (lease, readiness) {
            (Some(_), Err(_)) => next.min(Instant::now() + TRANSITION_INTERVAL),
            _ => next,
        }
    }

    /// Why the command could not start now.
    fn obstacle(&self) -> Option<String> {
        let is_cut_off = !self.leases.are_connected();
        let obstacle = self
            .cache_fault()
            .or_else(|| self.probe.disk_error(Duration::ZERO));
        obstacle
            .or_else(|| self.stall(OBSTACLE_AFTER))
            .or_else(|| self.probe.missing_program())
            .or_else(|| self.leases.vitals().find_map(Vitals::loss))
            .or_else(|| is_cut_off.then(|| "a leader does not accept it".to_owned()))
    }

    fn cache_fault(&self) -> Option<String> {
        let is_suspect = self.probe.disk_error(OBSTACLE_AFTER).is_some();
        self.leases
            .vitals()
            .find_map(|vitals| vitals.cache_fault(is_suspect))
    }

    fn stall(&self, time: Duration) -> Option<String> {
        let stall = self.leases.vitals().find_map(|vitals| vitals.stall(time));
        stall.or_else(|| self.probe.stall(time))
    }

    /// Fails the status if the command seems to have moved to a new file, as after deleting a link.
    /// That file may also be a cache, so the command keeps running and stays ready.
    fn report_local_database(&self) {
        if let Some((created, file)) = self.probe.newest_database()
            && self.disuse().is_none()
            && self
                .leases
                .vitals()
                .all(|vitals| vitals.is_unused_since(created))
        {
            let cause = format!(
                "the command has closed the database and created {}, which is not replicated; \
                 mount the database at the application's own path",
                file.display()
            );
            self.leases
                .vitals()
                .for_each(|vitals| vitals.record_misuse(&cause));
        }
    }

    /// Why the command uses none of the databases. It may open some only for a request.
    fn disuse(&self) -> Option<String> {
        self.leases
            .vitals()
            .map(Vitals::disuse)
            .reduce(Option::and)?
    }
}

/// How long a disk or a copy may stall before that reaches each level.
const OBSTACLE_AFTER: Duration = Duration::from_secs(2);
const PROBLEM_AFTER: Duration = Duration::from_secs(5);
const FAULT_AFTER: Duration = Duration::from_secs(30);
/// How often the holder looks at a command that starts or stops.
const TRANSITION_INTERVAL: Duration = Duration::from_millis(25);
