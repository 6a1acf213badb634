//! Finds candidate peers through the `--join` addresses and service discovery.

use std::sync::Arc;
use std::time::{Duration, Instant};

use wallaby_runtime::auth::Credentials;
use wallaby_runtime::config::DatabaseConfig;
use wallaby_runtime::config::bootstrap::{Discovery, DiscoveryResult, Initializer};
use wallaby_runtime::start::Flags;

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
    /// Whether the flags make the node wait for a cluster, or for `wallaby init`.
    pub awaits_init: bool,
    /// Reads the archives before the node starts a cluster by itself, if it has any.
    pub(crate) initializer: Option<Arc<dyn Initializer>>,
    /// Whether the database has an archive of its own.
    pub(crate) is_archived: bool,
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
        let has_archive = options.is_archived || options.awaits_restore;
        Self {
            awaits_init: options.awaits_init,
            initializer: options.initializer.clone().filter(|_| has_archive),
            is_archived: options.is_archived,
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

    /// Returns whether the node at `raft_addr` would bootstrap a cluster without peers.
    pub fn is_alone(&self, raft_addr: &str) -> bool {
        let others = self.join.iter().any(|addr| addr != raft_addr);
        self.bootstrap_expect <= 1 && !others && self.discovery.is_none()
    }

    /// Whether the flags ask the node at `raft_addr` to start a cluster if it finds none.
    pub fn bootstraps(&self, raft_addr: &str) -> bool {
        let has_peers = self.bootstrap_expect > 0 || self.discovery.is_some();
        !self.awaits_init && (has_peers || self.is_alone(raft_addr))
    }

    /// What the flags ask of the node at `raft_addr` if it has no data.
    pub fn flags(&self, raft_addr: &str) -> Flags {
        if self.awaits_init {
            Flags::AwaitInit
        } else if self.bootstraps(raft_addr) {
            Flags::Found
        } else {
            Flags::Join
        }
    }

    /// Whether `--join`, with this many nodes, is the whole list of a new cluster's members.
    pub fn names_founders(&self, count: usize) -> bool {
        self.discovery.is_none() && count as u64 >= self.bootstrap_expect
    }

    /// Why service discovery has found no nodes, if it gives a reason.
    pub(crate) fn discovery_failure(&self) -> Option<String> {
        self.discovery.as_ref()?.failure()
    }

    /// Runs one discovery lookup, and adds the `--join` addresses to any nodes found.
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
