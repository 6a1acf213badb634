//! Has the leader apply this node's flags to the replicated settings.

use std::sync::Arc;
use std::time::Duration;

use crate::forwarding::messages::{ForwardedRequest, Operation, SettingsRequest};
use crate::instance::Replica;
use crate::settings_leader::WRITE_TIMEOUT;
use wallaby_runtime::health::checks::{Check, Problem};
use wallaby_runtime::requests::{LeaderError, RequestError};

/// Asks the leader to apply this node's flags whenever the settings or the leader change, so that
/// they take effect on a cluster without writes. Maintains the flags' health check.
pub(crate) async fn follow_flags(replica: Arc<Replica>) {
    let options = &replica.env.options;
    let reported = &replica.env.health.reported;
    if !options.changes.has_webhook {
        return;
    }
    let mut settings = replica.store.settings.watch();
    let mut leader = replica.group.consensus.watch_leader();
    loop {
        // An empty commit would make the archive treat an unused cluster as a conflicting timeline.
        // With an archive, the first write or the first consumer enables capture instead.
        let started = if options.is_archived {
            Ok(())
        } else {
            request_webhook_start(&replica).await
        };
        let not_captured = match &started {
            Err(LeaderError::Rejected(error @ RequestError::NotCommitted(_))) => {
                let cause = format!("Changes are not captured despite --cdc-config: {error}.");
                Some(Problem::critical(cause, "Check the leader's disk space."))
            }
            _ => None,
        };
        reported.set(Check::ChangeCapture, not_captured);
        // `replica` owns both senders, so neither wait can fail.
        tokio::select! {
            _ = settings.changed() => {}
            _ = leader.changed() => {}
            () = tokio::time::sleep(RETRY_DELAY), if started.is_err() => {}
        }
    }
}

/// On any node, asks the leader to enable capture for `--cdc-config` if that is due.
pub(crate) async fn request_webhook_start(replica: &Arc<Replica>) -> Result<(), LeaderError> {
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
