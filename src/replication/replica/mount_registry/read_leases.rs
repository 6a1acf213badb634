//! The read leases that mounts may hold, from this node or from an earlier leader.
//!
//! A lease outlasts its connection, because a mount need not notice that the connection has ended.
//! It also outlasts its leader, which therefore announces each renewal to the other voters.

use std::time::Instant;

use serde::{Deserialize, Serialize};

use wallaby_mount_protocol::READ_LEASE_TIME;
use wallaby_runtime::request;

/// The mount that holds a read lease. As a request, it announces a renewal to a voter.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct LeaseHolder {
    pub(super) id: u64,
    pub(super) may_write: bool,
}

request!(ReadLease, Control, LeaseHolder => ());

/// Each holder, and when its lease expires.
#[derive(Default)]
pub(super) struct ReadLeases(Vec<(LeaseHolder, Instant)>);

impl ReadLeases {
    pub(super) fn renew(&mut self, holder: LeaseHolder) {
        let now = Instant::now();
        self.0
            .retain(|(other, expires)| *other != holder && now < *expires);
        // Only a client that keeps changing its ID gets this far.
        if self.0.len() == LEASES_MAX {
            let reader = self.0.iter().position(|(other, _)| !other.may_write);
            self.0.remove(reader.unwrap_or(0));
        }
        self.0.push((holder, now + READ_LEASE_TIME));
    }

    pub(super) fn end(&mut self, holder: LeaseHolder) {
        self.0.retain(|(other, _)| *other != holder);
    }

    /// When the leases of all holders that match will have expired, unless they already have.
    pub(super) fn expiry(&self, matches: impl Fn(LeaseHolder) -> bool) -> Option<Instant> {
        let leases = self.0.iter().filter(|(holder, _)| matches(*holder));
        let last = leases.map(|(_, expires)| *expires).max();
        last.filter(|expires| Instant::now() < *expires)
    }
}

const LEASES_MAX: usize = 4096;
