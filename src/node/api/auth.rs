//! Credentials, permissions and authorization.
//!
//! A forwarded request carries the client's credentials, and the leader checks them again against
//! its own credential store. A permission revoked on the leader therefore takes effect even if a
//! follower still grants it.

use crate::api::blocking::blocking;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sql::Access;
use tokio::sync::Semaphore;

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
}

impl Permission {
    /// All permissions, by name.
    pub const ALL: [(Self, &'static str); 15] = [
        (Self::Backup, "backup"),
        (Self::Changes, "changes"),
        (Self::ChangesAdmin, "changes-admin"),
        (Self::Execute, "execute"),
        (Self::Join, "join"),
        (Self::JoinReadOnly, "join-read-only"),
        (Self::LeaderOps, "leader-ops"),
        (Self::Load, "load"),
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

/// Authenticates users and checks their permissions. A node without a credential store allows every
/// request.
pub trait CredentialStore: fmt::Debug + Send + Sync {
    /// Whether the caller has all of `permissions`, if that can be decided without hashing a
    /// password. Returns `None` if [`Self::permits`] is needed. A `caller` of `None` is anonymous.
    fn permits_cached(
        &self,
        caller: Option<&Credentials>,
        permissions: &[Permission],
    ) -> Option<bool>;

    /// Whether the caller has all of `permissions`. May use the time and memory of a password hash.
    fn permits(&self, caller: Option<&Credentials>, permissions: &[Permission]) -> bool;
}

/// Queries the credential store and limits concurrent password checks, so that requests with wrong
/// passwords cannot exhaust CPU and memory.
#[derive(Debug)]
pub(crate) struct Authorizer {
    credential_store: Option<Arc<dyn CredentialStore>>,
    checks: Semaphore,
}

impl Authorizer {
    pub(crate) fn new(credential_store: Option<Arc<dyn CredentialStore>>) -> Self {
        Self {
            credential_store,
            checks: Semaphore::new(CHECKS_MAX),
        }
    }

    /// Whether authentication is enabled.
    pub(crate) fn has_credential_store(&self) -> bool {
        self.credential_store.is_some()
    }

    /// Whether the caller may read and write in a session on this node.
    pub(crate) async fn access(&self, caller: Option<&Credentials>) -> Access {
        Access {
            may_read: self.permits(caller, &[Permission::Query]).await,
            may_write: self.permits(caller, &[Permission::Execute]).await,
        }
    }

    /// Whether the caller has all of `permissions` on this node. Password checks queue for a
    /// blocking thread; cached credentials bypass that queue.
    pub(crate) async fn permits(
        &self,
        caller: Option<&Credentials>,
        permissions: &'static [Permission],
    ) -> bool {
        let Some(credential_store) = &self.credential_store else {
            return true;
        };
        if let Some(known) = credential_store.permits_cached(caller, permissions) {
            return known;
        }
        let Ok(_permit) = self.checks.acquire().await else {
            return false;
        };
        // Another request may have verified the same password in the meantime.
        if let Some(known) = credential_store.permits_cached(caller, permissions) {
            return known;
        }
        let (credential_store, caller) = (Arc::clone(credential_store), caller.cloned());
        blocking(move || credential_store.permits(caller.as_ref(), permissions)).await
    }
}

/// The maximum number of concurrent password checks. Each uses a core and tens of MiB.
const CHECKS_MAX: usize = 2;
