//! The life of a mount process, with or without a command.

use std::convert::Infallible;
use std::process::ExitCode;

use futures_util::future::select_all;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use crate::config::MountConfig;
use crate::error::MountError;
use crate::fuse::database::MountedDatabase;
use crate::leader::connection::Purpose;
use crate::leader::link::{Link, LinkEvent};
use crate::leader::search::Nodes;
use crate::mount::{Mount, runtime};
use crate::path::binding;
use crate::supervisor::Supervisor;
use crate::supervisor::health_url::HealthUrl;
use crate::supervisor::host_probe::{HostProbe, find_program};
use crate::supervisor::lease::Leases;
use crate::supervisor::readiness;
use crate::supervisor::signals::Signals;
use wallaby_mount_protocol::{HEARTBEAT_INTERVAL, MountMessage, Report};
use wallaby_platform::ServiceState;

/// Mounts the databases, and runs the command, if there is one, while the mount holds the lease.
/// Returns the command's exit status, or success if a signal stops a mount that runs no command.
///
/// # Errors
///
/// The mount cannot start or has failed, or the command cannot be executed.
pub fn run(config: MountConfig) -> Result<ExitCode, MountError> {
    let runtime = runtime()?;
    let result = runtime.block_on(serve(config));
    // A name lookup that hangs must not delay the exit.
    runtime.shutdown_background();
    result.map(ExitCode::from)
}

/// Binds the paths to the configured databases, whatever they belonged to. Mounts nothing.
///
/// # Errors
///
/// A path is mounted or not writable, or a database does not exist.
pub fn rebind(config: &MountConfig) -> Result<(), MountError> {
    runtime()?.block_on(binding::rebind(config))
}

async fn serve(config: MountConfig) -> Result<u8, MountError> {
    let mut signals = Signals::install().map_err(MountError::io("handle signals"))?;
    let nodes = Nodes::new(&config.cluster)?;
    let readiness = watch::Sender::new(Err("the mount is starting".to_owned()));
    let mut health_url = None;
    let command = config.command.clone();
    // A standby would otherwise reveal a mistake only at the failover.
    if let Some(command) = &command {
        find_program(&command.program)?;
        if let Some(url) = &command.health_url {
            health_url = Some(HealthUrl::parse(url, nodes.tls())?);
        }
        if let Some(address) = command.ready_address {
            readiness::serve(address, readiness.subscribe()).await?;
        }
    }
    let mut mount = tokio::select! {
        mount = Mount::start(config, nodes) => mount?,
        () = signals.stop_requested() => return Ok(0),
    };
    notify_systemd(ServiceState::Ready);
    let result = if let Some(command) = &command {
        let probe = HostProbe::start(mount.cache(), command.program.clone())?;
        let leases = Leases::new(mount.controls());
        let supervisor = Supervisor::new(command, health_url, leases, probe, readiness);
        supervisor.run(signals, mount.failed()).await
    } else {
        let reports = select_all(mount.controls().map(report_failures).map(Box::pin));
        tokio::select! {
            error = mount.failed() => Err(error),
            () = signals.stop_requested() => Ok(0),
            (never, ..) = reports => match never {},
        }
    };
    notify_systemd(ServiceState::Stopping);
    mount.stop().await;
    result
}

/// A mount without a command has a control connection only while its programs get errors.
async fn report_failures((database, mut link): (MountedDatabase, Link)) -> Infallible {
    loop {
        sleep(HEARTBEAT_INTERVAL).await;
        'connection: while let failure @ Some(_) = database.files.vitals.failure()
            && !link.count_silence()
        {
            link.outbox.send(&MountMessage::Report(Report {
                command: None,
                failure,
            }));
            let next_heartbeat = Instant::now() + HEARTBEAT_INTERVAL;
            while let Ok(event) = timeout_at(next_heartbeat, link.next(false)).await {
                if matches!(event, Err(_) | Ok(LinkEvent::Lost(_))) {
                    break 'connection;
                }
            }
        }
        link.reconnect(Purpose::Control);
    }
}

fn notify_systemd(state: ServiceState) {
    if let Err(error) = wallaby_platform::notify_service_manager(state) {
        tracing::warn!(%error, "cannot notify systemd");
    }
}
