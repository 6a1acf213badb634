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

use wallaby_consensus::Consensus;
use wallaby_raft_log::log::Log;
use wallaby_runtime::config::DatabaseConfig;
use wallaby_runtime::environment::Environment;
use wallaby_runtime::memory::pool::Share;
use wallaby_runtime::requests::changes::FeedPosition;
use wallaby_runtime::requests::consumers::Consumers;
use wallaby_store::apply::applied_state::AppliedStateTracker;
use wallaby_store::apply::hash_chain::HashChain;
use wallaby_store::disk::space::DiskSpace;
use wallaby_store::open::Store;
use wallaby_store::settings::SettingsStore;
use wallaby_store::writer_thread::watches::Watches;
use wallaby_wal::Position;

/// Serves this replica's log to the consumers of its changes.
pub(crate) struct Changes {
    consensus: Arc<Consensus>,
    options: Arc<DatabaseConfig>,
    log: Log,
    applied_state: Arc<AppliedStateTracker>,
    watches: Watches,
    disk_space: Arc<DiskSpace>,
    settings: Arc<SettingsStore>,
    hash_chain: Arc<HashChain>,
    pub(crate) consumers: Consumers,
    /// The log entries of the database, while it captures changes.
    retained: Share,
}

impl Changes {
    pub(crate) fn new(env: &Environment, store: &Store, consensus: &Arc<Consensus>) -> Arc<Self> {
        Arc::new(Self {
            consumers: Consumers::new(Arc::clone(&env.budgets.reading_feeds)),
            retained: env.budgets.retained_entries.share(),
            consensus: Arc::clone(consensus),
            options: Arc::clone(&env.options),
            log: store.log.clone(),
            applied_state: Arc::clone(&store.applied_state),
            watches: store.watches.clone(),
            disk_space: Arc::clone(&store.disk_space),
            settings: Arc::clone(&store.settings),
            hash_chain: Arc::clone(&store.hash_chain),
        })
    }

    /// The position after a commit that this node has applied recently.
    pub(crate) fn feed_position_after(&self, commit: Option<Position>) -> FeedPosition {
        let Some(commit) = commit else {
            return FeedPosition::after_index(0);
        };
        match (
            self.consensus.cluster_id(),
            self.hash_chain.hash_after(commit),
        ) {
            (Some(cluster), Some(hash)) => FeedPosition::at(cluster, commit.index, hash),
            _ => FeedPosition::after_index(commit.index),
        }
    }
}
