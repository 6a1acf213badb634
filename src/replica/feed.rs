//! Change data capture: serves the captured changes from the Raft log, on any node.
//!
//! | Module | Purpose |
//! |---|---|
//! | `log_page` | reads a range of the log, from a peer if this node has purged it |
//! | `commits` | finds the deltas that took effect |
//! | `events` | turns the rows of one commit into events |
//! | `retention` | how much of the log is kept, and how far the consumers are behind |
//!
//! Invariant: each commit names the commit before it, and a feed checks that link. A consumer
//! therefore receives every change after its position, or an error.

pub(crate) mod commits;
pub(crate) mod events;
pub(crate) mod log_page;
pub(crate) mod retention;

use std::sync::Arc;

use tokio::sync::Semaphore;

use consensus::Cluster;
use runtime::budgets::Share;
use runtime::changes::FeedPosition;
use runtime::consumers::Consumers;
use store::hash_chain::HashChain;
use store::settings::SettingsStore;
use wal::Position;

/// Serves this replica's log to the consumers of its changes.
pub(crate) struct Changes {
    cluster: Arc<Cluster>,
    settings: Arc<SettingsStore>,
    hash_chain: Arc<HashChain>,
    pub(crate) consumers: Consumers,
    /// The log entries of a named database, while it captures changes.
    retained: Option<Share>,
}

impl Changes {
    pub(crate) fn new(
        cluster: &Arc<Cluster>,
        settings: &Arc<SettingsStore>,
        hash_chain: &Arc<HashChain>,
    ) -> Arc<Self> {
        Arc::new(Self {
            consumers: Consumers::new(match &cluster.budgets {
                Some(shared) => Arc::clone(&shared.reading_feeds),
                None => Arc::new(Semaphore::new(cluster.options.memory.reading_feeds())),
            }),
            retained: cluster
                .budgets
                .as_ref()
                .map(|budgets| budgets.retained_entries.share()),
            cluster: Arc::clone(cluster),
            settings: Arc::clone(settings),
            hash_chain: Arc::clone(hash_chain),
        })
    }

    /// The position after a commit that this node has applied recently.
    pub(crate) fn feed_position_after(&self, commit: Option<Position>) -> FeedPosition {
        let Some(commit) = commit else {
            return FeedPosition::after_index(0);
        };
        match (
            self.cluster.membership.cluster(),
            self.hash_chain.hash_after(commit),
        ) {
            (Some(cluster), Some(hash)) => FeedPosition::at(cluster, commit.index, hash),
            _ => FeedPosition::after_index(commit.index),
        }
    }
}
