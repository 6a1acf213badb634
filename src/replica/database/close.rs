//! Shuts a node down: its replica, its endpoint and its runtime.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::timeout_at;

use super::node::Node;
use super::slot::SlotState;
use crate::api::blocking::blocking;
use crate::replica::close::share;
use transport::BoxFuture;

impl Node {
    /// Shuts the node down: transfers leadership if configured, checkpoints, and closes all files.
    /// Waits at most a few seconds for other nodes.
    pub fn close(&self) -> BoxFuture<'_, ()> {
        self.close_by(Instant::now() + CLOSE_TIMEOUT)
    }

    /// Like [`Self::close`], with an explicit deadline. Only disk I/O may take longer.
    pub fn close_by(&self, deadline: Instant) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let host = Arc::clone(&self.host);
            if host.options.leaves_on_close && self.replica().is_ok() {
                match timeout_at(share(deadline, 3).into(), self.leave()).await {
                    Ok(Ok(())) => tracing::info!("this node has left its cluster"),
                    Ok(Err(error)) => {
                        tracing::warn!(%error, "failed to leave the cluster; still a member");
                    }
                    Err(_) => tracing::warn!(
                        "timed out leaving the cluster; this node may still be a member"
                    ),
                }
            }
            // A replica that is still opening must not enter its slot afterwards.
            host.tasks.close().await;
            match host.slot.state() {
                SlotState::Open(replica) if replica.cluster.health.failure().is_none() => {
                    replica.close(deadline).await;
                }
                SlotState::Open(replica)
                | SlotState::Failed {
                    closing: Some(replica),
                    ..
                } => replica.abandon().await,
                SlotState::Opening | SlotState::Failed { .. } | SlotState::Closed => {}
            }
            host.slot.set(SlotState::Closed);
            host.endpoint.close().await;
            let runtime = self.runtime.lock().take();
            if let Some((runtime, _disk_watch)) = runtime {
                // Running tasks hold the socket, and reopening the node needs its port. Tasks stop
                // at their next await; only file I/O can take longer.
                let left = deadline.saturating_duration_since(Instant::now());
                blocking(move || runtime.shutdown_timeout(left)).await;
            }
        })
    }
}

/// A reachable quorum replies in milliseconds, and a leadership transfer takes one round of votes.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
