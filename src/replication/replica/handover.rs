//! What the features finish before this replica transfers its leadership.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::mount_registry::MountRegistry;
use wallaby_consensus::leadership::transfer::TransferHooks;
use wallaby_runtime::status::ArchiveStatus;
use wallaby_store::transaction::lost;
use wallaby_store::transaction::registry::Transactions;
use wallaby_transport::BoxFuture;

/// Tells consensus about the archive, transactions and mounts, which it does not know.
pub(crate) struct Handover {
    transactions: Arc<Transactions>,
    mounts: Arc<MountRegistry>,
    archive: Option<Arc<Mutex<ArchiveStatus>>>,
}

impl Handover {
    pub(crate) fn new(
        transactions: &Arc<Transactions>,
        mounts: &Arc<MountRegistry>,
        archive: Option<Arc<Mutex<ArchiveStatus>>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            transactions: Arc::clone(transactions),
            mounts: Arc::clone(mounts),
            archive,
        })
    }
}

impl TransferHooks for Handover {
    /// An archive that fails is not waited for.
    fn needs_log_up_to(&self, index: u64) -> bool {
        self.archive.as_ref().is_some_and(|archive| {
            let status = archive.lock();
            status.index < index && status.failure.is_none()
        })
    }

    /// Gives the transaction that holds the write lock a share of the remaining time to finish, and
    /// then rolls it back. The pause costs other writers nothing, since they wait for it anyway.
    fn release_write_lock(&self, deadline: Instant, may_abort: bool) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let share = deadline.saturating_duration_since(Instant::now()) / 2;
            let until = Instant::now() + share.min(self.transactions.limits.idle_timeout);
            self.mounts.recall_lock(until).await;
            if !may_abort && self.mounts.lock_holder().is_some() {
                return false;
            }
            while let Some(holder) = self.transactions.lock_holder() {
                if Instant::now() >= until {
                    if may_abort {
                        holder.abort(lost("leadership is being transferred"));
                    }
                    return may_abort;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            true
        })
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(2);
