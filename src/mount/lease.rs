//! The mount's side of the lease, which lets one of several mounts run its command.
//!
//! Each database has a lease of its own, and the command needs them all. Two rules keep mounts from
//! blocking each other by holding some leases each. A mount claims a database's lease only while:
//! * it holds the leases of all databases with earlier names, so that no wait is circular;
//! * it holds or could take those with later names, so that a host which is cut off from one
//!   database leaves all of them to another.
//!
//! The leases of a dead host expire together, so its successor waits for only one lease period.

use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::connection::Outbox;
use mount_protocol::{HEARTBEAT_INTERVAL, MountMessage};

/// The right to run the command.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Lease {
    pub(crate) epoch: u64,
    /// When another mount may get the lease, unless it is renewed.
    pub(crate) expires: Instant,
}

impl Lease {
    /// Combines the leases of all databases, or returns `None` if one is missing. Epochs only grow,
    /// so their sum changes whenever one does.
    pub(crate) fn joint(parts: &[LeasePart]) -> Option<Self> {
        let (first, others) = parts.split_first()?;
        others.iter().try_fold(first.usable?, |all, part| {
            part.usable.map(|lease| Self {
                epoch: all.epoch.wrapping_add(lease.epoch),
                expires: all.expires.min(lease.expires),
            })
        })
    }
}

/// What the engine of one database tells the other engines, and the command's supervisor.
#[derive(Clone, Copy, Default)]
pub(crate) struct LeasePart {
    /// The lease, once the copy includes the commits of all earlier holders. It does not change
    /// when it merely expires.
    usable: Option<Lease>,
    /// When the local copy was last current enough for the mount to take the lease. This is a time
    /// because a hung engine could not reset a flag.
    warm_at: Option<Instant>,
}

impl LeasePart {
    fn is_held(&self) -> bool {
        self.usable
            .is_some_and(|lease| lease.expires > Instant::now())
    }

    fn is_attainable(&self) -> bool {
        self.is_held()
            || self
                .warm_at
                .is_some_and(|at| at.elapsed() < 4 * HEARTBEAT_INTERVAL)
    }
}

/// Whether the mount may claim the lease of the database at `position`: it holds all earlier
/// leases, and holds or could take all later ones.
fn may_claim(parts: &[LeasePart], position: usize) -> bool {
    parts[..position].iter().all(LeasePart::is_held)
        && parts[position + 1..].iter().all(LeasePart::is_attainable)
}

/// Whether a transaction that begins now may commit.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum WriteRight {
    /// The transaction needs no lease, because the mount has no command.
    Always,
    /// The transaction may commit if the lease still has this epoch.
    Leased(u64),
    /// The transaction cannot commit, because the mount does not hold the lease.
    Standby,
}

/// Acquires, renews and releases the lease of one database.
pub(crate) struct LeaseClaim {
    /// The state of the lease of each database, in the order of their names.
    parts: watch::Sender<Vec<LeasePart>>,
    position: usize,
    /// Whether the last renewal was skipped because the lease of another database was missing.
    is_blocked: bool,
    /// Whether the leader has yet to confirm a release of the lease. The mount ignores a grant that
    /// arrives meanwhile.
    is_releasing: bool,
    /// The granted lease, and the log index that the local copy must reach before the mount uses
    /// it.
    granted: Option<(Lease, u64)>,
    /// The instant from which the times in renewals, and in the leader's replies, are measured.
    origin: Instant,
    /// Whether the leader may regard this mount as the holder of the lease.
    pub(crate) needs_release: bool,
    /// The leader's last reason for denying the lease, which is kept so that it is logged only
    /// once.
    reason: String,
}

impl LeaseClaim {
    pub(crate) fn new(parts: watch::Sender<Vec<LeasePart>>, position: usize) -> Self {
        Self {
            parts,
            position,
            is_blocked: false,
            is_releasing: false,
            granted: None,
            origin: Instant::now(),
            needs_release: false,
            reason: String::new(),
        }
    }

    pub(crate) fn right(&self) -> WriteRight {
        let parts = self.parts.borrow();
        let usable = Lease::joint(&parts).and(parts[self.position].usable);
        usable.map_or(WriteRight::Standby, |lease| WriteRight::Leased(lease.epoch))
    }

    /// Renews the lease, or asks for it if the copy `is_warm`. A new holder that cannot catch up
    /// lets the lease expire, so that another mount runs the command.
    pub(crate) fn renew(&mut self, is_warm: bool, outbox: &mut Outbox) {
        if is_warm {
            let now = Some(Instant::now());
            self.parts
                .send_modify(|parts| parts[self.position].warm_at = now);
        }
        self.is_blocked = !may_claim(&self.parts.borrow(), self.position);
        self.is_releasing |= self.is_blocked && self.needs_release;
        if self.is_releasing {
            // The lease of another database is missing or has expired, so the command is not
            // running, and this lease can be released.
            self.granted = None;
            outbox.send(&MountMessage::Release);
        } else if !self.is_blocked
            && (is_warm || self.parts.borrow()[self.position].usable.is_some())
        {
            outbox.send(&MountMessage::Renew(self.origin.elapsed()));
            self.needs_release = true;
        }
    }

    /// Completes when the leases of the other databases allow a renewal again, which saves a
    /// heartbeat interval per database at a failover. Returns `None` at once if the last renewal
    /// was not blocked.
    pub(crate) async fn unblocked(&mut self) -> Option<()> {
        let mut parts = self.is_blocked.then(|| self.parts.subscribe())?;
        parts
            .wait_for(|parts| may_claim(parts, self.position))
            .await
            .ok()?;
        self.is_blocked = false;
        Some(())
    }

    pub(crate) const fn on_released(&mut self) {
        self.needs_release = false;
        self.is_releasing = false;
    }

    pub(crate) fn on_leased(&mut self, epoch: u64, until: Duration, index: u64) {
        if self.is_releasing {
            return;
        }
        // A repeated `Released` message may have cleared this flag since the mount asked for the
        // lease.
        self.needs_release = true;
        let expires = self.origin.checked_add(until).unwrap_or(self.origin);
        let continues =
            |grant: &(Lease, _)| grant.0.epoch == epoch && grant.0.expires > Instant::now();
        let index = self
            .granted
            .filter(continues)
            .map_or(index, |grant| grant.1);
        self.granted = Some((Lease { epoch, expires }, index));
        self.reason.clear();
    }

    pub(crate) fn on_not_leased(&mut self, reason: String) {
        if reason != self.reason {
            tracing::info!("waiting for the lease: {reason}");
        }
        self.granted = None;
        self.reason = reason;
    }

    /// Tells the other engines and the command's supervisor whether this lease is usable, given
    /// that the local copy has reached the log index `index`.
    pub(crate) fn publish(&self, index: u64) {
        let lease = self
            .granted
            .filter(|grant| grant.1 <= index)
            .map(|grant| grant.0);
        self.parts.send_if_modified(|parts| {
            std::mem::replace(&mut parts[self.position].usable, lease) != lease
        });
    }
}
