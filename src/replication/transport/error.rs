//! Transport errors and QUIC application error codes.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use quinn::{ConnectionError, ReadError, VarInt, WriteError};
use wallaby_wal::ClusterId;

use super::alert::{self, is_tls};
use super::key::KeyError;
use super::stream_header::StreamRejection;
use super::version::VersionRange;

/// An error of the transport layer.
///
/// One connection failure is cloned to every waiting request, so errors from the operating system
/// and from libraries are stored as text.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum TransportError {
    /// The socket could not be opened.
    #[error("cannot listen for other nodes on {addr}: {reason}; choose another --raft-addr")]
    Bind {
        /// The requested address.
        addr: SocketAddr,
        /// The underlying error.
        reason: String,
    },
    /// The connection or the stream ended before the exchange was complete. The peer may have
    /// acted on the request.
    #[error("connection with {addr} closed: {reason}")]
    Closed {
        /// The peer's address.
        addr: String,
        /// The reason for closing.
        reason: String,
    },
    /// The received bytes violate the wire format. The peer may have acted on the request.
    #[error("received corrupt data: {what}")]
    Corrupt {
        /// A description of the violation.
        what: String,
    },
    /// A certificate, key or CA file cannot be loaded.
    #[error("--{flag} {}: {reason}", file.display())]
    CertificateFile {
        /// The flag that names the file.
        flag: &'static str,
        /// The file.
        file: PathBuf,
        /// The underlying error.
        reason: String,
    },
    /// The TLS library rejects the certificate and private key, typically as mismatched.
    #[error("--node-cert and --node-key cannot be used: {reason}")]
    InvalidKeyPair {
        /// The underlying error.
        reason: String,
    },
    /// There is no root certificate to verify peers against.
    #[error("no trusted CA to verify peers against ({reason}); set --node-ca-cert")]
    NoTrustedCa {
        /// The underlying error.
        reason: String,
    },
    /// A cluster key cannot be generated or parsed.
    #[error("cluster key: {0}")]
    Key(KeyError),
    /// A cluster key file does not contain a valid key.
    #[error("cluster key: {}: {reason}", file.display())]
    InvalidKeyFile {
        /// The key file.
        file: PathBuf,
        /// The parse error.
        reason: KeyError,
    },
    /// A cluster key file cannot be read or written.
    #[error("cluster key: cannot {action} {}: {reason}", file.display())]
    KeyFileIo {
        /// The failed operation, as a verb.
        action: &'static str,
        /// The key file.
        file: PathBuf,
        /// The underlying error.
        reason: String,
    },
    /// The peer or this side of the connection is at a resource limit. Nothing was delivered.
    #[error("{addr} is overloaded; retry later")]
    Overloaded {
        /// The peer's address.
        addr: String,
    },
    /// One side rejected the other, for example for a wrong cluster or node id.
    /// Nothing was delivered, and a retry fails until the configuration changes.
    #[error("connection to {addr} rejected: {reason}")]
    Rejected {
        /// The peer's address.
        addr: String,
        /// Which side rejected the connection, and why.
        reason: String,
        /// The peer's cluster, if it is known and differs from this node's.
        cluster: Option<ClusterId>,
        /// Whether that cluster was recovered from this node's.
        is_replaced: bool,
    },
    /// TLS failed, or the settings would expose an unauthenticated port. Nothing was delivered.
    #[error("{addr}: {reason}")]
    Security {
        /// The address concerned.
        addr: String,
        /// What failed, and what to do.
        reason: String,
    },
    /// The peer did not accept the stream's header. Nothing on that stream was delivered.
    #[error("{addr} rejected the request: {reason}")]
    StreamRejected {
        /// The peer's address.
        addr: String,
        /// What is wrong with the header.
        reason: StreamRejection,
    },
    /// The two nodes have no protocol version in common. Nothing was delivered.
    #[error(
        "the node at {addr} runs an incompatible release of Wallaby: it uses protocol {theirs}, \
         and this node uses {ours}"
    )]
    VersionMismatch {
        /// The peer's address.
        addr: String,
        /// The versions that this node offers.
        ours: VersionRange,
        /// The versions that the peer offers.
        theirs: VersionRange,
    },
    /// No reply arrived before the timeout. The peer may have acted on the request.
    #[error("request to {addr} timed out after {after:?}")]
    TimedOut {
        /// The peer's address.
        addr: String,
        /// The timeout.
        after: Duration,
    },
    /// The message exceeds the maximum frame size. Nothing was delivered.
    #[error("message of {bytes} bytes exceeds the limit of {bytes_max} bytes")]
    TooLong {
        /// Message size in bytes.
        bytes: u64,
        /// The limit in bytes.
        bytes_max: u32,
    },
    /// No connection could be made. Nothing was delivered.
    #[error("cannot reach {addr}: {reason}")]
    Unreachable {
        /// The peer's address.
        addr: String,
        /// The underlying error.
        reason: String,
    },
}

