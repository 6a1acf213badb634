//! The mount's side of the read lease, without which no program may begin a transaction.
//!
//! While the lease lasts, the leader acknowledges no commit that the local copy lacks. The engine
//! renews it in the background, so a read never waits for the network, and never sees the header
//! change for its own sake.

use std::time::{Duration, Instant};

use crate::engine::copy::LocalCopy;
use crate::engine::follower::Follower;
use crate::files::read_access::{Expiry, ReadAccess};
use crate::leader::connection::Outbox;
use wallaby_mount_protocol::{HEARTBEAT_INTERVAL, MountMessage, READ_LEASE_TIME};

/// Decides the [`ReadAccess`] of a mount that does not allow stale reads.
#[derive(Default)]
pub(crate) struct ReadLease {
    leader: Leader,
    renewal: Renewal,
    /// When the next renewal is due, if not at once.
    renew_at: Option<Instant>,
    /// Whether the leader may be waiting for this mount's lease.
    is_recorded: bool,
    /// A lease that becomes valid when the local copy has this index.
    granted: Option<(Expiry, u64)>,
    valid: Option<Expiry>,
    suspended_at: Option<Instant>,
}

#[derive(Clone, Copy, Default, Eq, PartialEq)]
enum Leader {
    /// There is none, or it runs release 0.6.0, whose heartbeats then stand in for leases.
    #[default]
    WithoutLeases,
    OffersLeases,
    /// It is about to end the connection.
    HasRecalled,
}

#[derive(Default)]
enum Renewal {
    #[default]
    None,
    /// The mount waits for the reply, which would last until then.
    Sent(Expiry),
    /// The mount waits for the reply, but has returned the lease since its request.
    Void,
}

impl ReadLease {
    pub(crate) const fn on_offer(&mut self) {
        self.leader = Leader::OffersLeases;
    }

    pub(crate) const fn on_recall(&mut self) {
        self.leader = Leader::HasRecalled;
    }

    pub(crate) fn on_reply(&mut self, index: Option<u64>) {
        match (std::mem::take(&mut self.renewal), index) {
            (Renewal::Sent(expiry), Some(index)) => self.grant(expiry, index),
            _ => self.renew_at = Some(Instant::now() + RETRY_INTERVAL),
        }
    }

    /// Takes a heartbeat that has found the mount current, when the last commit was `index`.
    pub(crate) fn on_heartbeat(&mut self, index: u64) {
        if self.leader == Leader::WithoutLeases {
            self.grant(Expiry::after(USABLE_TIME), index);
        }
    }

    /// Gives up the lease, because the leader forgets it when the mount connects again.
    pub(crate) fn on_disconnect(&mut self) {
        *self = Self {
            suspended_at: self.suspended_at,
            ..Self::default()
        };
    }

    /// An earlier grant stays, or a mount that is always one commit behind would never use any.
    fn grant(&mut self, expiry: Expiry, index: u64) {
        self.granted.get_or_insert((expiry, index));
    }

    /// Suspends or resumes reads, and renews or returns the lease. Returns the time by which the
    /// engine must call this again.
    pub(crate) fn advance(
        &mut self,
        follower: &Follower,
        copy: &mut LocalCopy,
        outbox: &mut Outbox,
    ) -> Option<Instant> {
        let may_hold = !follower.is_stuck() && self.leader != Leader::HasRecalled;
        if !may_hold {
            self.give_up(outbox);
        }
        let index = copy.version.index;
        if let Some((expiry, _)) = self.granted.take_if(|(_, needed)| *needed <= index) {
            self.valid = Some(expiry);
        }
        self.valid.take_if(|expiry| expiry.has_passed());
        self.update_access(follower, copy);
        let expires = self.valid.map(|expiry| expiry.monotonic);
        let is_offered = may_hold && self.leader == Leader::OffersLeases;
        if !is_offered || !matches!(self.renewal, Renewal::None) {
            return expires;
        }
        if let Some(due) = self.renew_at.filter(|due| Instant::now() < *due) {
            return Some(expires.map_or(due, |expires| expires.min(due)));
        }
        self.renewal = Renewal::Sent(Expiry::after(USABLE_TIME));
        self.renew_at = Some(Instant::now() + HEARTBEAT_INTERVAL);
        self.is_recorded = true;
        outbox.send(&MountMessage::RenewReadLease(index));
        expires
    }

    /// Returns the lease, so that commits stop waiting for this mount. The caller must suspend
    /// reads before the outbox is sent.
    pub(crate) fn give_up(&mut self, outbox: &mut Outbox) {
        (self.granted, self.valid, self.renew_at) = (None, None, None);
        if matches!(self.renewal, Renewal::Sent(_)) {
            self.renewal = Renewal::Void;
        }
        if std::mem::take(&mut self.is_recorded) {
            outbox.send(&MountMessage::ReturnReadLease);
        }
    }

    fn update_access(&mut self, follower: &Follower, copy: &mut LocalCopy) {
        let was_rejected = matches!(copy.files.read_access(), ReadAccess::Rejected);
        if let Some(expiry) = self.valid {
            self.suspended_at = None;
            copy.set_read_access(ReadAccess::Until(expiry));
            if was_rejected {
                tracing::info!("programs can begin transactions again");
            }
        } else if self.suspended_at.get_or_insert_with(Instant::now).elapsed() < SUSPENSION_MAX {
            copy.set_read_access(ReadAccess::Suspended);
        } else if !was_rejected {
            copy.set_read_access(ReadAccess::Rejected);
            let cause = follower.staleness.as_deref().unwrap_or(NOT_RENEWED);
            tracing::warn!(
                "new transactions are rejected, because they could read old data: {cause}; if old \
                 data is acceptable, start the mount with --allow-stale-reads"
            );
        }
    }
}

const NOT_RENEWED: &str = "the leader does not renew the read lease in time";
/// The rest of the lease allows for an engine that is late in suspending reads.
const USABLE_TIME: Duration = READ_LEASE_TIME.saturating_sub(Duration::from_millis(250));
const RETRY_INTERVAL: Duration = Duration::from_millis(25);
/// How long programs wait without an error. The time outlasts an election, and is well below the
/// 10 s after which SQLite would report "locking protocol".
const SUSPENSION_MAX: Duration = Duration::from_secs(5);
