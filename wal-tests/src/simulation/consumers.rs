//! Checks the change feed and the archive of a simulated cluster.

use std::sync::Arc;
use std::time::Duration;

use wallaby_runtime::requests::changes::{FeedError, Gone};

use super::cluster::Cluster;
use super::threads;
use crate::consumers::{Checked, Restores, Subscriber};
use crate::in_process::DatabaseSnapshot;
use crate::seed::Random;

/// A consumer of the feed and of the archive, if the run has them.
pub struct Consumers {
    cluster: Arc<Cluster>,
    subscriber: Option<Subscriber>,
    restores: Option<Restores>,
    random: Random,
}

impl Consumers {
    /// Enables capture if the seed is odd and no node will be wiped. The cluster must be healthy.
    ///
    /// # Panics
    ///
    /// If capture cannot be enabled.
    pub async fn start(cluster: Arc<Cluster>, seed: u64) -> Self {
        let mut subscriber = None;
        let begin = threads::elapsed();
        while seed % 2 == 1 && !cluster.has_databases && subscriber.is_none() {
            // A node that is still joining prevents this.
            let enabled = cluster.enable_capture(0).await;
            if let Some(Ok(())) = enabled
                && let Some(Ok(first)) = cluster.snapshot(0).await
            {
                subscriber = Some(Subscriber::new(first.data_index, &first.bytes));
            }
            assert!(threads::elapsed() < begin + TIMEOUT, "{enabled:?}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Self {
            restores: cluster.archive(),
            cluster,
            subscriber,
            random: Random::new(!seed),
        }
    }

    /// Reads from random nodes until the simulated time reaches `until`.
    pub async fn work(mut self, until: Duration) -> Self {
        while threads::elapsed() < until && (self.subscriber.is_some() || self.restores.is_some()) {
            tokio::time::sleep(POLL_INTERVAL).await;
            let node = self.random.below(self.cluster.size());
            let needs_snapshot = self
                .subscriber
                .as_ref()
                .is_some_and(|it| it.position().is_none());
            if (needs_snapshot || self.random.chance(10))
                && let Ok(Some(Ok(snapshot))) =
                    tokio::time::timeout(READ_TIMEOUT, self.cluster.snapshot(node)).await
            {
                if let Some(subscriber) = &mut self.subscriber {
                    subscriber.offer(snapshot.data_index, &snapshot.bytes);
                }
                if let Some(restores) = &mut self.restores {
                    restores.remember(snapshot.data_index, &snapshot.hash);
                }
            }
            self.read_feed(node).await;
        }
        self
    }

    /// Checks that the feed and the archive reproduce the final database.
    ///
    /// # Panics
    ///
    /// If either differs from it.
    pub async fn check(mut self) -> Checked {
        let deadline = threads::elapsed() + TIMEOUT;
        while self.subscriber.is_some() {
            let last = self.latest().await;
            let offer = |it: &mut Subscriber| it.offer(last.data_index, &last.bytes);
            let is_current = self.subscriber.as_mut().is_some_and(offer);
            let node = self.random.below(self.cluster.size());
            self.read_feed(node).await;
            if is_current && self.subscriber.as_ref().is_some_and(Subscriber::is_settled) {
                break;
            }
            let index = last.data_index;
            assert!(
                threads::elapsed() < deadline,
                "the feed does not end at index {index}"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let mut checked = self
            .subscriber
            .as_ref()
            .map(Subscriber::checked)
            .unwrap_or_default();
        while let Some(mut restores) = self.restores.take() {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let last = self.latest().await;
            let check =
                tokio::task::spawn_blocking(move || (restores.check(&last.bytes), restores));
            match check.await.expect("the check of the archive panicked") {
                (Ok(count), _) => checked.restores = count,
                (Err(error), restores) => {
                    assert!(threads::elapsed() < deadline, "the archive: {error}");
                    self.restores = Some(restores);
                }
            }
        }
        checked
    }

    /// Each attempt of a check takes a new snapshot, because an abandoned request may still commit.
    async fn latest(&self) -> DatabaseSnapshot {
        let snapshot = self.cluster.snapshot(0).await.expect("node 1 has stopped");
        snapshot.expect("node 1 rejected a snapshot")
    }

    async fn read_feed(&mut self, node: usize) {
        let Some(from) = self.subscriber.as_ref().and_then(Subscriber::position) else {
            return;
        };
        let read = tokio::time::timeout(READ_TIMEOUT, self.cluster.changes(node, from)).await;
        let (Ok(Some((events, end))), Some(subscriber)) = (read, &mut self.subscriber) else {
            return;
        };
        for event in events {
            subscriber.apply(event.index, &event.change, event.position);
        }
        match end {
            Ok(position) => subscriber.advance(position),
            Err(FeedError::Gone(Gone::Purged { unreachable, .. })) if unreachable.is_none() => {
                subscriber.lose_position();
            }
            Err(FeedError::Request(_) | FeedError::Gone(Gone::Purged { .. })) => {}
            Err(error) => panic!("the feed of node {} after {from}: {error}", node + 1),
        }
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const READ_TIMEOUT: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(60);
