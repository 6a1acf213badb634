//! Connections that were meant for another node at this node's address.
//!
//! The handshake rejects them. They are also the only sign that an empty data directory has
//! replaced a member of a cluster that is still running, or that `peers.json` has taken the member
//! out of such a cluster.

use std::net::SocketAddr;
use std::time::Instant;

use wallaby_wal::ClusterId;

use super::hello::{DialerRole, Hello, HelloVerdict};

/// A voter's attempt to reach another member of its cluster at this node's address.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct MisdirectedDial {
    /// The dialer's cluster.
    pub cluster: ClusterId,
    /// The source address of the dialer's packets.
    pub addr: SocketAddr,
    /// Whether the dialer leads its cluster.
    pub is_leader: bool,
    /// Whether this node's cluster was recovered from the dialer's.
    pub is_predecessor: bool,
    /// When the hello arrived.
    pub at: Instant,
}

impl MisdirectedDial {
    /// Returns `None` unless the hello is from a voter that expects a node other than `own_node`,
    /// or from the leader of the cluster that this one has replaced. The other members of that
    /// cluster are expected to dial until the operator has emptied them.
    pub(super) fn of(
        hello: &Hello,
        verdict: HelloVerdict,
        own_node: u64,
        addr: SocketAddr,
    ) -> Option<Self> {
        let is_leader = hello.role == DialerRole::Leader;
        let is_predecessor = verdict == HelloVerdict::ClusterReplaced;
        let expects_other = hello.expected? != own_node && hello.role >= DialerRole::Voter;
        let is_misdirected = if is_predecessor {
            is_leader
        } else {
            expects_other
        };
        is_misdirected.then_some(Self {
            cluster: hello.cluster?,
            addr,
            is_leader,
            is_predecessor,
            at: Instant::now(),
        })
    }
}