impl TransportError {
    /// Whether the peer's handler definitely did not receive the request, so that a retry cannot
    /// execute it twice.
    #[must_use]
    pub const fn nothing_was_delivered(&self) -> bool {
        match self {
            Self::Closed { .. } | Self::Corrupt { .. } | Self::TimedOut { .. } => false,
            Self::Bind { .. }
            | Self::CertificateFile { .. }
            | Self::InvalidKeyPair { .. }
            | Self::NoTrustedCa { .. }
            | Self::Key(_)
            | Self::InvalidKeyFile { .. }
            | Self::KeyFileIo { .. }
            | Self::Overloaded { .. }
            | Self::Rejected { .. }
            | Self::Security { .. }
            | Self::StreamRejected { .. }
            | Self::VersionMismatch { .. }
            | Self::TooLong { .. }
            | Self::Unreachable { .. } => true,
        }
    }

    pub(super) fn corrupt(what: impl Into<String>) -> Self {
        Self::Corrupt { what: what.into() }
    }

    /// Classifies an error that occurred before the hello was accepted.
    pub(super) fn connecting(addr: &str, error: &ConnectionError) -> Self {
        let addr = addr.to_owned();
        let reason = error.to_string();
        match error {
            ConnectionError::TransportError(inner) if is_tls(inner.code.into()) => Self::Security {
                addr,
                reason: alert::local_failure(inner.code.into(), &inner.reason),
            },
            ConnectionError::ConnectionClosed(close) if is_tls(close.error_code.into()) => {
                Self::Security {
                    addr,
                    reason: alert::remote_failure(close.error_code.into()),
                }
            }
            ConnectionError::ConnectionClosed(close)
                if close.error_code == quinn::TransportErrorCode::CONNECTION_REFUSED =>
            {
                Self::Overloaded { addr }
            }
            ConnectionError::ApplicationClosed(close)
                if close.error_code == CloseCode::Rejected.into() =>
            {
                Self::Rejected {
                    addr,
                    reason: String::from_utf8_lossy(&close.reason).into_owned(),
                    cluster: None,
                    is_replaced: false,
                }
            }
            _ => Self::Unreachable { addr, reason },
        }
    }

    /// Converts an error that occurred after the hello was accepted.
    pub(super) fn connection(addr: &str, error: &ConnectionError) -> Self {
        Self::Closed {
            addr: addr.to_owned(),
            reason: error.to_string(),
        }
    }

    pub(super) fn reading(addr: &str, error: &ReadError) -> Self {
        match error {
            ReadError::Reset(code) => Self::from_stream_code(addr, *code),
            ReadError::ConnectionLost(error) => Self::connection(addr, error),
            _ => Self::Closed {
                addr: addr.to_owned(),
                reason: error.to_string(),
            },
        }
    }

    pub(super) fn writing(addr: &str, error: &WriteError) -> Self {
        match error {
            WriteError::Stopped(code) => Self::from_stream_code(addr, *code),
            WriteError::ConnectionLost(error) => Self::connection(addr, error),
            _ => Self::Closed {
                addr: addr.to_owned(),
                reason: error.to_string(),
            },
        }
    }

    fn from_stream_code(addr: &str, code: VarInt) -> Self {
        let addr = addr.to_owned();
        if code == CloseCode::Overloaded.into() {
            return Self::Overloaded { addr };
        }
        let is_sent_as = |reason: &StreamRejection| code == CloseCode::from(*reason).into();
        let rejections = [
            StreamRejection::UnknownDatabase,
            StreamRejection::WrongReplica,
            StreamRejection::WrongSender,
        ];
        if let Some(reason) = rejections.into_iter().find(is_sent_as) {
            return Self::StreamRejected { addr, reason };
        }
        let reason = if code == CloseCode::Corrupt.into() {
            "the peer received corrupt data".to_owned()
        } else {
            "the peer cancelled the stream".to_owned()
        };
        Self::Closed { addr, reason }
    }
}

/// QUIC application error codes (RFC 9000 section 20.2) that tell the peer why a stream or
/// connection was closed. quinn also sends 0 when a stream half is dropped.
#[derive(Clone, Copy, Debug)]
pub(super) enum CloseCode {
    /// The operation was cancelled, or the endpoint is closing.
    Cancelled = 0,
    /// The received bytes violate the wire format.
    Corrupt = 1,
    /// The request was rejected before it was read.
    Overloaded = 2,
    /// The hello was not accepted.
    Rejected = 3,
    /// The node was assigned to a cluster, so the connection must be reopened.
    Reassigned = 4,
    /// This code and the next two are the variants of [`StreamRejection`].
    UnknownDatabase = 5,
    WrongReplica = 6,
    WrongSender = 7,
}

impl From<StreamRejection> for CloseCode {
    fn from(rejection: StreamRejection) -> Self {
        match rejection {
            StreamRejection::UnknownDatabase => Self::UnknownDatabase,
            StreamRejection::WrongReplica => Self::WrongReplica,
            StreamRejection::WrongSender => Self::WrongSender,
        }
    }
}

impl From<CloseCode> for VarInt {
    fn from(code: CloseCode) -> Self {
        Self::from_u32(code as u32)
    }
}
