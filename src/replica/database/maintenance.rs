//! Checkpoints and log purging on an operator's request. Both also run automatically, and affect
//! only this node's files.

use super::node::Node;
use crate::api::CheckpointResult;
use crate::parts::maintenance::MaintenanceError;

impl Node {
    /// Checkpoints all applied entries into the database file, then purges the log except for
    /// `trailing` entries. Returns `false` if there was nothing to do.
    ///
    /// # Errors
    ///
    /// See [`MaintenanceError`].
    pub async fn snapshot(&self, trailing: u64) -> Result<bool, MaintenanceError> {
        let replica = self.replica()?;
        let checkpointed = replica.maintenance.checkpoint().await?;
        let recorded = replica.cluster.watches.recorded.borrow().clone();
        let recorded = recorded.map_or(0, |recorded| recorded.applied.index);
        let has_purged = replica
            .maintenance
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
        self.replica()?.maintenance.checkpoint().await
    }
}
