//! Credentials, permissions and authorization.
//!
//! A forwarded request carries the client's credentials, and the leader checks them again against
//! its own credential store. A permission revoked on the leader therefore takes effect even if a
//! follower still grants it.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The username and password of a request.
#[derive(Clone, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub struct Credentials {
    /// The username.
    pub username: String,
    /// The password in plain text.
    pub password: String,
}

/// Omits the password, so that it never reaches a log.
impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("username", &self.username)
            .finish_non_exhaustive()
    }
}

/// A permission, named as in rqlite's users file.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Permission {
    /// `backup`: copy the database.
    Backup,
    /// `execute`: change data.
    Execute,
    /// `join`: become a voting member.
    Join,
    /// `join-read-only`: join as a non-voter.
    JoinReadOnly,
    /// `leader-ops`: query the leader and transfer leadership.
    LeaderOps,
    /// `load`: replace the database.
    Load,
    /// `query`: read data.
    Query,
    /// `ready`: query the node's readiness.
    Ready,
    /// `remove`: remove a member.
    Remove,
    /// `snapshot`: trigger checkpoints and log purging.
    Snapshot,
    /// `status`: see the state of node and cluster.
    Status,
    /// `ui`: use the console.
    Ui,
    /// `statements`: list and cancel the statements of other users.
    Statements,
    /// `changes`: read the change feed.
    Changes,
    /// `changes-admin`: enable and disable change data capture.
    ChangesAdmin,
    /// `mount`: write through a mount, which can replace any page.
    Mount,
}

impl Permission {
    /// All permissions, by name.
    pub const ALL: [(Self, &'static str); 16] = [
        (Self::Backup, "backup"),
        (Self::Changes, "changes"),
        (Self::ChangesAdmin, "changes-admin"),
        (Self::Execute, "execute"),
        (Self::Join, "join"),
        (Self::JoinReadOnly, "join-read-only"),
        (Self::LeaderOps, "leader-ops"),
        (Self::Load, "load"),
        (Self::Mount, "mount"),
        (Self::Query, "query"),
        (Self::Ready, "ready"),
        (Self::Remove, "remove"),
        (Self::Snapshot, "snapshot"),
        (Self::Statements, "statements"),
        (Self::Status, "status"),
        (Self::Ui, "ui"),
    ];

    /// The permission's name in a users file.
    #[must_use]
    pub fn name(self) -> &'static str {
        let mut all = Self::ALL.iter();
        let found = all.find(|(permission, _)| *permission == self);
        found.expect("the table has every permission").1
    }
}

/// What a credential store knows about a password without computing a hash.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum PasswordCheck {
    /// It is the user's password.
    Correct,
    /// The user does not exist, or has another password.
    Wrong,
    /// Only [`CredentialStore::verify`] can tell.
    NeedsHash {
        /// The memory that the hash needs.
        bytes: u64,
    },
}

/// Authenticates users and checks their permissions. A node without a credential store allows every
/// request.
pub trait CredentialStore: fmt::Debug + Send + Sync {
    /// Whether the caller has all of `permissions`. Never computes a hash: a caller is anonymous
    /// unless [`Self::check`] finds the password correct.
    fn permits(&self, caller: Option<&Credentials>, permissions: &[Permission]) -> bool;

    /// Checks a password without computing a hash.
    fn check(&self, caller: &Credentials) -> PasswordCheck;

    /// Whether the password is correct, in which case [`Self::check`] knows it from now on. May use
    /// the time and memory of a password hash.
    fn verify(&self, caller: &Credentials) -> bool {
        self.check(caller) == PasswordCheck::Correct
    }

    /// A generous estimate of the time that the slowest [`Self::verify`] takes.
    fn hash_time_max(&self) -> Duration {
        Duration::ZERO
    }

    /// How long the statements of one request of this user may run. `None` as the username stands
    /// for anonymous clients.
    fn time_limit(&self, _username: Option<&str>) -> Option<Duration> {
        None
    }

    /// The user's own [`hold_timeout`](crate::TransactionLimits::hold_timeout), if it has one.
    fn hold_limit(&self, _username: Option<&str>) -> Option<Duration> {
        None
    }
}

/// The address under which a client is limited. IPv6 addresses are grouped by /64, because one host
/// may own the whole prefix.
#[must_use]
pub fn address_group(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}
