//! The `mounts` section of `GET /status`.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The mounts of a database, as its leader reports them.
#[derive(Debug, Deserialize, Serialize)]
pub struct Mounts {
    /// The connected mounts, oldest connection first.
    pub connected: Vec<Mount>,
    /// The lease, which lets one mount at a time run its command.
    pub lease: Lease,
}

/// One connected mount.
#[derive(Debug, Deserialize, Serialize)]
pub struct Mount {
    /// Its `--name`.
    pub name: String,
    /// The address from which it has connected.
    pub address: Option<IpAddr>,
    /// `catching_up`, `current`, `late` or `blocked`.
    pub state: String,
    /// How long it has been current, or has not been.
    pub state_seconds: u64,
    /// The last commit that its programs can read.
    pub applied_index: u64,
    /// The number of log entries between that commit and the leader's last one.
    pub lag_entries: u64,
    /// Whether it holds the write lock.
    pub write_lock: bool,
    /// `holder` or `waiting`, or `None` if it has no command to run.
    pub lease: Option<String>,
    /// Set if its last commit was rejected.
    pub rejection: Option<Rejection>,
}

/// The rejection of a mount's commit.
#[derive(Debug, Deserialize, Serialize)]
pub struct Rejection {
    /// Why the leader rejected the commit.
    pub reason: String,
    /// How long ago that was.
    pub age_seconds: u64,
}

/// The state of the lease.
#[derive(Debug, Deserialize, Serialize)]
pub struct Lease {
    /// Counts the changes of the lease; 0 if no mount has ever held it.
    pub epoch: u64,
    /// Whether a mount has acquired the lease and not released it.
    pub held: bool,
    /// The name of that mount, if it is connected.
    pub holder: Option<String>,
}
