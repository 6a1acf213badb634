//! Node discovery through a leader key in a key-value store.
//!
//! The node that creates the key bootstraps the cluster. The other nodes join the node that the key
//! names.
//!
//! The obligation to bootstrap must survive a crash: if a node creates the key and dies before
//! bootstrapping, it must bootstrap after a restart, because no other node will. However, a former
//! leader that has lost its data and is still named in the key must not bootstrap, because its
//! cluster still exists. To distinguish the two cases, a node writes the marker file `claimed` to
//! its data directory before it creates the key.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::DiscoveryOptions;
use super::error::StoreError;
use wallaby_runtime::config::bootstrap::DiscoveryResult;
use wallaby_runtime::tasks::blocking::blocking;

/// The value of the leader key.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Entry {
    /// The node's name.
    pub(super) id: String,
    /// The URL of the node's HTTP API.
    pub(super) api_addr: String,
    /// The node's Raft address.
    pub(super) addr: String,
}

impl Entry {
    pub(super) fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a struct of strings serializes to JSON")
    }

    pub(super) fn from_json(bytes: &[u8]) -> Result<Self, StoreError> {
        serde_json::from_slice(bytes).map_err(StoreError::InvalidEntry)
    }
}

/// A key-value store that holds the leader key. All operations block.
pub(super) trait Store: std::fmt::Debug + Send + Sync {
    /// The value of `--disco-mode`.
    fn mode(&self) -> &'static str;

    /// Reads the key, if it exists.
    fn get(&self) -> Result<Option<Entry>, StoreError>;

    /// Atomically creates the key unless it exists. Returns whether the key was created.
    fn create(&self, entry: &Entry) -> Result<bool, StoreError>;

    /// Creates or overwrites the key.
    fn set(&self, entry: &Entry) -> Result<(), StoreError>;
}

/// Reads the leader key and registers this node in it.
#[derive(Debug)]
pub struct Registry {
    store: Box<dyn Store>,
    own: Entry,
    claim: PathBuf,
    may_bootstrap: bool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The time of the last successful operation.
    last_contact: Option<Instant>,
    /// The time and message of the current failure, cleared by the next success.
    failure: Option<(Instant, String)>,
    /// The last reason for waiting that was logged.
    logged_wait: Option<WaitReason>,
}

/// The reason a node can neither join nor bootstrap a cluster yet.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum WaitReason {
    KeyNamesThisNode,
    NoLeader,
}

impl Registry {
    pub(super) fn new(store: Box<dyn Store>, options: DiscoveryOptions) -> Self {
        Self {
            store,
            own: Entry {
                id: options.name,
                api_addr: options.http_addr,
                addr: options.raft_addr,
            },
            claim: options.data_dir.join("claimed"),
            may_bootstrap: options.may_bootstrap,
            state: Mutex::default(),
        }
    }

    /// Determines whether to join or bootstrap. After a failure, waits [`RETRY_INTERVAL`] before
    /// contacting the store again.
    pub(super) async fn discover(self: Arc<Self>, may_bootstrap: bool) -> DiscoveryResult {
        let failed = self
            .state
            .lock()
            .failure
            .as_ref()
            .map(|(at, _)| at.elapsed());
        if failed.is_some_and(|since| since < RETRY_INTERVAL) {
            return DiscoveryResult::Unavailable;
        }
        let registry = Arc::clone(&self);
        let may_bootstrap = may_bootstrap && self.may_bootstrap;
        let found = blocking(move || registry.query_store(may_bootstrap)).await;
        self.record_outcome(&found);
        found.unwrap_or(DiscoveryResult::Unavailable)
    }

    fn query_store(&self, may_bootstrap: bool) -> Result<DiscoveryResult, StoreError> {
        match self.store.get()? {
            Some(leader) if leader.id != self.own.id || leader.addr != self.own.addr => {
                if may_bootstrap {
                    self.unclaim()?;
                }
                Ok(DiscoveryResult::Nodes(vec![leader.addr]))
            }
            // This node created the key but stopped before it could bootstrap.
            Some(_) if may_bootstrap && self.claim.exists() => Ok(DiscoveryResult::Bootstrap),
            Some(_) => {
                if may_bootstrap {
                    self.log_wait(WaitReason::KeyNamesThisNode);
                }
                Ok(DiscoveryResult::Nodes(Vec::new()))
            }
            None if may_bootstrap => {
                self.claim()?;
                if self.store.create(&self.own)? {
                    tracing::info!(key = ?self.own, "created the leader key");
                    Ok(DiscoveryResult::Bootstrap)
                } else {
                    // Another node won the race. The next lookup returns its address.
                    Ok(DiscoveryResult::Nodes(Vec::new()))
                }
            }
            None => {
                self.log_wait(WaitReason::NoLeader);
                Ok(DiscoveryResult::Nodes(Vec::new()))
            }
        }
    }

    /// Registers this node as the leader. Blocks.
    pub(super) fn register(&self) -> Result<(), StoreError> {
        let registered = self.store.set(&self.own);
        self.record_outcome(&registered);
        registered
    }

    fn claim(&self) -> Result<(), StoreError> {
        let write = || {
            fs::File::create(&self.claim)?.sync_all()?;
            match self.claim.parent() {
                Some(dir) => fs::File::open(dir)?.sync_all(),
                None => Ok(()),
            }
        };
        write().map_err(|error| self.claim_error(error))
    }

    fn unclaim(&self) -> Result<(), StoreError> {
        match fs::remove_file(&self.claim) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(self.claim_error(error))
            }
            _ => Ok(()),
        }
    }

    fn claim_error(&self, source: std::io::Error) -> StoreError {
        let file = self.claim.clone();
        StoreError::File { file, source }
    }

    /// Records the outcome of an operation. Logs each new failure once, and the recovery from it.
    fn record_outcome<T>(&self, outcome: &Result<T, StoreError>) {
        let mode = self.store.mode();
        let mut state = self.state.lock();
        match outcome {
            Ok(_) => {
                state.last_contact = Some(Instant::now());
                if state.failure.take().is_some() {
                    tracing::info!(mode, "the discovery store is available again");
                }
            }
            Err(error) => {
                let error = error.to_string();
                let previous = state.failure.as_ref().map(|(_, message)| message);
                if previous != Some(&error) {
                    tracing::warn!(mode, error, "discovery store request failed; retrying");
                }
                state.failure = Some((Instant::now(), error));
            }
        }
    }

    /// Logs why this node is waiting, unless the reason is unchanged.
    fn log_wait(&self, reason: WaitReason) {
        let message = match reason {
            WaitReason::KeyNamesThisNode => {
                "the leader key names this node, which has no data; waiting for another node to \
                 register as leader. If no other node has data, delete the key"
            }
            WaitReason::NoLeader => "no leader is registered yet; waiting to join",
        };
        let mut state = self.state.lock();
        if state.logged_wait != Some(reason) {
            tracing::warn!(mode = self.store.mode(), "{message}");
            state.logged_wait = Some(reason);
        }
    }

    pub(super) fn status(&self) -> Value {
        let state = self.state.lock();
        let mut status = json!({
            "mode": self.store.mode(),
            "register_interval": "3s",
            "report_interval": "10s",
        });
        if let Some(at) = state.last_contact {
            status["seconds_since_contact"] = json!(at.elapsed().as_secs());
        }
        if let Some((_, error)) = &state.failure {
            status["last_error"] = json!(error);
        }
        status
    }
}

/// The delay before retrying after a failure.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(3);
