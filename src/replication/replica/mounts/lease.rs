//! The lease, which lets one of several mounts run its command.
//!
//! The holder and its epoch are replicated settings, which each of its commits is checked against.
//! Renewals are not replicated. Clocks therefore decide only when the lease may change hands: a
//! full term after the last renewal, or after the election if that is later. A holder that
//! *yields* ends that term early, and stays the recorded holder until another mount takes over.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use super::Mounts;
use super::link::{Disconnect, Link};
use crate::mount_registry::ReportingMount;
use crate::settings_leader::WRITE_TIMEOUT;
use wallaby_mount_protocol::{CommandState, HEARTBEAT_INTERVAL, LeaderMessage, MountId};
use wallaby_raft_log::LeaderId;
use wallaby_runtime::requests::LeaderError;
use wallaby_store::settings::Change;
use wallaby_store::writer_thread::submit::Rejection;
use wallaby_wal::MountLease;

/// A mount's latest message about the lease.
#[derive(Clone)]
pub(super) enum LeaseRequest {
    None,
    /// Has the time of the request on the mount's clock, and of its arrival.
    Renew(Duration, Instant),
    Release,
    Yield(Option<String>),
    Move(Option<String>),
}

/// What the holder has last told this node.
pub(super) enum Tenure {
    Renewed(Instant),
    /// A yield counts only under the same leader, because the holder may renew with the next.
    Yielded {
        at: Instant,
        leader: LeaderId,
        successor: Option<String>,
    },
}

impl Tenure {
    pub(super) fn renewed() -> Self {
        Self::Renewed(Instant::now())
    }

    /// Whether the holder has yielded so recently that the others still go first.
    fn is_offered(&self) -> bool {
        matches!(self, Self::Yielded { at, .. } if at.elapsed() < OFFER_TIME)
    }

    /// Whether the mount `name` may replace the holder.
    fn has_ended_for(&self, name: &str, mounts: &Mounts) -> bool {
        match self {
            Self::Yielded {
                leader, successor, ..
            } if mounts.consensus.is_leader(*leader) => {
                successor.as_ref().is_none_or(|successor| successor == name) || !self.is_offered()
            }
            Self::Renewed(at) | Self::Yielded { at, .. } => {
                let elected_at = mounts.consensus.leader_changed_at();
                elected_at.unwrap_or(*at).max(*at).elapsed() >= term(mounts)
            }
        }
    }
}

pub(super) async fn serve(
    link: &Link<'_>,
    mut requests: watch::Receiver<LeaseRequest>,
) -> Result<Infallible, Disconnect> {
    let mut settings = link.mounts.settings.watch();
    loop {
        // A waiting mount gets a released lease at once.
        let is_waiting = matches!(*requests.borrow(), LeaseRequest::Renew(..));
        tokio::select! {
            changed = requests.changed() => changed.map_err(|_| Disconnect::Closed)?,
            Ok(()) = settings.changed(), if is_waiting => {}
            () = link.mounts.yielded.notified(), if is_waiting => {}
        }
        let request = requests.borrow_and_update().clone();
        let successor = link.registration.update(|mount| mount.successor.take());
        if let Some(successor) = successor.ok_or(Disconnect::Replaced)? {
            link.output.send(&LeaderMessage::Recall(successor))?;
        }
        let reply = match request {
            // A mount stops asking when it could not run its command.
            LeaseRequest::Renew(sent, at) if at.elapsed() < 2 * HEARTBEAT_INTERVAL => {
                renew(link, sent).await?
            }
            LeaseRequest::None | LeaseRequest::Renew(..) => None,
            LeaseRequest::Release => {
                release(link).await?;
                Some(LeaderMessage::Released)
            }
            LeaseRequest::Yield(successor) => {
                yield_to(link, successor).await;
                Some(LeaderMessage::Released)
            }
            LeaseRequest::Move(successor) => {
                let moved = move_to(link, successor.as_deref()).await;
                Some(LeaderMessage::Moved(
                    moved.map_err(|error| error.to_string()),
                ))
            }
        };
        if let Some(reply) = reply {
            link.output.send(&reply)?;
        }
    }
}

