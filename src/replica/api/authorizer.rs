//! Logs clients in, and checks their permissions.

use std::net::IpAddr;
use std::sync::Arc;

use super::audit::AuditLog;
use super::auth::{CredentialStore, Credentials, Permission};
use super::client::{Client, Login};
use super::logins::Logins;
use super::memory::MemoryLimit;
use sql::Access;

/// The credential store of a node, with its logins and its audit log.
#[derive(Debug)]
pub struct Authorizer {
    /// `None` without a credential store.
    pub(super) logins: Option<Arc<Logins>>,
    pub(crate) audit: Arc<AuditLog>,
}

impl Authorizer {
    /// Without a credential store, every request is allowed. `applied_index` supplies the log index
    /// of the audit events that have none of their own.
    pub fn new(
        store: Option<Arc<dyn CredentialStore>>,
        memory: MemoryLimit,
        applied_index: impl Fn() -> u64 + Send + Sync + 'static,
    ) -> Self {
        let audit = Arc::new(AuditLog::new(applied_index));
        let logins = |store| Logins::new(store, &audit, memory.password_checks_bytes());
        Self {
            logins: store.map(logins),
            audit,
        }
    }

    /// Reports the audit events that have exceeded their budgets, and renews those. Call this every
    /// few seconds, and before the process exits.
    pub fn flush_audit_log(&self) {
        self.audit.flush();
    }

    /// Whether authentication is enabled.
    #[must_use]
    pub fn has_credential_store(&self) -> bool {
        self.logins.is_some()
    }

    pub(super) fn store(&self) -> Option<&dyn CredentialStore> {
        self.logins.as_deref().map(Logins::store)
    }

    /// Checks the credentials of a client that connected from `address`. A database treats a hashed
    /// password as wrong until this has verified it. A wrong password takes at least 100 ms, unless
    /// it repeats the previous one.
    pub async fn log_in(
        self: &Arc<Self>,
        credentials: Option<Credentials>,
        address: Option<IpAddr>,
    ) -> Client {
        let error = match (&self.logins, &credentials) {
            (Some(logins), Some(caller)) => logins.authenticate(caller, address).await.err(),
            _ => None,
        };
        Client::new(Login {
            authorizer: Arc::clone(self),
            address,
            credentials,
            error,
            forwarded_time_limit: None,
        })
    }

    /// Whether the caller may read and write in a session on this node.
    pub(crate) fn access(&self, caller: Option<&Credentials>) -> Access {
        Access {
            may_read: self.permits(caller, &[Permission::Query]),
            may_write: self.permits(caller, &[Permission::Execute]),
        }
    }

    /// Whether a caller who has logged in has all of `permissions` on this node.
    pub(crate) fn permits(&self, caller: Option<&Credentials>, permissions: &[Permission]) -> bool {
        self.store()
            .is_none_or(|store| store.permits(caller, permissions))
    }
}
