//! Errors that end a stream between this node and a peer.

use std::time::Duration;

use wallaby_runtime::peers::call::Rejection;
use wallaby_runtime::requests::RequestError;
use wallaby_transport::TransportError;

/// Why a stream between this node and a peer failed. The error is logged locally; the peer sees
/// only a closed stream.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerError {
    #[error(transparent)]
    Rejected(#[from] Rejection),
    #[error(transparent)]
    Frame(#[from] MalformedFrame),
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error("the load stream starts with a request that is not a load")]
    NotALoad,
    #[error("the transfer made no progress for {0:?}")]
    Stalled(Duration),
    #[error("the upload has {actual} bytes instead of {expected}")]
    UploadLength { actual: u64, expected: u64 },
    #[error("cannot read the upload file: {0}")]
    UploadRead(RequestError),
}

/// The lengths in a frame's table do not match the frame.
#[derive(Debug, Eq, PartialEq, thiserror::Error)]
#[error("malformed frame of forwarded writes: the table does not match the frame length")]
pub(crate) struct MalformedFrame;
