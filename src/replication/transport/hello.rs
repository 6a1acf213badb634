//! The hello handshake on the first stream of each connection. It negotiates the protocol version,
//! and checks the cluster id and the ids of the two nodes. Databases and replicas are named per
//! stream instead; see `stream_header`.
//!
//! The dialer sends a `Hello` frame and the acceptor replies with a `HelloReply` frame. All fields
//! are little-endian.
//!
//! Hello:
//!
//! | Offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 | 8 | magic | 0x89 `wallby` 0x0a |
//! | 8 | 4 | version | the newest protocol version that the dialer offers |
//! | 12 | 1 | role | see [`DialerRole`] |
//! | 13 | 1 | older | the number of versions before that one which it offers too |
//! | 14 | 2 | reserved | zero |
//! | 16 | 16 | cluster | the dialer's cluster id; zero: not assigned to one yet |
//! | 32 | 8 | node | the dialer's node id, not zero |
//! | 40 | 8 | expected | the node id that the dialer wants to reach; zero: any node |
//!
//! Reply:
//!
//! | Offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 | 8 | magic | as above |
//! | 8 | 4 | version | the newest protocol version that the acceptor offers |
//! | 12 | 1 | verdict | see [`HelloVerdict`] |
//! | 13 | 1 | older | the number of versions before that one which it offers too |
//! | 14 | 2 | reserved | zero |
//! | 16 | 16 | cluster | the acceptor's cluster id; zero: not assigned |
//! | 32 | 8 | node | the acceptor's node id, not zero |
//!
//! Both messages have this layout in every version, so that any two releases can report a mismatch.

use std::sync::Arc;

use wallaby_wal::ClusterId;

use super::error::TransportError;
use super::frame::{Priority, Role};
use super::peer_identity::PeerIdentity;
use super::stream::{FrameReader, FrameWriter};
use super::version::{ProtocolVersion, VersionRange};

/// The dialer's handshake message.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Hello {
    /// The protocol versions that the dialer offers.
    pub versions: VersionRange,
    /// The dialer's cluster; `None`: not assigned to one yet.
    pub cluster: Option<ClusterId>,
    /// The dialer's node id.
    pub node: u64,
    /// The node id that the dialer wants to reach; `None`: any node.
    pub expected: Option<u64>,
    /// The dialer's role in its cluster.
    pub role: DialerRole,
}

/// A dialer's role in its cluster. It only informs a node that was dialed in place of another, and
/// grants nothing.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub enum DialerRole {
    /// A non-voter, or a node that is not a member.
    #[default]
    Other = 0,
    /// A voter that does not lead a quorum.
    Voter = 1,
    /// The leader of a quorum.
    Leader = 2,
}

impl Hello {
    /// Encodes the hello.
    #[must_use]
    pub fn encode(&self) -> [u8; HELLO_BYTES] {
        let mut bytes = [0; HELLO_BYTES];
        bytes[..8].copy_from_slice(&MAGIC);
        bytes[8..12].copy_from_slice(&self.versions.newest().0.to_le_bytes());
        bytes[13] = self.versions.older();
        bytes[12] = self.role as u8;
        bytes[16..32].copy_from_slice(&cluster_number(self.cluster).to_le_bytes());
        bytes[32..40].copy_from_slice(&self.node.to_le_bytes());
        bytes[40..].copy_from_slice(&self.expected.unwrap_or(0).to_le_bytes());
        bytes
    }

    /// Decodes a hello.
    ///
    /// # Errors
    /// [`HelloVerdict::Malformed`] if the bytes are not a valid hello.
    pub fn decode(bytes: &[u8]) -> Result<Self, HelloVerdict> {
        let bytes: &[u8; HELLO_BYTES] = bytes.try_into().map_err(|_| HelloVerdict::Malformed)?;
        let hello = Self {
            versions: versions_of(bytes).ok_or(HelloVerdict::Malformed)?,
            cluster: cluster_at_16(bytes),
            node: number_at(bytes, 32),
            expected: Some(number_at(bytes, 40)).filter(|node| *node != 0),
            role: match bytes[12] {
                0 => DialerRole::Other,
                1 => DialerRole::Voter,
                2 => DialerRole::Leader,
                _ => return Err(HelloVerdict::Malformed),
            },
        };
        if bytes[14..16] != [0; 2] || hello.node == 0 {
            return Err(HelloVerdict::Malformed);
        }
        Ok(hello)
    }

    /// Validates the hello against this node's identity, and returns the negotiated version.
    /// `certified` is the node id in the dialer's certificate, or `None` without a cluster key.
    ///
    /// # Errors
    /// The verdict that rejects the hello.
    pub fn validate(
        &self,
        certified: Option<u64>,
        own_node: u64,
        own_cluster: Option<ClusterId>,
        own_versions: VersionRange,
    ) -> Result<ProtocolVersion, HelloVerdict> {
        if certified.is_some_and(|node| node != self.node) {
            return Err(HelloVerdict::CertificateMismatch);
        }
        let version = self.versions.negotiate(own_versions);
        let version = version.ok_or(HelloVerdict::VersionUnsupported)?;
        if let (Some(theirs), Some(ours)) = (self.cluster, own_cluster)
            && theirs != ours
        {
            return Err(HelloVerdict::ClusterMismatch);
        }
        if self.expected.is_some_and(|node| node != own_node) {
            return Err(HelloVerdict::NodeMismatch);
        }
        Ok(version)
    }
}

