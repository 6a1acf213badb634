//! Errors that end a request or stream between this node and a peer.

use std::time::Duration;

use super::forward_stream::MalformedFrame;
use crate::api::RequestError;
use crate::api::message::DecodeError;
use transport::TransportError;

/// Why a request or stream between this node and a peer failed. The error is logged locally; the
/// peer sees only an empty reply or a closed stream.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerError {
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error(transparent)]
    Frame(#[from] MalformedFrame),
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error("the peer does not belong to a cluster yet")]
    NoCluster,
    #[error("this node is still starting")]
    Starting,
    #[error("unknown request kind")]
    UnknownKind,
    #[error("the stream kind is unknown, the peer has no cluster, or Raft has not started")]
    StreamRejected,
    #[error("the Raft id in the join request differs from the peer's id")]
    JoinIdMismatch,
    #[error("Raft reported a log conflict for a heartbeat without a previous log id")]
    ConflictWithoutLogId,
    #[error("the load stream starts with a request that is not a load")]
    NotALoad,
    #[error("the transfer made no progress for {0:?}")]
    Stalled(Duration),
    #[error("the upload has {actual} bytes instead of {expected}")]
    UploadLength { actual: u64, expected: u64 },
    #[error("cannot read the upload file: {0}")]
    UploadRead(RequestError),
}
