//! Checkpoints and log purging on an operator's request. Both also run automatically, and affect
//! only this node's files.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use tokio::sync::oneshot;

use super::node::{Inner, Node};
use super::purge::purge_limit;
use crate::api::{CheckpointResult, RequestError};
use crate::store::writer_thread::{CheckpointError, Job};

/// Why a manual checkpoint or log purge failed.
#[derive(Debug, thiserror::Error)]
pub enum MaintenanceError {
    /// The node is not serving.
    #[error(transparent)]
    Unavailable(#[from] RequestError),
    /// Readers block the checkpoint. The text names those that are known.
    #[error("{0}; end the reader or wait for it, and retry")]
    Blocked(String),
    /// The checkpoint failed.
    #[error(transparent)]
    Checkpoint(CheckpointError),
    /// The writer thread stopped before it completed the checkpoint.
    #[error("this node is shutting down")]
    ShuttingDown,
    /// Raft stopped with a fatal error.
    #[error("Raft has stopped: {0}")]
    RaftFailed(String),
    /// Raft stopped while the operation was waiting for it.
    #[error("Raft has stopped")]
    RaftStopped,
    /// The named step did not complete in time.
    #[error("timed out after {TIMEOUT:?} waiting for {0}")]
    TimedOut(&'static str),
}

impl Node {
    /// Checkpoints all applied entries into the database file, then purges the log except for
    /// `trailing` entries. Returns `false` if there was nothing to do.
    ///
    /// # Errors
    ///
    /// See [`MaintenanceError`].
    pub async fn snapshot(&self, trailing: u64) -> Result<bool, MaintenanceError> {
        let inner = self.inner()?;
        let checkpointed = inner.checkpoint().await?;
        let recorded = inner.cluster.watches.recorded.borrow().clone();
        let recorded = recorded.map_or(0, |recorded| recorded.applied.index);
        let has_purged = inner
            .purge_to(recorded, recorded.saturating_sub(trailing))
            .await?;
        Ok(checkpointed.has_recorded || has_purged)
    }

    /// Checkpoints all applied entries into the database file.
    ///
    /// # Errors
    ///
    /// See [`MaintenanceError`].
    pub async fn checkpoint(&self) -> Result<CheckpointResult, MaintenanceError> {
        self.inner()?.checkpoint().await
    }
}

impl Inner {
    /// Runs a checkpoint. A client that disappears after BEGIN leaves a reader that blocks it until
    /// the transaction's age limit, so abandoned readers are rolled back if they are in the way.
    async fn checkpoint(self: &Arc<Self>) -> Result<CheckpointResult, MaintenanceError> {
        loop {
            let reason = match self.request_checkpoint().await {
                Err(MaintenanceError::Checkpoint(error @ CheckpointError::Blocked { .. })) => {
                    error.to_string()
                }
                result => return result,
            };
            if !self.cluster.transactions.abort_abandoned_readers() {
                self.sample_disk().await;
                return Err(MaintenanceError::Blocked(self.with_readers(reason)));
            }
        }
    }

    async fn request_checkpoint(&self) -> Result<CheckpointResult, MaintenanceError> {
        let (done, checkpointed) = oneshot::channel();
        self.writer_thread.submit(Job::Checkpoint { done });
        match tokio::time::timeout(TIMEOUT, checkpointed).await {
            Ok(Ok(result)) => result.map_err(MaintenanceError::Checkpoint),
            Ok(Err(_)) => Err(MaintenanceError::ShuttingDown),
            Err(_) => Err(MaintenanceError::TimedOut(
                "a write or transaction to finish",
            )),
        }
    }

    /// Purges the log up to `upto`, which the checkpoint record at index `recorded` must cover.
    /// Keeps entries that lagging nodes or the archive need. Returns whether anything was purged.
    pub(super) async fn purge_to(
        &self,
        recorded: u64,
        upto: u64,
    ) -> Result<bool, MaintenanceError> {
        let upto = upto.min(purge_limit(self));
        let purged = self.cluster.log.purged().map_or(0, |purged| purged.index);
        if upto <= purged {
            return Ok(false);
        }
        let stopped =
            |error: &dyn std::fmt::Display| MaintenanceError::RaftFailed(error.to_string());
        let trigger = self.cluster.raft.trigger();
        trigger.snapshot().await.map_err(|error| stopped(&error))?;
        // Raft purges only entries that it knows to be covered by a snapshot.
        self.wait_metrics("the snapshot", |metrics| {
            metrics
                .snapshot
                .is_some_and(|snapshot| snapshot.index >= recorded)
        })
        .await?;
        trigger
            .purge_log(upto)
            .await
            .map_err(|error| stopped(&error))?;
        self.wait_metrics("the log purge", |metrics| {
            metrics.purged.is_some_and(|purged| purged.index >= upto)
        })
        .await?;
        Ok(true)
    }

    async fn wait_metrics(
        &self,
        what: &'static str,
        is_there: impl Fn(&openraft::RaftMetrics<raft::TypeConfig>) -> bool,
    ) -> Result<(), MaintenanceError> {
        let mut metrics = self.cluster.raft.metrics();
        let waiting = async {
            while !is_there(&metrics.borrow_and_update()) {
                if metrics.changed().await.is_err() {
                    return Err(MaintenanceError::RaftStopped);
                }
            }
            Ok(())
        };
        let waited = tokio::time::timeout(TIMEOUT, waiting).await;
        waited.unwrap_or(Err(MaintenanceError::TimedOut(what)))
    }
}

const TIMEOUT: Duration = Duration::from_secs(10);