/// The acceptor's handshake message.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct HelloReply {
    /// The protocol versions that the acceptor offers.
    pub versions: VersionRange,
    /// Whether the dialer is accepted.
    pub verdict: HelloVerdict,
    /// The acceptor's cluster; `None`: not assigned to one yet.
    pub cluster: Option<ClusterId>,
    /// The acceptor's node id.
    pub node: u64,
}

impl HelloReply {
    /// Encodes the reply.
    #[must_use]
    pub fn encode(&self) -> [u8; REPLY_BYTES] {
        let mut bytes = [0; REPLY_BYTES];
        bytes[..8].copy_from_slice(&MAGIC);
        bytes[8..12].copy_from_slice(&self.versions.newest().0.to_le_bytes());
        bytes[13] = self.versions.older();
        bytes[12] = self.verdict as u8;
        bytes[16..32].copy_from_slice(&cluster_number(self.cluster).to_le_bytes());
        bytes[32..].copy_from_slice(&self.node.to_le_bytes());
        bytes
    }

    /// Decodes a reply.
    ///
    /// # Errors
    /// [`HelloVerdict::Malformed`] if the bytes are not a valid reply.
    pub fn decode(bytes: &[u8]) -> Result<Self, HelloVerdict> {
        let bytes: &[u8; REPLY_BYTES] = bytes.try_into().map_err(|_| HelloVerdict::Malformed)?;
        let reply = Self {
            versions: versions_of(bytes).ok_or(HelloVerdict::Malformed)?,
            verdict: HelloVerdict::from_byte(bytes[12]).ok_or(HelloVerdict::Malformed)?,
            cluster: cluster_at_16(bytes),
            node: number_at(bytes, 32),
        };
        if bytes[14..16] != [0; 2] || reply.node == 0 {
            return Err(HelloVerdict::Malformed);
        }
        Ok(reply)
    }
}

/// The result of validating a hello.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum HelloVerdict {
    /// The peer is accepted.
    Accepted = 0,
    /// The nodes belong to different clusters.
    ClusterMismatch = 1,
    /// The dialer expected a different node.
    NodeMismatch = 2,
    /// The Raft id in the certificate differs from the id in the hello.
    CertificateMismatch = 3,
    /// The nodes have no protocol version in common.
    VersionUnsupported = 4,
    /// The message is not a valid hello.
    Malformed = 5,
    /// The acceptor's cluster was recovered from the dialer's, and replaces it.
    ClusterReplaced = 6,
}

impl HelloVerdict {
    const fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            0 => Some(Self::Accepted),
            1 => Some(Self::ClusterMismatch),
            2 => Some(Self::NodeMismatch),
            3 => Some(Self::CertificateMismatch),
            4 => Some(Self::VersionUnsupported),
            5 => Some(Self::Malformed),
            6 => Some(Self::ClusterReplaced),
            _ => None,
        }
    }

    /// A description of the verdict that is accurate on both sides of the connection.
    #[must_use]
    pub const fn reason(self) -> &'static str {
        match self {
            Self::Accepted => "accepted",
            Self::ClusterMismatch | Self::ClusterReplaced => {
                "the two nodes belong to different clusters"
            }
            Self::NodeMismatch => "the address belongs to another node than the one expected",
            Self::CertificateMismatch => "the node id in the certificate does not match the hello",
            Self::VersionUnsupported => "the two nodes use different protocol versions",
            Self::Malformed => "malformed hello message",
        }
    }
}

/// Performs the dialer's side of the handshake: sends the hello and validates the reply.
///
/// # Errors
/// [`TransportError::VersionMismatch`], [`TransportError::Rejected`] if either side rejects the
/// other for another reason, or a connection error.
pub(super) async fn offer(
    connection: &quinn::Connection,
    addr: &Arc<str>,
    hello: Hello,
    certified: Option<u64>,
) -> Result<PeerIdentity, TransportError> {
    let exchange = async {
        let (send, recv) = connection
            .open_bi()
            .await
            .map_err(|error| TransportError::connecting(addr, &error))?;
        let mut writer = FrameWriter::new(send, addr.clone());
        let mut reader = FrameReader::new(recv, addr.clone(), &[Role::HelloReply]);
        writer
            .send_as(Role::Hello, 0, Priority::Control, &hello.encode(), &[])
            .await?;
        writer.finish();
        reader.next().await
    };
    let reply = match exchange.await {
        Ok(reply) => reply.unwrap_or_default(),
        Err(error) => {
            // The connection's close reason is more specific than the stream error.
            return Err(connection
                .close_reason()
                .map_or(error, |reason| TransportError::connecting(addr, &reason)));
        }
    };
    let (reply, version) = validate_reply(&reply, addr, hello, certified)?;
    Ok(PeerIdentity {
        node: reply.node,
        cluster: hello.cluster.and(reply.cluster),
        addr: canonical(connection),
        version,
    })
}

