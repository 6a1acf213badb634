//! What the leader reports about the mounts that are connected to it.

use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The mounts of a database, and their lease.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct MountsStatus {
    /// The connected mounts, oldest connection first.
    pub mounts: Vec<MountStatus>,
    /// The mounts that have stopped responding and not connected again, and how long ago.
    pub silent: Vec<(String, Duration)>,
    /// Counts the changes of the lease; 0 if no mount has ever held it.
    pub lease_epoch: u64,
    /// Whether a mount has acquired the lease and not released it. It need not be connected.
    pub is_leased: bool,
}

/// One connected mount.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct MountStatus {
    /// Its `--name`, without control characters.
    pub name: String,
    /// The address from which it has connected.
    pub address: Option<IpAddr>,
    /// Whether it keeps up.
    pub state: MountState,
    /// How long it has been current, or has not been.
    pub state_age: Duration,
    /// The last commit that its programs can read.
    pub applied_index: u64,
    /// The number of log entries between that commit and the leader's last one.
    pub lag_entries: u64,
    /// Whether it holds the write lock.
    pub has_write_lock: bool,
    /// Whether it has a command to run.
    pub wants_lease: bool,
    /// Whether it holds the lease.
    pub has_lease: bool,
    /// If its last commit was rejected: why, and how long ago.
    pub rejection: Option<(String, Duration)>,
}

/// Whether a mount keeps up. Commits wait for it while it is `Current`, or has a read lease.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum MountState {
    /// It is fetching what it missed while it was not following.
    CatchingUp,
    /// It applies each commit in time.
    Current,
    /// It has not applied a commit in time, and has not caught up since.
    Late,
    /// A local program has an open transaction without the write lock, or the cache has failed.
    Blocked,
}

impl MountState {
    /// The name in reports.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::CatchingUp => "catching_up",
            Self::Current => "current",
            Self::Late => "late",
            Self::Blocked => "blocked",
        }
    }
}
