//! Graceful shutdown of a replica, with one deadline for all steps.
//!
//! A step that waits for other nodes, such as a quorum or the next leader, gets only a share of the
//! remaining time, usually half. That leaves time for closing the files, so the node shuts down
//! even without a quorum. Writes that are still in flight at that point fail with an unknown
//! outcome.
//!
//! A replica that has failed is *abandoned* instead: nothing waits for other nodes, and the files
//! are left as a crash would leave them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;
use tokio::time::{sleep, timeout, timeout_at};

use crate::instance::Replica;
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_store::transaction::lost;
use wallaby_store::writer_thread::Job;

impl Replica {
    pub(crate) async fn close(self: &Arc<Self>, deadline: Instant) {
        self.maintenance.seal_before_close().await;
        self.group.consensus.begin_close();
        // The in-flight commits complete if the quorum replies in time. Otherwise their outcome is
        // unknown.
        let respond_by = share(deadline, 2);
        while self.store.in_flight.is_active() && Instant::now() < respond_by {
            sleep(POLL_INTERVAL).await;
        }
        if self.env.options.transfers_leadership_on_close {
            // If the transfer times out, the other nodes hold an election.
            let transferred = self.group.leadership_transfer.step_down_for_shutdown();
            let _ = timeout_at(respond_by.into(), transferred).await;
        }
        self.stop_raft(SHUTDOWN_REASON).await;
        self.finish_applying(share(deadline, 2)).await;
        self.stop_threads(SHUTDOWN_REASON).await;
    }

    /// Lets the current apply finish, which would fail the replica once the writer has stopped.
    /// Time that the disk takes does not count, because closing must wait for the disk anyway.
    async fn finish_applying(&self, deadline: Instant) {
        // Stopping Raft may have waited for the disk until after the deadline.
        let mut deadline = deadline.max(Instant::now() + APPLY_WAIT_MIN);
        let stopped = || self.store.applied_state.wait_stopped();
        while timeout_at(deadline.into(), stopped()).await.is_err()
            && self.env.health.disk.is_stalled()
        {
            deadline = Instant::now() + APPLY_WAIT_MIN;
        }
    }

    /// Closes a replica that has failed. May be called again if the future was dropped.
    pub(crate) async fn abandon(&self) {
        self.group.consensus.begin_close();
        self.writes.close();
        self.stop_raft(FAILURE_REASON).await;
        self.stop_threads(FAILURE_REASON).await;
    }

    /// Waits until nothing of an abandoned replica uses the files. There is no deadline: a call
    /// that hangs may still take effect, and recovery must not run beside it.
    pub(crate) async fn wait_released(&self) {
        self.store.applied_state.wait_stopped().await;
        let page_check = self.store.repairs.page_check();
        while page_check.is_some_and(|check| check.has_connections()) {
            // A request that was already running may have begun another read transaction.
            self.abort_transactions(FAILURE_REASON);
            sleep(POLL_INTERVAL).await;
        }
    }

    fn abort_transactions(&self, reason: &str) {
        for transaction in self.store.transactions.all() {
            transaction.abort(lost(reason));
        }
    }

    async fn stop_raft(&self, reason: &str) {
        self.abort_transactions(reason);
        if let Err(error) = self.group.consensus.raft().shutdown().await {
            tracing::warn!(%error, "Raft did not shut down cleanly");
        }
        self.store.in_flight.discard_all(reason);
    }

    async fn stop_threads(&self, reason: &str) {
        let (done, mut closed) = oneshot::channel();
        self.store.writer_thread.submit(Job::Close { done });
        // A writer thread that has already exited has nothing to close. A busy one may propose
        // another batch, which would never be decided, so keep discarding proposals.
        while timeout(POLL_INTERVAL, &mut closed).await.is_err() {
            self.store.in_flight.discard_all(reason);
        }
        if let Err(error) = self.maintenance.compact().await {
            tracing::warn!(%error, "the log was not compacted");
        }
        let writer_thread = Arc::clone(&self.store.writer_thread);
        let log = self.store.log.clone();
        blocking(move || {
            writer_thread.join();
            log.close();
        })
        .await;
        // The task that watches the log may end before it sees an error of the closing write.
        let failure = self.store.log.failed().borrow().clone();
        if let Some(error) = failure {
            self.env.health.fail(format!("the log has failed: {error}"));
        }
        self.writes.close();
        self.env.tasks.close().await;
    }
}

/// The deadline for a step that waits for other nodes: `quarters` / 4 of the remaining time.
pub(crate) fn share(deadline: Instant, quarters: u32) -> Instant {
    let now = Instant::now();
    now + deadline.saturating_duration_since(now) * quarters / 4
}

const POLL_INTERVAL: Duration = Duration::from_millis(5);
const APPLY_WAIT_MIN: Duration = Duration::from_secs(1);
const FAILURE_REASON: &str = "the database has failed on this node";
const SHUTDOWN_REASON: &str = "this node is shutting down";
