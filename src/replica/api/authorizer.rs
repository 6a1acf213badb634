//! Logs clients in, and checks their permissions.

use std::net::IpAddr;
use std::sync::Arc;

use super::audit::AuditLog;
use super::auth::{CredentialStore, Credentials, Permission};
use super::client::{Client, Login};
use super::logins::Logins;
use super::options::NodeOptions;
use sql::Access;

/// The credential store of a node, with its logins and its audit log.
#[derive(Debug)]
pub(crate) struct Authorizer {
    /// `None` without a credential store.
    pub(super) logins: Option<Arc<Logins>>,
    pub(crate) audit: Arc<AuditLog>,
}

impl Authorizer {
    pub(crate) fn new(options: &NodeOptions, audit: AuditLog) -> Self {
        let audit = Arc::new(audit);
        let logins = |store| Logins::new(store, &audit, options.memory.password_checks_bytes());
        Self {
            logins: options.credential_store.clone().map(logins),
            audit,
        }
    }

    /// Whether authentication is enabled.
    pub(crate) fn has_credential_store(&self) -> bool {
        self.logins.is_some()
    }

    pub(super) fn store(&self) -> Option<&dyn CredentialStore> {
        self.logins.as_deref().map(Logins::store)
    }

    /// Checks the credentials of a client. This is the only way in which a password is verified, so
    /// it must precede [`Self::permits`].
    pub(crate) async fn log_in(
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
