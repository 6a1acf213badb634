//! Closing a node, by a deadline that all steps share.
//!
//! What waits for somebody else, be it a quorum or a successor, has a share of what is left, mostly
//! half of it. So there always is some time for the last steps, which close the files, and without
//! a quorum the node closes as well. What is undecided then stays undecided: whoever waits for it
//! is told that nobody knows.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;
use tokio::time::{sleep, timeout, timeout_at};

use super::running::{Inner, Node};
use crate::api::blocking::blocking;
use crate::store::owner::Job;
use transport::BoxFuture;

impl Node {
    /// Stops: hands over nothing that was acknowledged to anybody, checkpoints, and closes all
    /// files. Waits for other nodes for some seconds at most.
    pub fn close(&self) -> BoxFuture<'_, ()> {
        self.close_by(Instant::now() + CLOSE_TIME)
    }

    /// The same with another limit. Only what the disk has to do may take longer.
    pub fn close_by(&self, deadline: Instant) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let shell = Arc::clone(&self.shell);
            if shell.options.leaves && self.inner().is_ok() {
                match timeout_at(share(deadline, 3).into(), self.leave()).await {
                    Ok(Ok(())) => tracing::info!("this node has left its cluster"),
                    Ok(Err(error)) => {
                        tracing::warn!(%error, "this node stays a member of its cluster");
                    }
                    Err(_) => tracing::warn!(
                        "this node may still be a member of its cluster, which did not answer"
                    ),
                }
            }
            if let Some(inner) = shell.inner.get() {
                inner.close(deadline).await;
            }
            shell.endpoint.close().await;
            let runtime = shell.runtime.lock().take();
            if let Some(runtime) = runtime {
                // Tasks that still run hold the socket; whoever opens the node again needs its
                // port. They end at their next await; only work on files can take longer.
                let left = deadline.saturating_duration_since(Instant::now());
                blocking(move || runtime.shutdown_timeout(left)).await;
            }
        })
    }
}

impl Inner {
    async fn close(self: &Arc<Self>, deadline: Instant) {
        self.cluster.is_closing.store(true, Ordering::Release);
        // The group in flight is finished if the quorum answers in time; else it stays undecided.
        let answered_by = share(deadline, 2);
        while self.cluster.flights.is_in_the_air() && Instant::now() < answered_by {
            sleep(LOOK_INTERVAL).await;
        }
        if self.cluster.options.hands_over {
            // Without an answer the others elect somebody by themselves.
            let handed_over = self.cluster.hand_over_at_the_end();
            let _ = timeout_at(answered_by.into(), handed_over).await;
        }
        if let Err(error) = self.cluster.raft.shutdown().await {
            tracing::warn!(%error, "Raft did not stop in order");
        }
        drop(self.cluster.flights.discard_any(WHY));
        // What is being applied is finished, before the database is closed under it.
        let _ = timeout_at(
            share(deadline, 2).into(),
            self.cluster.frontier.wait_final(),
        )
        .await;
        let (done, mut closed) = oneshot::channel();
        self.owner.submit(Job::Close { done });
        // An owner that is gone already has nothing to close. One that was busy may put another
        // group into the air, which nobody would ever decide.
        while timeout(LOOK_INTERVAL, &mut closed).await.is_err() {
            drop(self.cluster.flights.discard_any(WHY));
        }
        let (owner, log) = (Arc::clone(&self.owner), self.cluster.log.clone());
        let readers = Arc::clone(&self.cluster.watches.readers);
        blocking(move || {
            owner.join();
            if let Some(readers) = readers.get() {
                readers.close();
            }
            log.close();
        })
        .await;
        self.writes.close();
    }
}

/// Until when a step may wait for somebody else: so many quarters of what is left.
fn share(deadline: Instant, quarters: u32) -> Instant {
    let now = Instant::now();
    now + deadline.saturating_duration_since(now) * quarters / 4
}

/// A quorum that is there answers in milliseconds, and a successor takes over in a round of votes.
const CLOSE_TIME: Duration = Duration::from_secs(5);
const LOOK_INTERVAL: Duration = Duration::from_millis(5);
const WHY: &str = "this node is shutting down";