fn validate_reply(
    reply: &[u8],
    addr: &str,
    hello: Hello,
    certified: Option<u64>,
) -> Result<(HelloReply, ProtocolVersion), TransportError> {
    let rejected =
        |side: &str, verdict: HelloVerdict, cluster: Option<ClusterId>| TransportError::Rejected {
            addr: addr.to_owned(),
            reason: format!("{} (detected {side})", verdict.reason()),
            cluster: cluster.filter(|_| {
                matches!(
                    verdict,
                    HelloVerdict::ClusterMismatch | HelloVerdict::ClusterReplaced
                )
            }),
            is_replaced: verdict == HelloVerdict::ClusterReplaced,
        };
    let reply = HelloReply::decode(reply).map_err(|verdict| rejected("locally", verdict, None))?;
    if hello.versions.negotiate(reply.versions).is_none() {
        return Err(TransportError::VersionMismatch {
            addr: addr.to_owned(),
            ours: hello.versions,
            theirs: reply.versions,
        });
    }
    if reply.verdict != HelloVerdict::Accepted {
        let theirs = reply.cluster.map_or_else(String::new, |cluster| {
            format!(", which is node {:x} of cluster {cluster}", reply.node)
        });
        let side = format!("by the peer{theirs}");
        return Err(rejected(&side, reply.verdict, reply.cluster));
    }
    // An untrusted peer could accept any hello, so the dialer validates the reply as well.
    let mirrored = Hello {
        versions: reply.versions,
        cluster: reply.cluster,
        node: reply.node,
        expected: None,
        role: DialerRole::Other,
    };
    let verdict = match mirrored.validate(certified, hello.node, hello.cluster, hello.versions) {
        Ok(_) if hello.expected.is_some_and(|node| node != reply.node) => {
            HelloVerdict::NodeMismatch
        }
        Ok(version) => return Ok((reply, version)),
        Err(verdict) => verdict,
    };
    Err(rejected("locally", verdict, reply.cluster))
}

/// Waits for the dialer's hello on an accepted connection.
///
/// # Errors
/// Any connection or stream error.
pub(super) async fn receive(
    connection: &quinn::Connection,
    addr: &Arc<str>,
) -> Result<(Result<Hello, HelloVerdict>, FrameWriter), TransportError> {
    let (send, recv) = connection
        .accept_bi()
        .await
        .map_err(|error| TransportError::connecting(addr, &error))?;
    let writer = FrameWriter::new(send, addr.clone());
    let mut reader = FrameReader::new(recv, addr.clone(), &[Role::Hello]);
    let hello = reader.next().await?.unwrap_or_default();
    Ok((Hello::decode(&hello), writer))
}

/// Sends the reply to a hello.
///
/// # Errors
/// Any connection or stream error.
pub(super) async fn send_reply(
    mut writer: FrameWriter,
    reply: HelloReply,
) -> Result<(), TransportError> {
    writer
        .send_as(Role::HelloReply, 0, Priority::Control, &reply.encode(), &[])
        .await?;
    let delivered = writer.delivered();
    writer.finish();
    if reply.verdict != HelloVerdict::Accepted {
        // The caller closes the connection next, which would discard an undelivered reply.
        delivered.await;
    }
    Ok(())
}

/// The peer's address, with IPv4-mapped IPv6 addresses converted to IPv4.
pub(super) fn canonical(connection: &quinn::Connection) -> std::net::SocketAddr {
    let addr = connection.remote_address();
    std::net::SocketAddr::new(addr.ip().to_canonical(), addr.port())
}

fn versions_of(bytes: &[u8]) -> Option<VersionRange> {
    let newest = bytes.strip_prefix(&MAGIC)?.first_chunk()?;
    VersionRange::new(u32::from_le_bytes(*newest), *bytes.get(13)?)
}

fn cluster_number(cluster: Option<ClusterId>) -> u128 {
    cluster.map_or(0, |cluster| cluster.0)
}

fn cluster_at_16<const N: usize>(bytes: &[u8; N]) -> Option<ClusterId> {
    let mut number = [0; 16];
    number.copy_from_slice(&bytes[16..32]);
    Some(ClusterId(u128::from_le_bytes(number))).filter(|cluster| cluster.0 != 0)
}

fn number_at<const N: usize>(bytes: &[u8; N], offset: usize) -> u64 {
    let mut number = [0; 8];
    number.copy_from_slice(&bytes[offset..offset + 8]);
    u64::from_le_bytes(number)
}

/// As in PNG, the non-ASCII byte and the newline detect a transfer in text mode.
const MAGIC: [u8; 8] = *b"\x89wallby\n";
const HELLO_BYTES: usize = 48;
const REPLY_BYTES: usize = 40;