/// Returns the reply, unless the quorum is slow to confirm it.
async fn renew(link: &Link<'_>, sent: Duration) -> Result<Option<LeaderMessage>, Disconnect> {
    let mounts = link.mounts;
    let not_leased = |reason| Ok(Some(LeaderMessage::NotLeased(reason)));
    link.registration.update(|mount| mount.wants_lease = true);
    if !link.check_may_write()? {
        return not_leased(Rejection::NotPermitted.to_string());
    }
    let applications = link.application.zip(mounts.application());
    if applications.is_some_and(|(own, expected)| own != expected) {
        // The mount learns the reason when it connects again, and exits.
        return Err(Disconnect::OtherApplication);
    }
    let is_holder = mounts.settings.get().mount_lease.holder == Some(link.id.0);
    if is_holder && mounts.tenure.lock().await.is_offered() {
        return not_leased("this mount has just offered it to the others".to_owned());
    }
    // A disconnect must not unlock the lease while a change of it may still commit.
    let acquiring = acquire(
        Arc::clone(mounts),
        link.id,
        link.name.clone(),
        link.application,
    );
    let acquired = mounts.tasks.run("acquire the lease", acquiring);
    let lease = match acquired.await.map_err(|_| Disconnect::Stopped)? {
        Err(LeaderError::Rejected(error)) => {
            return not_leased(format!(
                "the leader cannot commit a new holder ({error}); check `wallaby status`, above \
                 all for a full disk"
            ));
        }
        lease => lease?,
    };
    if lease.holder != Some(link.id.0) {
        let name = mounts
            .mount_registry
            .find(|mount| lease.holder == Some(mount.id.0));
        let name = name.as_deref().unwrap_or("a mount that is not connected");
        return not_leased(format!("it is held by {name}"));
    }
    // No later leader was elected before the request, so none counts the term from an earlier time.
    let is_confirmed = mounts.confirm(link.leader).await;
    Ok(is_confirmed.then(|| LeaderMessage::Leased {
        epoch: lease.epoch,
        until: sent.saturating_add(term(mounts)),
        index: mounts.last_commit(),
    }))
}

/// Renews the lease for `mount`, or takes it if it is free or has expired.
async fn acquire(
    mounts: Arc<Mounts>,
    mount: MountId,
    name: String,
    application: Option<u64>,
) -> Result<MountLease, LeaderError> {
    let mut tenure = mounts.tenure.lock().await;
    let lease = mounts.settings.get().mount_lease;
    if lease.holder != Some(mount.0) {
        if lease.holder.is_some() && !tenure.has_ended_for(&name, &mounts) {
            return Ok(lease);
        }
        // The ID outlasts the holder, or another application could take over during a restart.
        let _proposal =
            application.map(|_| mounts.settings.propose(Change::MountFile(application)));
        pass_on(&mounts, lease, Some(mount.0)).await?;
    }
    *tenure = Tenure::renewed();
    Ok(mounts.settings.get().mount_lease)
}

async fn release(link: &Link<'_>) -> Result<(), LeaderError> {
    let mounts = link.mounts;
    let _changing = mounts.tenure.lock().await;
    let lease = mounts.settings.get().mount_lease;
    if lease.holder == Some(link.id.0) && link.may_write() {
        match pass_on(mounts, lease, None).await {
            Err(LeaderError::Rejected(error)) => {
                tracing::warn!(%error, "cannot release the lease of a mount; it will expire");
            }
            released => released?,
        }
    }
    Ok(())
}

