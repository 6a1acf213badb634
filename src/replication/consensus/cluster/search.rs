//! Finds candidate peers through the `--join` addresses and service discovery.

use std::sync::Arc;
use std::time::{Duration, Instant};

use wallaby_runtime::auth::Credentials;
use wallaby_runtime::config::DatabaseConfig;
use wallaby_runtime::config::bootstrap::{Discovery, DiscoveryResult};

/// The settings for finding and joining a cluster.
pub struct ClusterSearch {
    /// How long the node searches before it fails.
    pub timeout: Duration,
    /// When the search began.
    pub started: Instant,
    /// The Raft addresses from `--join`.
    pub join: Vec<String>,
    /// The source of further addresses, if configured.
    discovery: Option<Arc<dyn Discovery>>,
    /// The number of nodes that bootstrap a cluster together, or 0 if not set.
    pub bootstrap_expect: u64,
    /// Whether this node may take part in starting a cluster.
    pub may_bootstrap: bool,
    /// Whether the node waits without a time limit for a cluster, or for `wallaby init`.
    pub awaits_init: bool,
    /// The maximum number of join attempts, which are `interval` apart.
    pub(crate) attempts: u32,
    pub(crate) interval: Duration,
    /// The credentials to join with, for peers that have authentication enabled.
    pub caller: Option<Credentials>,
    /// Whether a new cluster would start with a restored database.
    pub awaits_restore: bool,
    pub(crate) election_timeout: Duration,
}

impl ClusterSearch {
    /// Takes the settings from the node options.
    pub fn of(options: &DatabaseConfig) -> Self {
        let awaits_init = options.awaits_init;
        let may_bootstrap = !awaits_init && (!options.cluster_exists || options.awaits_restore);
        let (timeout, attempts) = if awaits_init {
            (Duration::MAX, u32::MAX)
        } else {
            (options.bootstrap_timeout, options.join_attempts)
        };
        Self {
            may_bootstrap,
            awaits_init,
            timeout,
            started: Instant::now(),
            join: options.join.clone(),
            discovery: options.discovery.clone(),
            bootstrap_expect: if may_bootstrap {
                options.bootstrap_expect
            } else {
                0
            },
            attempts,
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
    pub fn is_alone(&self, raft_addr: &str) -> bool {
        let others = self.join.iter().any(|addr| addr != raft_addr);
        self.bootstrap_expect <= 1 && !others && self.discovery.is_none() && !self.awaits_init
    }

    /// Why service discovery has found no nodes, if it gives a reason.
    pub(crate) fn discovery_failure(&self) -> Option<String> {
        self.discovery.as_ref()?.failure()
    }

    /// Runs one discovery lookup, and adds the `--join` addresses to any nodes found.
    pub(crate) async fn look(&self, may_bootstrap: bool) -> DiscoveryResult {
        match &self.discovery {
            None => DiscoveryResult::Nodes(self.join.clone()),
            Some(discovery) => match discovery
                .discover(may_bootstrap && self.may_bootstrap)
                .await
            {
                DiscoveryResult::Nodes(found) => {
                    DiscoveryResult::Nodes([self.join.as_slice(), found.as_slice()].concat())
                }
                other => other,
            },
        }
    }
}
