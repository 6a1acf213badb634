//! The transport's resource limits and how they are derived.

use std::time::Duration;

/// Size of a frame header in bytes.
pub const FRAME_HEADER_BYTES: usize = 16;

/// Size of a stream header in bytes. It does not count toward [`FRAME_BYTES_MAX`].
pub(super) const STREAM_HEADER_BYTES: u32 = 32;

/// Maximum payload of a request, reply or stream frame, in bytes. A transaction chunk is 2 MiB by
/// default; the largest messages are forwarded HTTP requests and their responses.
pub const FRAME_BYTES_MAX: u32 = 64 << 20;

/// Maximum payload of a hello or its reply, in bytes. The hello needs 48.
pub(super) const HELLO_BYTES_MAX: u32 = 256;

/// Maximum bytes per read from a stream.
pub(super) const READ_BYTES_MAX: usize = 256 << 10;

/// Per-stream flow control window: the bandwidth-delay product of 1 Gbit/s at 67 ms.
pub(super) const STREAM_WINDOW_BYTES: u32 = 8 << 20;

/// Maximum long-lived streams of the default database per connection: an append stream, a snapshot
/// stream and two for forwarding, plus earlier ones that have not closed yet.
pub(super) const LONG_STREAMS_MAX: u32 = 16;

/// The same for all other databases together: four for each open one, and 1,024 for the HTTP
/// requests of a node that has no replica.
pub(super) const fn named_streams(databases: u16) -> u32 {
    4 * databases as u32 + 1024
}

/// The number of open databases that every node can serve.
pub(super) const DATABASES_MIN: u16 = 256;

/// The acceptor allows twice as many because it learns about closed streams later.
pub(super) const fn long_streams_accepted(databases: u16) -> u32 {
    2 * (LONG_STREAMS_MAX + named_streams(databases))
}

/// Per-connection flow control window. Requests are read as they arrive, so only long-lived streams
/// can stall. Even all of them leave 64 MiB, so unread streams never take the credit that control
/// requests need. This is no limit on memory: the protocol of each stream bounds what is in flight.
pub(super) const CONNECTION_WINDOW_BYTES: u64 =
    long_streams_accepted(u16::MAX) as u64 * STREAM_WINDOW_BYTES as u64 + (64 << 20);

/// Maximum unacknowledged bytes per connection. Equal to the receive window, so that the stream
/// windows are the effective limit and one stream cannot exhaust the send window.
pub(super) const SEND_WINDOW_BYTES: u64 = CONNECTION_WINDOW_BYTES;

/// Requested socket buffer size in bytes: enough for a burst of one 2 MiB transaction chunk.
pub(super) const SOCKET_BUFFER_BYTES: usize = 2 << 20;

/// Maximum data and bulk requests in flight per connection. Further requests wait.
pub(super) const DATA_REQUESTS_MAX: usize = 1024;

/// The part of them for one database other than the default one, so that its slow requests do not
/// make the others wait.
pub(super) const NAMED_REQUESTS_MAX: usize = DATA_REQUESTS_MAX / 8;

/// Maximum open streams per connection. The peer returns stream credit only after acknowledging the
/// end of a stream, a few milliseconds later. Four times the data request limit leaves streams for
/// control requests even then, beside the long-lived ones.
pub(super) const fn streams(databases: u16) -> u32 {
    4096 + named_streams(databases)
}

/// The default for the total bytes of requests held for the handler, across all peers. A request
/// that would exceed the limit is rejected before it is read.
pub(super) const REQUEST_BYTES_BUFFERED_MAX: usize = 256 << 20;

/// Requests up to this size in bytes are exempt from that limit, so that heartbeats and votes get
/// through under overload, and the large requests of one database block no other's ordinary ones.
/// The budgets of their senders bound them.
pub(super) const REQUEST_BYTES_UNCOUNTED: u32 = 256 << 10;

/// Maximum accepted connections. Covers five nodes, joining nodes, and replaced connections that
/// have not timed out yet.
pub(super) const CONNECTIONS_ACCEPTED_MAX: usize = 256;

/// Number of accepted connections at which dialers must validate their address before any state is
/// allocated for them (QUIC Retry, RFC 9000 section 8.1.2).
pub(super) const CONNECTIONS_BEFORE_RETRY: usize = 64;

/// Number of cached peer links at which unused links are evicted.
pub(super) const CACHED_LINKS_MAX: usize = 64;

/// The round-trip time that is assumed until one is measured. A lost handshake packet is first sent
/// again after three times this (RFC 9002 section 6.2.2).
pub(super) const INITIAL_RTT: Duration = Duration::from_millis(100);

/// How long a rejected or closing connection may take to deliver its final packets.
pub(super) const LINGER: Duration = Duration::from_millis(500);

/// Average interval between log messages about rejected peers, so that an attacker cannot fill the
/// disk with them.
pub(super) const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(1);

/// Burst size for these messages: enough for one per node of a misconfigured cluster.
pub(super) const REJECTION_LOG_BURST: u32 = 32;

/// How long a version mismatch is reported. Members and joining nodes dial several times in it.
pub(super) const VERSION_MISMATCH_TTL: Duration = Duration::from_secs(10);

/// How long a duplicate message is suppressed. A rejected peer retries every second.
pub(super) const REJECTION_LOG_REPEAT: Duration = Duration::from_secs(60);

/// Maximum pairs of address and reason tracked for deduplication.
pub(super) const REJECTION_LOG_ENTRIES_MAX: usize = 256;
