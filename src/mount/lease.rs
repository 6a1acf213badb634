//! The mount's side of the lease, which lets one of several mounts run its command.

use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::connection::Outbox;
use mount_protocol::MountMessage;

/// The right to run the command.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Lease {
    pub(crate) epoch: u64,
    /// When another mount may get the lease, unless it is renewed.
    pub(crate) expires: Instant,
}

/// Whether a transaction that begins now may commit.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum WriteRight {
    /// The mount has no command.
    Always,
    /// If this is still the epoch of the lease.
    Leased(u64),
    Standby,
}

/// Acquires, renews and releases the lease.
pub(crate) struct LeaseClaim {
    /// Has the lease once the copy includes the commits of all earlier holders.
    usable: watch::Sender<Option<Lease>>,
    /// The lease, and the index that the copy must reach.
    granted: Option<(Lease, u64)>,
    /// The start of the clock in the requests.
    origin: Instant,
    /// Whether the leader may regard this mount as the holder.
    pub(crate) needs_release: bool,
    /// Why the mount waits, as last logged.
    reason: String,
}

impl LeaseClaim {
    pub(crate) fn new(usable: watch::Sender<Option<Lease>>) -> Self {
        Self {
            usable,
            granted: None,
            origin: Instant::now(),
            needs_release: false,
            reason: String::new(),
        }
    }

    pub(crate) fn right(&self) -> WriteRight {
        let usable = *self.usable.borrow();
        usable.map_or(WriteRight::Standby, |it| WriteRight::Leased(it.epoch))
    }

    /// Renews the lease, or asks for it if the copy `is_warm`. A new holder that cannot catch up
    /// lets the lease expire, so that another mount runs the command.
    pub(crate) fn renew(&mut self, is_warm: bool, outbox: &mut Outbox) {
        if is_warm || self.usable.borrow().is_some() {
            outbox.send(&MountMessage::Renew(self.origin.elapsed()));
            self.needs_release = true;
        }
    }

    pub(crate) fn on_leased(&mut self, epoch: u64, until: Duration, index: u64) {
        let expires = self.origin.checked_add(until).unwrap_or(self.origin);
        let continues = |it: &(Lease, _)| it.0.epoch == epoch && it.0.expires > Instant::now();
        let index = self.granted.filter(continues).map_or(index, |it| it.1);
        self.granted = Some((Lease { epoch, expires }, index));
        self.reason.clear();
    }

    pub(crate) fn on_not_leased(&mut self, reason: String) {
        if reason != self.reason {
            tracing::info!("waiting for the lease: {reason}");
        }
        (self.granted, self.reason) = (None, reason);
    }

    /// Tells the command's supervisor about any change. `index` is that of the copy.
    pub(crate) fn publish(&self, index: u64) {
        let lease = self.granted.filter(|it| it.1 <= index).map(|it| it.0);
        self.usable
            .send_if_modified(|it| std::mem::replace(it, lease) != lease);
    }
}
