//! The lease, which lets one of several mounts run its command.
//!
//! The holder and its epoch are replicated settings, which each of its commits is checked against.
//! Renewals are not replicated. Clocks therefore decide only when the lease may change hands: a
//! full term after the last renewal, or after the election if that is later.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use super::Mounts;
use super::link::{Disconnect, Link};
use crate::settings_leader::WRITE_TIMEOUT;
use mount_protocol::{HEARTBEAT_INTERVAL, LeaderMessage, MountId};
use runtime::requests::LeaderError;
use store::settings::Change;
use store::writer_thread::submit::Rejection;
use wal::MountLease;

/// A mount's latest message about the lease.
#[derive(Clone, Copy)]
pub(super) enum LeaseRequest {
    None,
    /// Has the time of the request on the mount's clock, and of its arrival.
    Renew(Duration, Instant),
    Release,
}

pub(super) async fn serve(
    link: &Link<'_>,
    mut requests: watch::Receiver<LeaseRequest>,
) -> Result<Infallible, Disconnect> {
    let mut settings = link.mounts.settings.watch();
    loop {
        // A waiting mount gets a released lease at once.
        tokio::select! {
            changed = requests.changed() => changed.map_err(|_| Disconnect::Closed)?,
            Ok(()) = settings.changed() => {}
        }
        let request = *requests.borrow_and_update();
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
    if !link.may_write() {
        return not_leased(Rejection::NotPermitted.to_string());
    }
    // A disconnect must not unlock the lease while a change of it may still commit.
    let acquiring = acquire(Arc::clone(mounts), link.id);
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
async fn acquire(mounts: Arc<Mounts>, mount: MountId) -> Result<MountLease, LeaderError> {
    let mut renewed_at = mounts.lease_renewed_at.lock().await;
    let lease = mounts.settings.get().mount_lease;
    if lease.holder != Some(mount.0) {
        let elected_at = mounts.consensus.leader_changed_at();
        let since = elected_at.map_or(*renewed_at, |elected_at| elected_at.max(*renewed_at));
        if lease.holder.is_some() && since.elapsed() < term(&mounts) {
            return Ok(lease);
        }
        pass_on(&mounts, lease, Some(mount.0)).await?;
    }
    *renewed_at = Instant::now();
    Ok(mounts.settings.get().mount_lease)
}

async fn release(link: &Link<'_>) -> Result<(), LeaderError> {
    let mounts = link.mounts;
    let _changing = mounts.lease_renewed_at.lock().await;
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
    TERM_MIN.max(RECONNECT_TIME + options.election_timeout() * options.mount_lease_elections)
}

/// A dead host is replaced within ten seconds, even if it also ran the leader.
const TERM_MIN: Duration = Duration::from_secs(7);
/// What a holder needs besides the election: to notice the failure, and to stop its command.
const RECONNECT_TIME: Duration = Duration::from_secs(4);
