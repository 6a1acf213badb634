//! The client on whose behalf a task works.

use std::net::IpAddr;
use std::sync::Arc;

use super::auth::{Authorizer, Credentials, Permission};
use super::logins::LoginError;

tokio::task_local! {
    static CURRENT: Client;
}

/// A client whose credentials, if it has any, have been checked on this node. A client whose login
/// failed is anonymous.
#[derive(Clone, Debug)]
pub struct Client(Arc<Login>);

#[derive(Clone, Debug)]
pub(super) struct Login {
    pub(super) authorizer: Arc<Authorizer>,
    pub(super) address: Option<IpAddr>,
    pub(super) credentials: Option<Credentials>,
    pub(super) error: Option<LoginError>,
}

impl Client {
    pub(super) fn new(login: Login) -> Self {
        Self(Arc::new(login))
    }

    /// The client that the current task serves. The node's own work has none.
    #[must_use]
    pub fn current() -> Option<Self> {
        CURRENT.try_with(Self::clone).ok()
    }

    /// The address from which the client connected, to this node or to the one that forwarded its
    /// request.
    #[must_use]
    pub fn address(&self) -> Option<IpAddr> {
        self.0.address
    }

    /// The credentials, unless they were rejected. A node without authentication rejects none.
    #[must_use]
    pub fn caller(&self) -> Option<&Credentials> {
        let credentials = self.0.credentials.as_ref();
        credentials.filter(|_| self.0.error.is_none())
    }

    /// The name of the authenticated user.
    #[must_use]
    pub fn user(&self) -> Option<&str> {
        let has_users = self.0.authorizer.has_credential_store();
        let caller = self.caller().filter(|_| has_users)?;
        Some(&caller.username)
    }

    /// Why the client's credentials were not accepted.
    #[must_use]
    pub fn login_error(&self) -> Option<LoginError> {
        self.0.error
    }

    /// Whether the client has all of `permissions` now.
    #[must_use]
    pub fn permits(&self, permissions: &[Permission]) -> bool {
        self.0.authorizer.permits(self.caller(), permissions)
    }

    /// Waits until a failed login may be reported to the client.
    pub async fn delay_rejection(&self) {
        let login = &*self.0;
        if let (Some(logins), Some(caller), Some(_)) =
            (&login.authorizer.logins, &login.credentials, login.error)
        {
            logins
                .delay_rejection(&caller.username, login.address)
                .await;
        }
    }

    /// Runs `work` with this client as the [current](Self::current) one.
    pub fn scope<F: Future>(&self, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self.clone(), work)
    }
}
