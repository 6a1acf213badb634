//! The header that names the database and the two replicas of a request or stream.
//!
//! A connection joins two nodes of one cluster, whatever the number of their databases. The payload
//! of each `Request` and `Open` frame starts with this header (little-endian):
//!
//! | Offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 | 16 | database | see [`GroupId`] |
//! | 16 | 8 | from | the Raft id of the sending replica |
//! | 24 | 8 | to | the Raft id of the addressed replica; zero: any replica |
//!
//! The sender does not wait for the header to be accepted. The receiver validates it before the
//! handler sees anything, and otherwise resets the stream with the code of a [`StreamRejection`].

use std::fmt;

use bytes::{Buf as _, Bytes};
use serde::{Deserialize, Serialize};

use super::error::TransportError;
use super::limits::STREAM_HEADER_BYTES;
use super::peer_identity::PeerIdentity;

/// Identifies a database, and its Raft group, within a cluster.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize)]
pub struct GroupId(pub u128);

/// 32 hexadecimal digits.
impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl GroupId {
    /// Reserved for the requests between hosts, which concern no open replica.
    pub const HOSTS: Self = Self(u128::MAX);
    /// The database that every node has. The Raft id of its replica is also the id of the node.
    pub const DEFAULT: Self = Self(0);
}

/// The database and the replicas between which a request or stream runs.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct StreamHeader {
    /// The database of both replicas.
    pub database: GroupId,
    /// The Raft id of the sending replica.
    pub from: u64,
    /// The Raft id of the addressed replica; `None`: whichever the peer has.
    pub to: Option<u64>,
}

/// The sender of a request or stream whose header was accepted.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct PeerReplica {
    /// The node at the other end of the connection.
    pub host: PeerIdentity,
    /// The replica's database.
    pub database: GroupId,
    /// The replica's Raft id.
    pub raft_id: u64,
}

/// Why a node did not accept a [`StreamHeader`].
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum StreamRejection {
    /// The node has no replica of the database.
    #[error("unknown database")]
    UnknownDatabase,
    /// The node's replica is not the addressed one, which it may have replaced.
    #[error("its replica has another Raft id than the one addressed")]
    WrongReplica,
    /// The sending replica cannot be on the node that the connection has authenticated.
    #[error("the Raft id of the sender does not belong to the connected node")]
    WrongSender,
}

impl StreamHeader {
    /// Encodes the header.
    #[must_use]
    pub fn encode(&self) -> [u8; STREAM_HEADER_BYTES as usize] {
        let mut bytes = [0; STREAM_HEADER_BYTES as usize];
        bytes[..16].copy_from_slice(&self.database.0.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.from.to_le_bytes());
        bytes[24..].copy_from_slice(&self.to.unwrap_or(0).to_le_bytes());
        bytes
    }

    /// Removes the header from the start of `payload`.
    ///
    /// # Errors
    /// [`TransportError::Corrupt`] if the payload is too short.
    pub fn take(payload: &mut Bytes) -> Result<Self, TransportError> {
        if payload.len() < STREAM_HEADER_BYTES as usize {
            return Err(TransportError::corrupt("the stream header is incomplete"));
        }
        Ok(Self {
            database: GroupId(payload.get_u128_le()),
            from: payload.get_u64_le(),
            to: Some(payload.get_u64_le()).filter(|raft_id| *raft_id != 0),
        })
    }

    /// Validates a header that `host` has sent to this node's replica with the Raft id `own`.
    pub(super) fn validate(
        &self,
        host: PeerIdentity,
        own: u64,
    ) -> Result<PeerReplica, StreamRejection> {
        // Any member of the cluster may hold a replica of the other databases, under any Raft id.
        let is_plausible = match self.database {
            GroupId::DEFAULT => self.from == host.node,
            _ => host.cluster.is_some(),
        };
        if !is_plausible {
            return Err(StreamRejection::WrongSender);
        }
        if self.to.is_some_and(|raft_id| raft_id != own) {
            return Err(StreamRejection::WrongReplica);
        }
        Ok(PeerReplica {
            host,
            database: self.database,
            raft_id: self.from,
        })
    }
}
