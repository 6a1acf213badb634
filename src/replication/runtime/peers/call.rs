//! Typed requests between nodes.
//!
//! `request!` gives a type its [`Kind`], and names the type of its response. [`call`] sends it,
//! and the peer's handler passes it to [`Incoming::serve`]. A request without a response type opens
//! a stream with [`open`], whose later frames have a format of their own.
//!
//! Encodings are derived, so the order of fields and variants is part of the protocol. A release
//! that changes one adds a protocol version, and implements the traits of that request by hand.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use serde::de::{DeserializeOwned, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::peers::message::{self, DecodeError};
use crate::tasks::blocking::blocking;
use wallaby_transport::{
    FrameReader, FrameWriter, Peer, Priority, ProtocolVersion, TransportError,
};

/// Identifies the type of a request on the wire. New kinds go last.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq)]
pub enum Kind {
    /// Introduces a node, and asks for the peer's cluster and version.
    Greeting,
    /// Raft's request for a vote.
    Vote,
    /// Asks whether the peer would grant a vote.
    PreVote,
    /// Announces a leadership transfer.
    Transfer,
    /// Renews the leader's lease.
    Heartbeat,
    /// Opens a stream of log entries.
    Append,
    /// Opens the transfer of a snapshot.
    Snapshot,
    /// Opens the stream of a forwarded upload.
    Load,
    /// One request that only the leader can serve.
    Forward,
    /// Opens a stream of many such requests.
    ForwardStream,
    /// Fetches a chunk of a large forwarded result.
    ResultRows,
    /// Gives a node the ID of the cluster that is being bootstrapped.
    Adopt,
    /// Asks to become a member, or whether the sender still is one.
    Join,
    /// Polls a member's progress and health.
    Progress,
    /// Asks how far the peer has applied the log.
    AppliedIndex,
    /// Asks the leader what a member has acknowledged.
    MatchIndex,
    /// Asks which of some pages the peer lacks.
    MissingPages,
    /// Fetches intact copies of corrupt pages.
    Pages,
    /// Fetches log entries for a change feed.
    LogPage,
    /// Lists or cancels the requests that the peer is serving.
    ActiveRequests,
    /// Asks for the peer's vote, which confirms a leader for a read.
    CurrentVote,
    /// Exchanges recent events.
    Events,
    /// Fetches recent metrics.
    Samples,
    /// Asks how long the peer's latest sync took.
    SyncTime,
    /// Unused. It keeps the numbers of the following kinds.
    Remains,
    /// Asks whether the peer runs with `--auth`.
    HasUsers,
    /// Asks a voter how far its log reaches.
    LogEnd,
    /// Asks a leader whether its history has a commit.
    HasCommit,
    /// A step of `wallaby init`.
    Init,
    /// Announces that a mount has a read lease. Needs cluster version 6.
    ReadLease,
}

impl Kind {
    /// Returns `None` for a kind that this release does not know.
    pub fn from_byte(byte: u8) -> Option<Self> {
        message::decode(&[byte]).ok()
    }

    /// Whether the request is served before both nodes belong to the cluster.
    pub const fn is_served_without_cluster(self) -> bool {
        matches!(self, Self::Greeting | Self::Adopt | Self::Init)
    }
}

/// The first message of an exchange between two nodes.
pub trait Request: DeserializeOwned + Serialize {
    /// Identifies the request on the wire.
    const KIND: Kind;
    /// The priority of its stream.
    const PRIORITY: Priority;

    /// Encodes the request for a peer with this protocol version.
    fn encode(&self, _: ProtocolVersion) -> Vec<u8> {
        message::encode(self)
    }

    /// Decodes a request that must use all of `bytes`.
    fn decode(bytes: &[u8], _: ProtocolVersion) -> Result<Self, DecodeError> {
        message::decode(bytes)
    }
}

/// A request that has one response. On the wire, that is a `Result` whose error is a [`Rejection`].
pub trait Call: Request {
    /// What the peer returns unless it rejects the request.
    type Response: DeserializeOwned + Serialize + Send + 'static;

    /// Encodes a successful response.
    fn encode_response(response: &Self::Response, _: ProtocolVersion) -> Vec<u8> {
        message::encode(&Ok::<_, Rejection>(response))
    }

    /// Decodes a response, and turns a rejection into an error.
    fn decode_response(bytes: &[u8], _: ProtocolVersion) -> Result<Self::Response, CallError> {
        Ok(message::decode::<Result<_, Rejection>>(bytes)??)
    }
}

