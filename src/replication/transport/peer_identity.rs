//! What a node knows about a peer after the handshake.

use std::net::SocketAddr;

use super::version::ProtocolVersion;
use wallaby_wal::ClusterId;

/// The identity of a peer, as established by TLS and the hello.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct PeerIdentity {
    /// The peer's node id.
    pub node: u64,
    /// The cluster of both nodes. `None` marks the connection as *unassigned*: at least one node
    /// had no cluster yet, so the connection may be used only for discovery and joining.
    pub cluster: Option<ClusterId>,
    /// The source address of the peer's packets.
    pub addr: SocketAddr,
    /// The protocol version of the connection.
    pub version: ProtocolVersion,
}
