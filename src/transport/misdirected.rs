//! Connections that were meant for another node at this node's address.
//!
//! The handshake rejects them. They are also the only sign that an empty data directory has
//! replaced a member of a cluster that is still running.

use std::net::SocketAddr;
use std::time::Instant;

use wal::ClusterId;

use super::hello::{DialerRole, Hello};

/// A voter's attempt to reach another member of its cluster at this node's address.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct MisdirectedDial {
    /// The dialer's cluster.
    pub cluster: ClusterId,
    /// The source address of the dialer's packets.
    pub addr: SocketAddr,
    /// Whether the dialer leads its cluster.
    pub is_leader: bool,
    /// When the hello arrived.
    pub at: Instant,
}

impl MisdirectedDial {
    /// Returns `None` unless the hello is from a voter that expects a node other than `own_node`.
    pub(super) fn of(hello: &Hello, own_node: u64, addr: SocketAddr) -> Option<Self> {
        let is_misdirected = hello.expected? != own_node && hello.role >= DialerRole::Voter;
        is_misdirected.then_some(Self {
            cluster: hello.cluster?,
            addr,
            is_leader: hello.role == DialerRole::Leader,
            at: Instant::now(),
        })
    }
}