async fn yield_to(link: &Link<'_>, successor: Option<String>) {
    let mut tenure = link.mounts.tenure.lock().await;
    if link.mounts.settings.get().mount_lease.holder == Some(link.id.0) && link.may_write() {
        *tenure = Tenure::Yielded {
            at: Instant::now(),
            leader: link.leader,
            successor,
        };
        link.mounts.yielded.notify_waiters();
    }
}

/// Why the lease has not moved as an operator has asked.
#[derive(Debug, thiserror::Error)]
enum MoveError {
    #[error("{}", Rejection::NotPermitted)]
    NotPermitted,
    #[error("no such standby can take over; `wallaby status` lists the mounts and their problems")]
    NoStandby,
    #[error("the holder is not connected, or sends no reports; stop its mount instead")]
    NoHolder,
    #[error("the mount {0} has not started its command; see its log, and `wallaby status`")]
    NotStarted(String),
}

/// Asks the holder to yield, and returns the name of its successor once that runs the command.
async fn move_to(link: &Link<'_>, name: Option<&str>) -> Result<String, MoveError> {
    let mounts = link.mounts;
    if !link.may_write() {
        return Err(MoveError::NotPermitted);
    }
    let running = || {
        let holder = mounts
            .reporting_mounts()
            .into_iter()
            .find(|mount| mount.has_lease)?;
        let command = holder.report.command?;
        matches!(command, CommandState::Healthy | CommandState::Unhealthy(_)).then_some(holder.name)
    };
    let is_candidate = |mount: &ReportingMount| {
        !mount.has_lease
            && mount.report.command == Some(CommandState::Standby)
            && name.is_none_or(|name| name == mount.name)
    };
    let Some(successor) = mounts.reporting_mounts().into_iter().find(is_candidate) else {
        return running()
            .filter(|holder| Some(&**holder) == name)
            .ok_or(MoveError::NoStandby);
    };
    let before = mounts.settings.get().mount_lease;
    if !mounts.mount_registry.recall_lease(before, &successor.name) {
        return Err(MoveError::NoHolder);
    }
    let has_moved = || mounts.settings.get().mount_lease.holder != before.holder;
    // The holder's `--stop-timeout` bounds this wait.
    while !has_moved() && running().is_some() {
        // A holder that connects again has missed the request.
        mounts.mount_registry.recall_lease(before, &successor.name);
        tokio::time::sleep(MOVE_POLL_INTERVAL).await;
    }
    let deadline = Instant::now() + 2 * term(mounts);
    while Instant::now() < deadline {
        if has_moved() && running().as_ref() == Some(&successor.name) {
            return Ok(successor.name);
        }
        tokio::time::sleep(MOVE_POLL_INTERVAL).await;
    }
    Err(MoveError::NotStarted(successor.name))
}

async fn pass_on(
    mounts: &Mounts,
    lease: MountLease,
    holder: Option<u64>,
) -> Result<(), LeaderError> {
    let epoch = lease.epoch.wrapping_add(1);
    let change = Change::MountLease(MountLease { epoch, holder });
    mounts.settings_leader.commit(change, WRITE_TIMEOUT).await?;
    let name = mounts
        .mount_registry
        .find(|mount| holder == Some(mount.id.0));
    tracing::info!(epoch, holder = name, "the lease of the mounts has changed");
    Ok(())
}

/// How long a renewal lasts. The holder must be able to find the next leader within this time.
fn term(mounts: &Mounts) -> Duration {
    let options = &mounts.options;
    TERM_MIN.max(RECONNECT_TIME + options.election_timeout() * 4)
}

/// A dead host is replaced within ten seconds, even if it also ran the leader.
const TERM_MIN: Duration = Duration::from_secs(7);
/// What a holder needs besides the election: to notice the failure, and to stop its command.
const RECONNECT_TIME: Duration = Duration::from_secs(4);
/// How long a yielded lease is kept for other mounts, or for the chosen one.
const OFFER_TIME: Duration = Duration::from_secs(3);
const MOVE_POLL_INTERVAL: Duration = Duration::from_millis(50);
