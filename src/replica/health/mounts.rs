//! The checks of the mounts, which only the leader knows. They are warnings, because the cluster
//! itself works.

use std::time::{Duration, Instant};

use runtime::checks::{Check, Problem};
use runtime::mounts::{MountState, MountStatus, MountsStatus};

/// Judges successive samples of the mounts.
#[derive(Default)]
pub(super) struct MountChecks {
    holder_missing_since: Option<Instant>,
}

impl MountChecks {
    pub(super) fn sample(&mut self, status: &MountsStatus) -> [(Check, Option<Problem>); 3] {
        let mounts = || status.mounts.iter();
        let is_missing = status.is_leased && !mounts().any(|mount| mount.has_lease);
        let since = &mut self.holder_missing_since;
        *since = is_missing.then(|| since.unwrap_or_else(Instant::now));
        let is_overdue = since.is_some_and(|since| since.elapsed() >= TAKEOVER_TIME_MAX);
        [
            (
                Check::MountLag,
                mounts().find_map(lag).or_else(|| silence(status)),
            ),
            (Check::MountCommit, mounts().find_map(rejection)),
            (Check::MountLease, is_overdue.then(missing_holder)),
        ]
    }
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
            "The mount's log says which. End that transaction, or check the disk of its -cache.",
        ),
    };
    let cause = format!("The mount {} may serve old data: {cause}.", mount.name);
    (mount.state_age >= time_max).then(|| Problem::warning(cause, remedy))
}

fn silence(status: &MountsStatus) -> Option<Problem> {
    let ages = LATE_TIME_MAX..SILENCE_AGE_MAX;
    let (name, _) = status.silent.iter().find(|(_, age)| ages.contains(age))?;
    Some(Problem::warning(
        format!("The mount {name} has stopped responding, and may serve old data."),
        "Check its host, its network, and the disk of its -cache. If the host was retired, restart \
         this node, or wait for ten minutes.",
    ))
}

fn rejection(mount: &MountStatus) -> Option<Problem> {
    let recent = mount.rejection.as_ref();
    let (reason, _) = recent.filter(|(_, age)| *age < REJECTION_AGE_MAX)?;
    Some(Problem::warning(
        format!(
            "The last commit of the mount {} was rejected: {reason}.",
            mount.name
        ),
        "Remove the cause, and repeat the transaction. Its program saw only a disk I/O error.",
    ))
}

fn missing_holder() -> Problem {
    Problem::warning(
        "The mount that holds the lease is not connected, and no other mount has taken over, so \
         the application is probably not running.",
        "Start wallaby mount DIR -- COMMAND on a host, or read the log of a mount that waits. If \
         the application is retired, release the lease with wallaby mount DIR -- true.",
    )
}

const LATE_TIME_MAX: Duration = Duration::from_secs(10);
/// A new mount copies the whole database.
const CATCH_UP_TIME_MAX: Duration = Duration::from_secs(300);
/// The host may have been retired.
const SILENCE_AGE_MAX: Duration = Duration::from_secs(600);
const REJECTION_AGE_MAX: Duration = Duration::from_secs(30);
/// By then, the holder has reconnected after an election, or a waiting mount has replaced it.
const TAKEOVER_TIME_MAX: Duration = Duration::from_secs(10);
