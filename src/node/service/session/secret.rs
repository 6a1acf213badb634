//! The session secret, with which every node can verify the sessions that any node has issued.
//!
//! The leader creates the secret when it is first needed, and replicates it as a setting in the
//! reply cache.

use std::time::{Duration, Instant};

use futures_util::future::join_all;

use super::remote::{send, send_to_peer};
use crate::api::outcomes::RequestClass;
use crate::api::session::SessionSecret;
use crate::api::{LeaderError, RequestError};
use crate::peers::session::{SessionOperation, SessionReply};
use crate::service::node::{Inner, Node};
use crate::service::routing::{NoLeaderPolicy, RequestKey};
use transport::BoxFuture;

impl Node {
    /// Returns a secret that all nodes share and keep across restarts, for authenticating encoded
    /// sessions.
    ///
    /// # Errors
    ///
    /// This node does not have the secret yet, and no leader supplies it within `timeout`.
    pub fn session_secret(
        &self,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<[u8; 32], RequestError>> {
        Box::pin(async move {
            // A node that is shutting down still authenticates, so that it can report a step error.
            let inner = self.shell.slot.get();
            match inner.and_then(|it| it.reply_cache.session_secret()) {
                Some(secret) => Ok(secret),
                None => {
                    let attempt = self.outcomes().begin(RequestClass::Write, timeout);
                    let result = Box::pin(self.request_secret(timeout)).await;
                    match &result {
                        Ok(_) => attempt.skip(),
                        Err(error) => attempt.fail(error),
                    }
                    result
                }
            }
        })
    }

    async fn request_secret(&self, timeout: Duration) -> Result<SessionSecret, RequestError> {
        let inner = self.inner()?;
        // The key only marks the request as safe to retry.
        let key = RequestKey::new(Some(inner.keys.generate(false)));
        let attempt = |inner, route, left| send(inner, route, SessionOperation::Secret, left, None);
        let deadline = Instant::now() + timeout;
        let reply = self.route_to_leader(deadline, NoLeaderPolicy::Wait, &key, attempt);
        let SessionReply::Secret(Some(secret)) = reply.await? else {
            let message = "the leader cannot store the session secret; check its disk space";
            return Err(RequestError::Failed(message.to_owned()));
        };
        if inner.reply_cache.session_secret().is_none() {
            inner.reply_cache.import_session_secret(secret);
        }
        Ok(secret)
    }
}

impl Inner {
    /// On the leader, returns the secret after committing one if necessary.
    pub(in crate::service) async fn create_secret(
        &self,
        timeout: Duration,
    ) -> Result<Option<SessionSecret>, LeaderError> {
        if let Some(secret) = self.reply_cache.session_secret() {
            return Ok(Some(secret));
        }
        self.check_writable().await?;
        let mut secret = SessionSecret::default();
        getrandom::fill(&mut secret)
            .map_err(|error| RequestError::Failed(format!("no random numbers: {error}")))?;
        let secret = self.secret_of_peers().await.unwrap_or(secret);
        self.reply_cache.propose_session_secret(secret);
        self.commit_settings(timeout).await?;
        Ok(self.reply_cache.session_secret())
    }

    /// This node lacks an existing secret if it applied its entry before it was upgraded. A new
    /// secret would invalidate every session.
    async fn secret_of_peers(&self) -> Option<SessionSecret> {
        let members = self
            .cluster
            .known_members()
            .into_iter()
            .map(|it| it.raft_id);
        let peers = members.filter(|id| *id != self.cluster.membership.raft_id());
        let timeout = self.cluster.options.election_timeout();
        let ask = |id| send_to_peer(self, id, SessionOperation::KnownSecret, timeout, None);
        join_all(peers.map(ask))
            .await
            .into_iter()
            .find_map(|reply| match reply {
                Some(SessionReply::Secret(secret)) => secret,
                _ => None,
            })
    }
}
