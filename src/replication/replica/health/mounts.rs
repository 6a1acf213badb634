//! The checks of the mounts, which only the leader knows.

use std::time::Duration;

use crate::mount_registry::{ReportingMount, SILENCE_AGE_MAX};
use wallaby_mount_protocol::CommandState;
use wallaby_runtime::health::checks::{Check, Problem};
use wallaby_runtime::status::mounts::{MountState, MountStatus, MountsStatus};

pub(super) fn check(
    status: &MountsStatus,
    reporting: &[ReportingMount],
    awaits_application: bool,
) -> [(Check, Option<Problem>); 3] {
    let mounts = || status.mounts.iter();
    let lag = mounts().find_map(lag).or_else(|| silence(status));
    let commit = reporting
        .iter()
        .find_map(failure)
        .or_else(|| mounts().find_map(rejection));
    let lease = holder(status, reporting, awaits_application)
        .or_else(|| reporting.iter().find_map(standby));
    [
        (Check::MountLag, lag),
        (Check::MountCommit, commit),
        (Check::MountLease, lease),
    ]
}

fn lag(mount: &MountStatus) -> Option<Problem> {
    let slow = "Check the mount's log, and the load, the disk and the network of its host.";
    let (time_max, cause, remedy) = match mount.state {
        MountState::Current => return None,
        MountState::CatchingUp => (CATCH_UP_TIME_MAX, "it is still catching up", slow),
        MountState::Late => (LATE_TIME_MAX, "it does not apply commits in time", slow),
        MountState::Blocked => (
            LATE_TIME_MAX,
            "its cache fails, or a program keeps a transaction open without the write lock",
            "The mount's log says which. End that transaction, or check the disk of its --cache.",
        ),
    };
    let cause = format!("The mount {} is out of date: {cause}.", mount.name);
    (mount.state_age >= time_max).then(|| Problem::warning(cause, remedy))
}

fn silence(status: &MountsStatus) -> Option<Problem> {
    let ages = LATE_TIME_MAX..SILENCE_AGE_MAX;
    let (name, _) = status.silent.iter().find(|(_, age)| ages.contains(age))?;
    Some(Problem::warning(
        format!("The mount {name} has stopped responding, so it is out of date."),
        "Check its host, its network, and the disk of its --cache. If the host was retired, \
         restart this node, or wait for ten minutes.",
    ))
}

fn rejection(mount: &MountStatus) -> Option<Problem> {
    let recent = mount.rejection.as_ref();
    let (reason, _) = recent.filter(|(_, age)| *age < REJECTION_AGE_MAX)?;
    let problem = if mount.has_lease {
        Problem::critical
    } else {
        Problem::warning
    };
    Some(problem(
        format!(
            "The last commit of the mount {} was rejected: {reason}.",
            mount.name
        ),
        "Remove the cause, and repeat the transaction. Its program saw only a disk I/O error.",
    ))
}

fn failure(mount: &ReportingMount) -> Option<Problem> {
    let cause = mount.report.failure.as_ref()?;
    Some(Problem::critical(
        format!("Programs on the mount {} get errors: {cause}.", mount.name),
        "Remove the cause. A running mount reports it for 30 seconds after the last error.",
    ))
}

/// Once a mount that may write has a command, the application is meant to run.
fn holder(
    status: &MountsStatus,
    reporting: &[ReportingMount],
    awaits_application: bool,
) -> Option<Problem> {
    let is_wanted = status.is_leased
        || reporting
            .iter()
            .any(|mount| mount.may_write && mount.report.command.is_some());
    let holder = reporting.iter().find(|mount| mount.has_lease);
    let cause = match holder.and_then(|mount| Some((&mount.name, mount.report.command.as_ref()?))) {
        Some((_, CommandState::Healthy)) => return None,
        Some((name, CommandState::Unhealthy(cause))) => {
            return Some(Problem::critical(
                format!("The mount {name} holds the lease, but {cause}."),
                "Wait if the application is starting. Otherwise read the log of that mount.",
            ));
        }
        Some((name, CommandState::Unfit(cause))) => {
            format!("The mount {name} has given up the lease, and none has taken over: {cause}.")
        }
        _ if awaits_application => {
            "No mount has run the application since the restore, so restart its mounts.".to_owned()
        }
        _ if is_wanted => "No connected mount runs the application.".to_owned(),
        _ => return None,
    };
    Some(Problem::critical(
        cause,
        "Start wallaby mount PATH -- COMMAND on a host, or read the log of a mount that waits. If \
         the application is retired, release the lease: run its mount once with its usual path \
         and flags, and the command `true`.",
    ))
}

fn standby(mount: &ReportingMount) -> Option<Problem> {
    let Some(CommandState::Unfit(cause) | CommandState::Unhealthy(cause)) = &mount.report.command
    else {
        return None;
    };
    Some(Problem::warning(
        format!("The standby {} could not take over: {cause}.", mount.name),
        "Remove the cause, or stop that mount.",
    ))
}

const LATE_TIME_MAX: Duration = Duration::from_secs(10);
/// A new mount copies the whole database.
const CATCH_UP_TIME_MAX: Duration = Duration::from_secs(300);
const REJECTION_AGE_MAX: Duration = Duration::from_secs(30);
