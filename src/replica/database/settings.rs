//! The requests that any node sends to the leader to change the replicated settings.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::node::Node;
use crate::api::auth::Credentials;
use crate::api::checks::{Check, Problem};
use crate::api::outcomes::RequestClass;
use crate::api::{LeaderError, RequestError};
use crate::parts::reads::ReadIndexKey;
use crate::parts::settings_leader::WRITE_TIMEOUT;
use crate::peers::forward::{
    ForwardedRequest, Operation, OperationResult, ReadPurpose, SettingsReply, SettingsRequest,
};
use crate::replica::Replica;
use transport::BoxFuture;

impl Node {
    /// Enables or disables change data capture for the cluster.
    ///
    /// # Errors
    ///
    /// See [`RequestError`]; `InvalidInput` if a member needs capture for its webhook.
    pub fn set_capture(
        &self,
        is_enabled: bool,
        timeout: Duration,
        caller: Option<Credentials>,
    ) -> BoxFuture<'_, Result<(), RequestError>> {
        Box::pin(async move {
            let deadline = Instant::now() + timeout;
            let work = Operation::Settings(SettingsRequest::Capture(is_enabled));
            self.run_on_leader(work, timeout, caller).await?;
            // The caller expects this node's status to show the change.
            let key = ReadIndexKey {
                purpose: ReadPurpose::Readiness,
                caller: None,
            };
            self.catch_up_with_leader(&key, timeout, deadline).await
        })
    }

    /// On the leader, replicates that the webhook's receiver has all changes up to `index`. After a
    /// failure, the next leader merely delivers some changes again.
    pub fn acknowledge_changes(&self, index: u64) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Ok(replica) = self.replica() {
                replica.settings_leader.acknowledge(index).await;
            }
        })
    }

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
            let replica = self.host.slot.get();
            if let Some(secret) = replica.and_then(|it| it.settings.get().session_secret) {
                return Ok(secret.0);
            }
            let attempt = self.outcomes().begin(RequestClass::Write, timeout);
            let work = Operation::Settings(SettingsRequest::CreateSecret);
            let result = match Box::pin(self.run_on_leader(work, timeout, None)).await {
                Ok(OperationResult::Settings(SettingsReply {
                    session_secret: Some(secret),
                    ..
                })) => Ok(secret),
                Ok(other) => Err(other.unexpected()),
                Err(error) => Err(error),
            };
            match &result {
                Ok(_) => attempt.skip(),
                Err(error) => attempt.fail(error),
            }
            result
        })
    }
}

/// Asks the leader to apply this node's flags whenever the settings or the leader change, so that
/// they take effect on a cluster without writes. Maintains the flags' health checks.
pub(super) async fn follow_flags(replica: Arc<Replica>) {
    let (options, reported) = (&replica.cluster.options, &replica.cluster.health.reported);
    if !options.foreign_keys && !options.changes.has_webhook {
        return;
    }
    let (mut settings, mut leader) = (
        replica.settings.watch(),
        replica.cluster.leader_view.subscribe(),
    );
    loop {
        // An empty commit would make the archive treat an unused cluster as a conflicting timeline.
        // With an archive, the first write or the first consumer enables capture instead.
        let started = match options.is_archived {
            true => Ok(()),
            false => request_webhook_start(&replica).await,
        };
        let restored = match replica.settings_leader.awaits_foreign_keys() {
            true => ask_leader(&replica, SettingsRequest::RestoreForeignKeys).await,
            false => Ok(()),
        };
        let not_captured = match &started {
            Err(LeaderError::Rejected(error @ RequestError::NotCommitted(_))) => {
                let cause = format!("Changes are not captured despite -cdc-config: {error}.");
                Some(Problem::critical(cause, "Check the leader's disk space."))
            }
            _ => None,
        };
        reported.set(Check::ChangeCapture, not_captured);
        let not_enforced = replica.settings.contradicts_flag().then(|| {
            Problem::warning(
                "Foreign keys are not enforced despite -fk: a client ran PRAGMA foreign_keys=OFF.",
                "Send PRAGMA foreign_keys=ON to /db/execute, or restart all voters with -fk. Then \
                 run PRAGMA foreign_key_check.",
            )
        });
        reported.set(Check::ForeignKeys, not_enforced);
        // `replica` owns both senders, so neither wait can fail.
        tokio::select! {
            _ = settings.changed() => {}
            _ = leader.changed() => {}
            () = tokio::time::sleep(RETRY_DELAY), if started.is_err() || restored.is_err() => {}
        }
    }
}

/// On any node, asks the leader to enable capture for `-cdc-config` if that is due.
pub(super) async fn request_webhook_start(replica: &Arc<Replica>) -> Result<(), LeaderError> {
    if !replica.settings_leader.awaits_webhook() {
        return Ok(());
    }
    replica.restore.check_restored()?;
    ask_leader(replica, SettingsRequest::StartWebhook).await
}

async fn ask_leader(replica: &Arc<Replica>, request: SettingsRequest) -> Result<(), LeaderError> {
    let route = replica.router.route().ok_or(LeaderError::NotLeader)?;
    let forwarded = ForwardedRequest::new(Operation::Settings(request), WRITE_TIMEOUT, None);
    replica.dispatch(route, forwarded).await.map(drop)
}

const RETRY_DELAY: Duration = Duration::from_millis(500);
