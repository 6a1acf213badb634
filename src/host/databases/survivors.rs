//! Finds the best remaining replica of a group that has lost its quorum.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;

use super::inventory::Inventory;
use super::messages::{Inspect, Purpose, Survivor};
use super::nodes::Nodes;
use super::opener::{IfBroken, Opener};
use super::reporter::Reporter;
use crate::error::{DatabaseError, Result};
use crate::record::GroupKey;

/// Inspects the replicas of a group, on this node and on the others.
pub(crate) struct Survivors {
    nodes: Arc<Nodes>,
    inventory: Arc<Inventory>,
    reporter: Arc<Reporter>,
    opener: Arc<Opener>,
}

impl Survivors {
    pub(crate) fn new(
        nodes: &Arc<Nodes>,
        inventory: &Arc<Inventory>,
        reporter: &Arc<Reporter>,
        opener: &Arc<Opener>,
    ) -> Arc<Self> {
        Arc::new(Self {
            nodes: Arc::clone(nodes),
            inventory: Arc::clone(inventory),
            reporter: Arc::clone(reporter),
            opener: Arc::clone(opener),
        })
    }

    /// Returns the best replica on the reachable nodes among `names`, with the name of its node. A
    /// replica with a quorum is preferred, and then the one with the longest log.
    pub(crate) async fn best(
        &self,
        key: GroupKey,
        mut names: Vec<String>,
    ) -> Result<Option<(String, Survivor)>> {
        let nodes = self.reporter.poll().await;
        let request = Inspect(key);
        names.retain(|name| nodes.is_reachable(name));
        let calls = names.iter().map(|name| {
            let local = Box::pin(self.inspect(key));
            self.nodes
                .call_or(name, &request, QUORUM_TIMEOUT * 6, local)
        });
        let found = try_join_all(calls).await?.into_iter().zip(names);
        let found = found.filter_map(|(survivor, name)| Some((name, survivor?)));
        Ok(found.max_by_key(|(_, survivor)| (survivor.has_quorum, survivor.last)))
    }

    /// Opens and describes this node's replica, if it is intact. Serves [`Inspect`].
    pub(crate) async fn inspect(&self, key: GroupKey) -> Result<Option<Survivor>> {
        let lock = self.opener.lock(key).await;
        // A broken replica is tried again, because an operator may have put its directory back.
        self.inventory.clear_broken(key);
        let unusable = || {
            DatabaseError::Unavailable(format!(
                "node {} cannot open its replica; repair or stop that node",
                self.nodes.own()
            ))
        };
        let guard = match self
            .opener
            .open(lock, Purpose::Maintenance, IfBroken::Fail)
            .await
        {
            Err(_) if self.inventory.is_broken(key) => return Ok(None),
            opened => opened.map_err(|_| unusable())?,
        };
        let has_quorum = guard.catch_up(QUORUM_TIMEOUT).await.is_ok();
        guard.archiving().applied_state().map_err(|_| unusable())?;
        let last = guard
            .group()
            .last_position()
            .map(|last| (last.term, last.node, last.index));
        Ok(last.map(|last| Survivor { last, has_quorum }))
    }
}

const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
