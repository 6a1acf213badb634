//! Finds candidate peers through the `-join` addresses and service discovery.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::api::auth::Credentials;
use crate::api::config::DatabaseConfig;
use crate::api::{Discovery, DiscoveryResult};

/// The settings for finding and joining a cluster.
pub(crate) struct ClusterSearch {
    /// How long the node searches before it fails.
    pub(crate) timeout: Duration,
    pub(crate) started: Instant,
    /// The Raft addresses from `-join`.
    pub(crate) join: Vec<String>,
    /// The source of further addresses, if configured.
    discovery: Option<Arc<dyn Discovery>>,
    /// The number of nodes that bootstrap a cluster together, or 0 if not set.
    pub(crate) bootstrap_expect: u64,
    /// The maximum number of join attempts, which are `interval` apart.
    pub(crate) attempts: u32,
    pub(crate) interval: Duration,
    /// The credentials to join with, for peers that have authentication enabled.
    pub(crate) caller: Option<Credentials>,
    /// Whether a new cluster would start with a restored database.
    pub(crate) awaits_restore: bool,
    pub(crate) election_timeout: Duration,
}

impl ClusterSearch {
    /// Takes the settings from the node options.
    pub(crate) fn of(options: &DatabaseConfig) -> Self {
        Self {
            timeout: options.bootstrap_timeout,
            started: Instant::now(),
            join: options.join.clone(),
            discovery: options.discovery.clone(),
            bootstrap_expect: options.bootstrap_expect,
            attempts: options.join_attempts,
            interval: options.join_interval,
            caller: options.join_as.clone(),
            awaits_restore: options.awaits_restore,
            election_timeout: options.election_timeout(),
        }
    }

    /// Returns whether neither join addresses nor service discovery are configured.
    pub(crate) fn is_unconfigured(&self) -> bool {
        self.join.is_empty() && self.discovery.is_none()
    }

    /// Returns whether the node at `raft_addr` bootstraps a cluster without waiting for peers.
    pub(crate) fn is_alone(&self, raft_addr: &str) -> bool {
        let others = self.join.iter().any(|addr| addr != raft_addr);
        self.bootstrap_expect <= 1 && !others && self.discovery.is_none()
    }

    /// Why service discovery has found no nodes, if it gives a reason.
    pub(crate) fn discovery_failure(&self) -> Option<String> {
        self.discovery.as_ref()?.failure()
    }

    /// Runs one discovery lookup, and adds the `-join` addresses to any nodes found.
    pub(crate) async fn look(&self, may_bootstrap: bool) -> DiscoveryResult {
        match &self.discovery {
            None => DiscoveryResult::Nodes(self.join.clone()),
            Some(discovery) => match discovery.discover(may_bootstrap).await {
                DiscoveryResult::Nodes(found) => {
                    DiscoveryResult::Nodes([self.join.as_slice(), found.as_slice()].concat())
                }
                other => other,
            },
        }
    }
}
