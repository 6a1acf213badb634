//! Authorizes requests to join or bootstrap a cluster.
//!
//! A cluster key or a verified node certificate is enough. Without those, and with authentication
//! enabled, a node needs the permission `join`, as in rqlite. A non-voter may use `join-read-only`
//! instead.
//!
//! A greeting that only asks for a node's identity needs no permission.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use wallaby_runtime::auth::authorizer::Authorizer;
use wallaby_runtime::auth::{Credentials, Permission};

/// Asks whether a node runs with `--auth`.
#[derive(serde::Deserialize, serde::Serialize)]
pub struct HasUsersRequest;
wallaby_runtime::request!(HasUsers, Control, HasUsersRequest => bool);

/// Why a node is not authorized to join. `required` names the permissions that would allow it.
#[derive(Debug, thiserror::Error)]
pub enum JoinAuthError {
    /// The user may add only a non-voter.
    #[error(
        "not authorized: user {user:?} has the permission join-read-only, which allows only \
         non-voters to join; start the node with --raft-non-voter, or as a user with the \
         permission {required}"
    )]
    UserNonVoterOnly {
        /// The name given with `--join-as`.
        user: String,
        /// The permissions of which one is needed.
        required: String,
    },
    /// A node without credentials may join only as a non-voter.
    #[error(
        "not authorized: only non-voters may join without credentials; start the node with \
         --raft-non-voter, or with --join-as a user with the permission {required}"
    )]
    AnonymousNonVoterOnly {
        /// The permissions of which one is needed.
        required: String,
    },
    /// The node sent no credentials.
    #[error(
        "not authorized: joining this cluster requires a user with the permission {required}; \
         start the node with --join-as USER"
    )]
    MissingCredentials {
        /// The permissions of which one is needed.
        required: String,
    },
    /// The password is wrong, or the user may not add nodes.
    #[error(
        "not authorized: user {user:?} is unknown, has a different password, or lacks the \
         permission {required}; check the users file (--auth) on both nodes"
    )]
    Denied {
        /// The name given with `--join-as`.
        user: String,
        /// The permissions of which one is needed.
        required: String,
    },
}

/// Checks the credentials of joining nodes and logs rejections.
pub struct JoinAuthorizer {
    authorizer: Arc<Authorizer>,
    /// The last logged rejection, for rate limiting: a rejected node retries every second.
    logged: Mutex<Option<(String, Instant)>>,
}

impl JoinAuthorizer {
    /// Checks joining nodes against these users.
    pub fn new(authorizer: Arc<Authorizer>) -> Self {
        Self {
            authorizer,
            logged: Mutex::default(),
        }
    }

    /// Checks that `caller` has at least one of the permissions in `one_of`. The error message is
    /// written for the operator of the joining node.
    pub async fn admit(
        &self,
        raft_addr: &str,
        caller: Option<&Credentials>,
        one_of: &'static [Permission],
    ) -> Result<(), JoinAuthError> {
        if self.authorizer.trusts_peers {
            return Ok(());
        }
        let address = raft_addr
            .parse()
            .ok()
            .map(|address: SocketAddr| address.ip());
        let client = self.authorizer.log_in(caller.cloned(), address).await;
        if one_of
            .iter()
            .any(|permission| client.permits(&[*permission]))
        {
            return Ok(());
        }
        let is_non_voter_only = client.permits(&[Permission::JoinReadOnly]);
        let names: Vec<&str> = one_of.iter().map(|&permission| permission.name()).collect();
        let required = names.join(" or ");
        let error = match caller.map(|caller| caller.username.clone()) {
            Some(user) if is_non_voter_only => JoinAuthError::UserNonVoterOnly { user, required },
            None if is_non_voter_only => JoinAuthError::AnonymousNonVoterOnly { required },
            None => JoinAuthError::MissingCredentials { required },
            Some(user) => JoinAuthError::Denied { user, required },
        };
        self.log(raft_addr, &error.to_string());
        Err(error)
    }

    fn log(&self, raft_addr: &str, reason: &str) {
        let text = format!("{raft_addr}: {reason}");
        let mut logged = self.logged.lock();
        let should_log = logged
            .as_ref()
            .is_none_or(|(last, at)| *last != text || at.elapsed() >= LOG_INTERVAL);
        if should_log {
            tracing::warn!(raft_addr, reason, "rejected unauthorized join request");
            *logged = Some((text, Instant::now()));
        }
    }
}

/// The minimum interval between identical log messages.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