/// Implements [`Request`], and also [`Call`] if a response type follows.
#[macro_export]
macro_rules! request {
    ($kind:ident, $priority:ident, $request:ty $(=> $response:ty)?) => {
        impl $crate::peers::call::Request for $request {
            const KIND: $crate::peers::call::Kind = $crate::peers::call::Kind::$kind;
            const PRIORITY: wallaby_transport::Priority = wallaby_transport::Priority::$priority;
        }
        $(impl $crate::peers::call::Call for $request {
            type Response = $response;
        })?
    };
}

/// Why a node did not serve a request.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
pub enum Rejection {
    /// The node's release does not know this kind of request.
    #[error("unknown kind of request")]
    UnknownKind,
    /// The request cannot be decoded, for this reason.
    #[error("{0}")]
    Malformed(String),
    /// Both nodes must first belong to the cluster.
    #[error("one of the two nodes does not belong to a cluster yet")]
    NoCluster,
    /// The node's replica is not open.
    #[error("Raft is not running on the node")]
    NotRunning,
    /// The request speaks for another replica than its sender.
    #[error("the Raft id in the request is not that of its sender")]
    WrongSender,
    /// The reason is for operators, and the node has logged it if necessary.
    #[error("{0}")]
    Declined(String),
}

impl Rejection {
    /// A [`Self::Declined`] with the text of `reason`.
    pub fn declined(reason: impl fmt::Display) -> Self {
        Self::Declined(reason.to_string())
    }

    /// Encodes the rejection as the response to any [`Call`].
    pub fn encode(&self) -> Vec<u8> {
        message::encode(&Err::<(), _>(self))
    }
}

/// Why a call has no response.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The request or its response was not delivered.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// The response is malformed. The peer may have acted on the request.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// The peer did not serve the request.
    #[error("the peer rejected the request: {0}")]
    Rejected(#[from] Rejection),
}

/// Sends a request and waits for its response. Dropping the future cancels the peer's handler.
pub async fn call<C: Call>(
    peer: &Peer,
    request: &C,
    timeout: Duration,
) -> Result<C::Response, CallError> {
    let body = |version| request.encode(version).into();
    let sent = peer.request_with(C::KIND as u8, C::PRIORITY, body, timeout);
    let (response, version) = sent.await?;
    receive::<C>(response, version).await
}

/// Decodes the response to a call, on another thread if it is large.
pub async fn receive<C: Call>(
    response: Bytes,
    version: ProtocolVersion,
) -> Result<C::Response, CallError> {
    let decode: fn(&[u8], _) -> _ = C::decode_response;
    if response.len() <= INLINE_BYTES_MAX {
        return decode(&response, version);
    }
    blocking(move || decode(&response, version)).await
}

/// Opens a stream with `request`. Also returns the protocol version of its frames.
pub async fn open<R: Request>(
    peer: &Peer,
    request: &R,
) -> Result<(FrameWriter, FrameReader, ProtocolVersion), TransportError> {
    let first = |version| request.encode(version).into();
    peer.open_stream_with(R::KIND as u8, R::PRIORITY, first)
        .await
}

/// A peer's request that is not decoded yet.
pub struct Incoming {
    /// The type of the request.
    pub kind: Kind,
    /// The protocol version of its connection.
    pub version: ProtocolVersion,
    /// The encoded request.
    pub body: Bytes,
}

impl Incoming {
    /// Decodes the request and frees its bytes.
    pub fn decode<R: Request>(self) -> Result<R, Rejection> {
        debug_assert_eq!(self.kind, R::KIND, "the handler serves another kind");
        let request = R::decode(&self.body, self.version);
        request.map_err(|error| Rejection::Malformed(error.to_string()))
    }

    /// Decodes the request, passes it to `handle`, and encodes the response.
    pub async fn serve<C, F>(self, handle: impl FnOnce(C) -> F) -> Result<Vec<u8>, Rejection>
    where
        C: Call,
        F: Future<Output = Result<C::Response, Rejection>>,
    {
        let version = self.version;
        let handling = handle(self.decode()?);
        Ok(C::encode_response(&handling.await?, version))
    }
}

/// Bytes in a message. serde would encode those of a `Vec<u8>` one at a time.
#[derive(Debug)]
pub struct Blob(pub Vec<u8>);

impl Serialize for Blob {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct BlobVisitor;
        impl Visitor<'_> for BlobVisitor {
            type Value = Blob;

            fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str("bytes")
            }

            fn visit_byte_buf<E>(self, bytes: Vec<u8>) -> Result<Blob, E> {
                Ok(Blob(bytes))
            }
        }
        deserializer.deserialize_byte_buf(BlobVisitor)
    }
}

/// Larger messages would stall the other tasks of a runtime worker for milliseconds. A piece of a
/// large result is smaller.
pub const INLINE_BYTES_MAX: usize = 260 << 10;
