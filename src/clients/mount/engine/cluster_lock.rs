//! The mount's request for the cluster's write lock, and how long it keeps the lock.
//!
//! SQLite takes its snapshot before the write lock. After waiting for another writer that snapshot
//! is stale, so SQLite unlocks, sleeps and retries. The mount keeps the lock for that retry.

use std::time::{Duration, Instant};

use crate::leader::connection::Outbox;
use wallaby_mount_protocol::{LockEvent, MountMessage};

#[derive(Default)]
pub(crate) enum ClusterLock {
    #[default]
    Free,
    Requested,
    /// The leader has queued the mount's request behind other writers.
    Queued,
    Held(Grant),
}

pub(crate) struct Grant {
    /// The log index of the last commit before the leader granted the lock.
    pub(crate) index: u64,
    is_recalled: bool,
    /// When the first transaction under this grant ended.
    first_used_at: Option<Instant>,
    /// The time until which the mount keeps the lock, because a local program is expected to use
    /// it.
    keep_until: Instant,
}

impl ClusterLock {
    /// Asks the leader for the lock, unless the mount has already asked or is disconnected. Returns
    /// whether a request was sent.
    pub(crate) fn request(&mut self, reclaims: bool, outbox: &mut Outbox) -> bool {
        let is_due = matches!(self, Self::Free) && outbox.is_connected();
        if is_due {
            outbox.send(&MountMessage::Lock { reclaims });
            *self = Self::Requested;
        }
        is_due
    }

    pub(crate) const fn is_held(&self) -> bool {
        matches!(self, Self::Held(_))
    }

    /// Applies the leader's message about the lock. Returns `false` if the message concerns a grant
    /// that the mount has already returned.
    pub(crate) fn on_event(&mut self, event: &LockEvent) -> bool {
        match (&mut *self, event) {
            (_, LockEvent::Queued) => *self = Self::Queued,
            (_, LockEvent::Granted(index)) => {
                *self = Self::Held(Grant {
                    index: *index,
                    is_recalled: false,
                    first_used_at: None,
                    keep_until: Instant::now() + RETRY_TIME,
                });
            }
            (Self::Held(grant), LockEvent::Recalled) => grant.is_recalled = true,
            (Self::Held(_), LockEvent::Revoked(_)) | (_, LockEvent::Denied(_)) => {
                *self = Self::Free;
            }
            _ => return false,
        }
        true
    }

    /// Decides how long the mount keeps the lock after a transaction has ended. `may_retry` means
    /// that SQLite may have found its snapshot stale, and will then try again.
    pub(crate) fn on_used(&mut self, may_retry: bool) {
        let (Self::Held(grant), now) = (self, Instant::now()) else {
            return;
        };
        grant.keep_until = match grant.first_used_at {
            None if may_retry => now + RETRY_TIME,
            Some(first) if now >= first + TIME_SLICE => now,
            _ => now + PAUSE_TIME,
        };
        grant.first_used_at.get_or_insert(now);
    }

    /// When the mount returns the lock to the leader if no program uses it.
    pub(crate) fn release_time(&self) -> Option<Instant> {
        match self {
            Self::Held(grant) if grant.is_recalled => Some(grant.keep_until),
            Self::Held(grant) => Some(grant.keep_until + UNWANTED_TIME),
            _ => None,
        }
    }

    pub(crate) fn release(&mut self, outbox: &mut Outbox) {
        if self.is_held() {
            outbox.send(&MountMessage::Unlock);
            *self = Self::Free;
        }
    }
}

/// How long the mount keeps the lock for a program's retry. SQLite's busy handler sleeps for up to
/// 100 ms.
const RETRY_TIME: Duration = Duration::from_millis(120);
/// How long local transactions may follow each other while other writers wait.
const TIME_SLICE: Duration = Duration::from_millis(20);
/// How long the mount waits for the next local transaction while other writers wait.
const PAUSE_TIME: Duration = Duration::from_millis(1);
/// How long the mount keeps an unused lock that no other writer wants. Keeping it saves a round
/// trip per transaction, but blocks other writers if this host fails.
const UNWANTED_TIME: Duration = Duration::from_millis(250);
