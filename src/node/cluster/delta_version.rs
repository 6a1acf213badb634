//! Determines whether the leader may write the latest version of the delta format.
//!
//! During a rolling upgrade, some members cannot read that version. A member that does not respond
//! counts as one of them, because it may be restarting with the older binary.

use std::time::Duration;

use bytes::Bytes;

use super::Cluster;
use crate::peers::wire::{self, kind};
use transport::{Priority, TransportError};

/// A node that asks to join might be unable to read the cluster's log.
#[derive(Debug, thiserror::Error)]
#[error(
    "this node runs an older version of Wallaby than the members of the cluster, and may be \
     unable to read their log; upgrade this node"
)]
pub(crate) struct NodeTooOld;

impl Cluster {
    /// Whether every member has replied to its last poll that it reads this version.
    pub(crate) fn all_members_read(&self, delta_version: u32) -> bool {
        self.other_versions()
            .all(|version| version >= Some(delta_version))
    }

    fn other_versions(&self) -> impl Iterator<Item = Option<u32>> {
        let own_id = self.membership.raft_id();
        let others = self
            .known_members()
            .into_iter()
            .filter(move |it| it.raft_id != own_id);
        others.map(|member| self.progress.delta_version(member.raft_id))
    }

    /// Rejects a joining node that cannot read what the members may already have written.
    pub(crate) async fn check_version(&self, raft_id: u64, addr: &str) -> Result<(), NodeTooOld> {
        let is_upgrading = self
            .other_versions()
            .flatten()
            .any(|version| version < wal::DELTA_VERSION);
        if is_upgrading {
            return Ok(());
        }
        match self.delta_version_of(raft_id, addr, JOIN_TIMEOUT).await {
            Ok(version) if version < wal::DELTA_VERSION => Err(NodeTooOld),
            // The join itself reports a node that cannot be reached.
            _ => Ok(()),
        }
    }

    /// Asks a node for the latest version that it reads.
    pub(super) async fn delta_version_of(
        &self,
        raft_id: u64,
        addr: &str,
        timeout: Duration,
    ) -> Result<u32, TransportError> {
        let peer = self.endpoint.peer(addr, Some(raft_id));
        let reply = peer.request(
            kind::DELTA_VERSION,
            Priority::Control,
            Bytes::new(),
            timeout,
        );
        // An older node replies with an empty message, as it does to every unknown request.
        Ok(wire::decode(&reply.await?).unwrap_or(VERSION_OF_OLDER_NODES))
    }
}

pub(super) const VERSION_OF_OLDER_NODES: u32 = 2;
const JOIN_TIMEOUT: Duration = Duration::from_secs(3);
