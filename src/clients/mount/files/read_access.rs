//! Whether programs may begin transactions, and how the mount keeps them from that.
//!
//! Denying read locks is not enough: the connections of a process share them without a system call.
//! Every new transaction does compare the two copies of the WAL-index header, so the mount makes
//! them differ. SQLite takes that for a write in progress, and asks for the recovery lock. If it
//! gets the lock, it sleeps and tries again, and otherwise it reports "database is locked".
//!
//! Open transactions continue, because they use only the first copy.

use std::time::{Duration, Instant, SystemTime};

use wallaby_wal::index::INDEX_HEADER_BYTES;

/// The byte of shared memory that is 1 while reads are suspended. It is padding in the second copy
/// of the header, so the mount can change it without knowing what a writer has stored there.
pub(crate) const SUSPENSION_OFFSET: usize = INDEX_HEADER_BYTES + 4;

/// What happens to a program that begins a transaction.
#[derive(Clone, Copy)]
pub(crate) enum ReadAccess {
    /// It reads the local copy, however old that is.
    Always,
    /// It reads the local copy, which has every acknowledged commit until then.
    Until(Expiry),
    /// It waits inside SQLite, even without a busy handler.
    Suspended,
    /// It gets "database is locked", after its busy timeout.
    Rejected,
}

impl ReadAccess {
    /// Whether the headers must differ.
    pub(crate) const fn is_suspended(self) -> bool {
        matches!(self, Self::Suspended | Self::Rejected)
    }

    /// Also notices an expiry that the engine has missed, because it was frozen or its disk hangs.
    pub(crate) fn is_allowed(self) -> bool {
        match self {
            Self::Always => true,
            Self::Until(expiry) => !expiry.has_passed(),
            Self::Suspended | Self::Rejected => false,
        }
    }
}

/// A time on two clocks, because the monotonic one stops while the host is suspended.
#[derive(Clone, Copy)]
pub(crate) struct Expiry {
    pub(crate) monotonic: Instant,
    wall: SystemTime,
}

impl Expiry {
    pub(crate) fn after(time: Duration) -> Self {
        Self {
            monotonic: Instant::now() + time,
            wall: SystemTime::now() + time,
        }
    }

    pub(crate) fn has_passed(self) -> bool {
        self.monotonic <= Instant::now() || self.wall <= SystemTime::now()
    }
}
