//! The QUIC transport for requests, replies and byte streams between nodes.
//!
//! This crate owns the UDP socket, the TLS identities and the connections. Payloads are opaque: the
//! crate does not depend on Raft or SQLite.
//!
//! | Module | Purpose |
//! |---|---|
//! | `alert`, `rejection_log` | messages for TLS alerts; rate-limited log of rejected peers |
//! | `key` | the cluster key, its text form and key derivation |
//! | `certificate` | the cluster CA and node certificates |
//! | `pki` | certificates supplied by the operator |
//! | `own_certificate` | checks that peers would accept this node's certificate |
//! | `reload`, `file_watcher` | reloading certificate files when they change |
//! | `tls`, `trust` | TLS settings for each [`Security`] mode; peer verification |
//! | `frame` | the frame format |
//! | `stream` | reading and writing frames on a QUIC stream |
//! | `hello` | the handshake on the first stream of each connection |
//! | `version` | protocol versions, which the handshake negotiates |
//! | `stream_header` | the database and the replicas that each request or stream names |
//! | `sockets` | socket factory, replaceable in simulations |
//! | `endpoint` | the socket, its options and the local identity |
//! | `client` | [`Peer`]: one outgoing connection per peer, reopened after a failure |
//! | `server` | accepts connections and dispatches requests to the [`Handler`] |
//! | `limits` | resource limits and how they are derived |
//!
//! Invariants:
//! * No request reaches the handler until both TLS and the hello have accepted the peer, and its
//!   stream header names a replica of this node.
//! * Each request has its own QUIC stream, which avoids head-of-line blocking.
//!   [`Priority::Control`] is sent before data, and data before bulk.
//! * A length from a peer is checked against its limit before any allocation, and buffers grow only
//!   with the bytes received.
//! * A stream that ends by crash or cancellation is reset, so it never looks like a clean end.
//! * The transport never retries a request that may have been delivered; see
//!   [`TransportError::nothing_was_delivered`].

mod alert;
mod certificate;
mod client;
mod congestion;
mod dial;
mod endpoint;
mod error;
mod file_watcher;
mod frame;
mod hello;
mod key;
mod limits;
mod misdirected;
mod own_certificate;
mod peer_identity;
mod pki;
mod rejection_log;
mod reload;
mod server;
mod sockets;
mod stream;
mod stream_header;
mod tls;
mod trust;
mod version;

pub use client::Peer;
pub use endpoint::{Endpoint, EndpointOptions};
pub use error::TransportError;
pub use file_watcher::FileWatcher;
pub use frame::{Decoder, Frame, Header, Priority, Progress, Role, encode_header};
pub use hello::{DialerRole, Hello, HelloReply, HelloVerdict};
pub use key::{ClusterKey, KeyError};
pub use limits::{FRAME_BYTES_MAX, FRAME_HEADER_BYTES};
pub use misdirected::MisdirectedDial;
pub use own_certificate::OwnCertificateError;
pub use peer_identity::PeerIdentity;
pub use pki::CertificateOptions;
pub use server::Handler;
pub use sockets::{BoxFuture, Resolver, Sockets, SystemSockets};
pub use stream::{FrameReader, FrameWriter};
pub use stream_header::{GroupId, PeerReplica, StreamHeader, StreamRejection};
pub use tls::Security;
pub use version::{ProtocolVersion, VersionRange};
