//! The client side of the transport: one connection per peer, opened on first use and reopened
//! after a failure.
//!
//! ```text
//!            first request                 hello accepted
//!   Down ------------------> Connecting ------------------> Up
//!    ^                           |                           |
//!    |         failed            |                           |
//!    +---------------------------+                           |
//!    +-------------------------------------------------------+
//!      the next request finds it closed, or the node is assigned to a cluster
//! ```
//!
//! After a rejection, the next attempt starts with a pause. A rejection takes a whole TLS handshake
//! on both nodes, so repeating it for each request would take the CPU from replication.

use super::frame::{Priority, Role};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, sleep_until, timeout};

use super::dial::{
    Dialed, HANDSHAKE_INTERVAL, UDP_ADVICE, dial_any, no_handshake, resolve, unreachable,
};
use super::endpoint::EndpointState;
use super::error::{CloseCode, TransportError};
use super::hello::{self, Hello};
use super::limits::{DATA_REQUESTS_MAX, LONG_STREAMS_MAX, NAMED_REQUESTS_MAX, named_streams};
use super::peer_identity::PeerIdentity;
use super::stream::{FrameReader, FrameWriter};
use super::stream_header::{GroupId, StreamHeader};
use super::trust::Side;
use super::version::ProtocolVersion;

/// A cheap handle to a replica on a peer. Handles with the same address and node id share one
/// connection.
#[derive(Clone)]
pub struct Peer {
    endpoint: Arc<EndpointState>,
    link: Arc<Link>,
    header: StreamHeader,
}

impl Peer {
    pub(super) fn new(endpoint: Arc<EndpointState>, link: Arc<Link>, header: StreamHeader) -> Self {
        Self {
            endpoint,
            link,
            header,
        }
    }

    /// A handle on the same connection whose requests and streams carry `header`.
    #[must_use]
    pub fn with_header(self, header: StreamHeader) -> Self {
        Self { header, ..self }
    }

    /// The protocol version of the open connection. Without one, the newest that this node offers.
    #[must_use]
    pub fn version(&self) -> ProtocolVersion {
        let newest = self.endpoint.versions().newest();
        self.remote().map_or(newest, |remote| remote.version)
    }

    /// The address passed to `Endpoint::peer`.
    #[must_use]
    pub fn addr(&self) -> &str {
        &self.link.addr
    }

    /// The peer's identity, or `None` if there is no open connection.
    #[must_use]
    pub fn remote(&self) -> Option<PeerIdentity> {
        self.link.live().map(|live| live.identity)
    }

    /// A number that distinguishes the current connection from earlier and later ones, or `None` if
    /// there is no open connection.
    #[must_use]
    pub fn connection_number(&self) -> Option<u64> {
        self.link.live().map(|live| live.number)
    }

    /// QUIC's smoothed round-trip time, or `None` if there is no open connection.
    #[must_use]
    pub fn round_trip(&self) -> Option<Duration> {
        self.link.live().map(|live| live.connection.rtt())
    }

    /// Opens the connection if necessary, so that the next request does not wait for a handshake.
    ///
    /// # Errors
    /// The connection errors of [`Peer::request`].
    pub async fn connect(&self) -> Result<(), TransportError> {
        self.live().await.map(drop)
    }

    /// Opens a second connection and closes it, to learn whether the first could be replaced.
    ///
    /// # Errors
    /// As for [`Peer::connect`].
    pub async fn test_handshake(&self) -> Result<(), TransportError> {
        let hello = hello_for(&self.endpoint, &self.link);
        attempt(&self.endpoint, &self.link, hello, None)
            .await
            .map(drop)
    }

    /// Sends a request on a new stream and waits for the reply. Dropping the future or reaching
    /// `deadline` cancels the peer's handler if it is still running.
    ///
    /// # Errors
    /// Any connection, stream or timeout error. Check [`TransportError::nothing_was_delivered`]
    /// before retrying.
    pub async fn request(
        &self,
        kind: u8,
        priority: Priority,
        body: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, TransportError> {
        let reply = self.request_with(kind, priority, |_| body, deadline);
        Ok(reply.await?.0)
    }

    /// Like [`Peer::request`], for a body that depends on the protocol version of the connection.
    /// Returns that version with the reply.
    ///
    /// # Errors
    /// As for [`Peer::request`].
    pub async fn request_with(
        &self,
        kind: u8,
        priority: Priority,
        body: impl FnOnce(ProtocolVersion) -> Bytes,
        deadline: Duration,
    ) -> Result<(Bytes, ProtocolVersion), TransportError> {
        let mut sending = false;
        let exchange = async {
            let _permit = self.admit_request(priority).await;
            let (live, send, recv) = self.open().await?;
            let version = live.identity.version;
            let mut writer = FrameWriter::new(send, self.link.addr.clone());
            let mut reader = FrameReader::new(recv, self.link.addr.clone(), &[Role::Reply]);
            writer.set_priority(priority);
            sending = true;
            let header = self.header.encode();
            writer
                .send_as(Role::Request, kind, priority, &header, &[body(version)])
                .await?;
            writer.finish();
            match reader.next().await? {
                Some(reply) => {
                    reader.finish();
                    Ok((reply, version))
                }
                None => Err(TransportError::Closed {
                    addr: self.link.addr.to_string(),
                    reason: "the stream ended without a reply".to_owned(),
                }),
            }
        };
        let result = timeout(deadline, exchange).await;
        let addr = self.link.addr.to_string();
        match result {
            Ok(result) => result,
            Err(_) if sending => Err(TransportError::TimedOut {
                addr,
                after: deadline,
            }),
            Err(_) if self.link.is_up() => Err(unreachable(
                &addr,
                format!("no stream became available within {deadline:?}"),
            )),
            Err(_) if self.link.is_resolving.load(Ordering::Relaxed) => Err(unreachable(
                &addr,
                format!("the DNS lookup is taking more than {deadline:?}"),
            )),
            Err(_) => Err(no_handshake(&addr, "the node", deadline)),
        }
    }

    /// Opens a long-lived stream whose first frame is `first`. Dropping either half cancels the
    /// peer's handler. [`FrameWriter::finish`] closes only the sending half.
    ///
    /// # Errors
    /// As for [`Peer::request`], and [`TransportError::Overloaded`] if too many streams are open.
    pub async fn open_stream(
        &self,
        kind: u8,
        priority: Priority,
        first: Bytes,
    ) -> Result<(FrameWriter, FrameReader), TransportError> {
        let (writer, reader, _) = self.open_stream_with(kind, priority, |_| first).await?;
        Ok((writer, reader))
    }

    /// Like [`Peer::open_stream`], for frames that depend on the protocol version of the
    /// connection. Returns that version with the stream.
    ///
    /// # Errors
    /// As for [`Peer::open_stream`].
    pub async fn open_stream_with(
        &self,
        kind: u8,
        priority: Priority,
        first: impl FnOnce(ProtocolVersion) -> Bytes,
    ) -> Result<(FrameWriter, FrameReader, ProtocolVersion), TransportError> {
        let (live, send, recv) = self.open().await?;
        let permits = match self.header.database {
            GroupId::DEFAULT => &live.long_streams,
            _ => &live.named_streams,
        };
        let Ok(permit) = permits.clone().try_acquire_owned() else {
            let addr = self.link.addr.to_string();
            return Err(TransportError::Overloaded { addr });
        };
        let permit = Arc::new(permit);
        let addr = &self.link.addr;
        let mut writer = FrameWriter::new(send, addr.clone()).with_permit(permit.clone());
        let reader = FrameReader::new(recv, addr.clone(), &[Role::Body]).with_permit(permit);
        writer.set_priority(priority);
        let header = self.header.encode();
        let version = live.identity.version;
        writer
            .send_as(Role::Open, kind, priority, &header, &[first(version)])
            .await?;
        Ok((writer, reader, version))
    }

    async fn admit_request(&self, priority: Priority) -> [Option<OwnedSemaphorePermit>; 2] {
        let own = match (priority, self.header.database) {
            (Priority::Control, _) => return [None, None],
            (_, GroupId::DEFAULT) => None,
            (_, named) => self.link.requests_of(named).acquire_owned().await.ok(),
        };
        let shared = self.link.data_requests.clone().acquire_owned().await;
        [own, shared.ok()]
    }

    /// Opens a stream. If the connection turns out to be dead, reconnects once. This is safe
    /// because nothing has been sent yet.
    async fn open(&self) -> Result<(Live, quinn::SendStream, quinn::RecvStream), TransportError> {
        if self.endpoint.suspends(self.header.database) {
            let reason = "this node has stopped serving".to_owned();
            return Err(unreachable(&self.link.addr, reason));
        }
        let live = self.live().await?;
        if let Ok((send, recv)) = live.connection.open_bi().await {
            return Ok((live, send, recv));
        }
        let live = self.live().await?;
        match live.connection.open_bi().await {
            Ok((send, recv)) => Ok((live, send, recv)),
            Err(error) => Err(TransportError::Unreachable {
                addr: self.link.addr.to_string(),
                reason: error.to_string(),
            }),
        }
    }

    /// Returns the open connection, or the result of one connection attempt shared by all waiters.
    /// The attempt runs in its own task. Otherwise callers with timeouts shorter than a handshake
    /// would keep cancelling each other's attempts.
    async fn live(&self) -> Result<Live, TransportError> {
        let (mut outcome, failure) = {
            let mut state = self.link.state.lock();
            match &*state {
                LinkState::Up(live) if live.connection.close_reason().is_none() => {
                    return Ok(live.clone());
                }
                LinkState::Connecting(outcome, failure) if outcome.has_changed().is_ok() => {
                    (outcome.clone(), failure.clone())
                }
                _ => self.start_attempt(&mut state),
            }
        };
        let finished = outcome.wait_for(Option::is_some);
        let finished = match failure {
            // The peer is probably still down, so the caller does not wait for the whole attempt.
            Some(failure) => timeout(HANDSHAKE_INTERVAL, finished)
                .await
                .map_err(|_| failure)?,
            None => finished.await,
        };
        let finished = finished.ok().and_then(|outcome| outcome.clone());
        let stopped = || {
            unreachable(
                self.addr(),
                "the endpoint's runtime has shut down".to_owned(),
            )
        };
        finished.ok_or_else(stopped)?
    }

    fn start_attempt(
        &self,
        state: &mut LinkState,
    ) -> (watch::Receiver<Outcome>, Option<TransportError>) {
        let failure = match state {
            LinkState::Up(live) => {
                self.endpoint
                    .reconnect_count
                    .fetch_add(1, Ordering::Relaxed);
                let is_silent =
                    live.connection.close_reason() == Some(quinn::ConnectionError::TimedOut);
                let reason = || format!("the connection timed out; {UDP_ADVICE}");
                is_silent.then(|| unreachable(self.addr(), reason()))
            }
            LinkState::Down(failure) => failure.take(),
            LinkState::Connecting(..) | LinkState::Rejected(_) => None,
        };
        let pause = match state {
            LinkState::Rejected(at) => Some(*at + HANDSHAKE_INTERVAL),
            _ => None,
        };
        let (sender, outcome) = watch::channel(None);
        *state = LinkState::Connecting(outcome.clone(), failure.clone());
        let attempt = connect(self.endpoint.clone(), self.link.clone(), sender);
        self.endpoint.runtime.spawn(async move {
            if let Some(end) = pause {
                sleep_until(end).await;
            }
            attempt.await;
        });
        (outcome, failure)
    }
}

/// The connection state for one peer.
pub(super) struct Link {
    addr: Arc<str>,
    expected: Option<u64>,
    state: Mutex<LinkState>,
    /// Whether the current attempt is still waiting for DNS.
    is_resolving: AtomicBool,
    data_requests: Arc<Semaphore>,
    named_requests: Mutex<BTreeMap<u128, Arc<Semaphore>>>,
}

impl Link {
    pub(super) fn new(addr: &str, expected: Option<u64>) -> Self {
        Self {
            addr: addr.into(),
            expected,
            state: Mutex::new(LinkState::Down(None)),
            is_resolving: AtomicBool::new(false),
            data_requests: Arc::new(Semaphore::new(DATA_REQUESTS_MAX)),
            named_requests: Mutex::default(),
        }
    }

    /// The permits of one database. They exist only while it has requests.
    fn requests_of(&self, database: GroupId) -> Arc<Semaphore> {
        let mut all = self.named_requests.lock();
        all.retain(|_, permits| Arc::strong_count(permits) > 1);
        let new = || Arc::new(Semaphore::new(NAMED_REQUESTS_MAX));
        Arc::clone(all.entry(database.0).or_insert_with(new))
    }

    pub(super) fn is_up(&self) -> bool {
        self.live().is_some()
    }

    pub(super) fn addr(&self) -> &str {
        &self.addr
    }

    pub(super) fn connection(&self) -> Option<quinn::Connection> {
        self.live().map(|live| live.connection)
    }

    /// Makes another connection with `config`, and closes it. Only the reply to the hello shows
    /// that the peer has accepted a client's certificate.
    pub(super) async fn try_config(
        &self,
        endpoint: &Arc<EndpointState>,
        config: quinn::ClientConfig,
    ) -> Result<(), TransportError> {
        let hello = hello_for(endpoint, self);
        attempt(endpoint, self, hello, Some(config)).await.map(drop)
    }

    pub(super) fn leads_to(&self, host: &PeerIdentity) -> bool {
        let remote = self.live().map(|live| live.identity);
        remote.is_some_and(|remote| (remote.node, remote.cluster) == (host.node, host.cluster))
    }

    pub(super) fn close_if(&self, reason: &[u8], is_outdated: impl Fn(&PeerIdentity) -> bool) {
        let mut state = self.state.lock();
        if let LinkState::Up(live) = &*state
            && is_outdated(&live.identity)
        {
            live.connection.close(CloseCode::Reassigned.into(), reason);
            *state = LinkState::Down(None);
        }
    }

    /// Reconnects with the current TLS settings. If the peer is still trusted, requests use the old
    /// connection meanwhile, because a heartbeat that waits for a handshake can cause an election.
    pub(super) fn renew(self: Arc<Self>, endpoint: &Arc<EndpointState>) {
        let Some(live) = self.live() else { return };
        let name = endpoint.name_of(&self.addr);
        let side = Side::Server(&name);
        if endpoint
            .verify_peer(&live.connection, &self.addr, side)
            .is_ok()
        {
            let (unobserved, _) = watch::channel(None);
            endpoint
                .runtime
                .spawn(connect(Arc::clone(endpoint), self, unobserved));
        } else {
            *self.state.lock() = LinkState::Down(None);
        }
    }

    fn live(&self) -> Option<Live> {
        match &*self.state.lock() {
            LinkState::Up(live) if live.connection.close_reason().is_none() => Some(live.clone()),
            _ => None,
        }
    }
}

/// The error, if any, says that the peer was last found unreachable.
enum LinkState {
    Connecting(watch::Receiver<Outcome>, Option<TransportError>),
    Down(Option<TransportError>),
    /// Down, because a handshake failed at this time although the peer replied.
    Rejected(Instant),
    Up(Live),
}

type Outcome = Option<Result<Live, TransportError>>;

/// A connection whose hello was accepted.
#[derive(Clone)]
struct Live {
    connection: quinn::Connection,
    identity: PeerIdentity,
    number: u64,
    long_streams: Arc<Semaphore>,
    named_streams: Arc<Semaphore>,
}

fn hello_for(endpoint: &EndpointState, link: &Link) -> Hello {
    Hello {
        versions: endpoint.versions(),
        cluster: endpoint.cluster(),
        node: endpoint.node,
        expected: link.expected,
        role: *endpoint.role.lock(),
    }
}

/// Makes one connection attempt, and another if the node's cluster or its version has changed.
async fn connect(endpoint: Arc<EndpointState>, link: Arc<Link>, sender: watch::Sender<Outcome>) {
    loop {
        let hello = hello_for(&endpoint, &link);
        let mut outcome = attempt(&endpoint, &link, hello, None).await;
        let mut state = link.state.lock();
        // The trusted CAs may have been reloaded during the handshake.
        let name = endpoint.name_of(&link.addr);
        outcome = outcome.and_then(|live| {
            let side = Side::Server(&name);
            endpoint.verify_peer(&live.connection, &link.addr, side)?;
            Ok(live)
        });
        if let Ok(live) = &outcome
            && (endpoint.cluster() != hello.cluster
                || !endpoint.versions().contains(live.identity.version))
        {
            let reason = b"the node's cluster or its version has changed";
            live.connection.close(CloseCode::Reassigned.into(), reason);
            continue;
        }
        if let Err(error @ (TransportError::Rejected { .. } | TransportError::Security { .. })) =
            &outcome
        {
            endpoint.log_rejection(&link.addr, &error.to_string());
        }
        if let Err(error @ TransportError::VersionMismatch { .. }) = &outcome {
            endpoint.report_version_mismatch(&link.addr, error.clone());
        }
        *state = match &outcome {
            Ok(live) => LinkState::Up(live.clone()),
            Err(error @ TransportError::Unreachable { .. }) => LinkState::Down(Some(error.clone())),
            Err(_) => LinkState::Rejected(Instant::now()),
        };
        sender.send_replace(Some(outcome));
        return;
    }
}

/// Resolves the peer's name and connects to one of its addresses.
async fn attempt(
    endpoint: &Arc<EndpointState>,
    link: &Link,
    hello: Hello,
    config: Option<quinn::ClientConfig>,
) -> Result<Live, TransportError> {
    link.is_resolving.store(true, Ordering::Relaxed);
    let addresses = resolve(&endpoint.resolver, &link.addr, |address| {
        endpoint.can_reach(address)
    })
    .await;
    link.is_resolving.store(false, Ordering::Relaxed);
    let handshake = |found| {
        let endpoint = Arc::clone(endpoint);
        let addr = Arc::clone(&link.addr);
        let config = config.clone().unwrap_or_else(|| endpoint.client_config());
        async move { dial(&endpoint, &addr, found, hello, config).await }
    };
    let limit = endpoint.connect_timeout;
    let (connection, identity) = dial_any(&link.addr, addresses?, limit, handshake).await?;
    Ok(Live {
        connection,
        identity,
        number: endpoint.dialed_count.fetch_add(1, Ordering::Relaxed),
        long_streams: Arc::new(Semaphore::new(LONG_STREAMS_MAX as usize)),
        named_streams: Arc::new(Semaphore::new(
            named_streams(endpoint.databases_max()) as usize
        )),
    })
}

/// Performs one handshake and the hello. Returns `None` if the peer does not reply at all.
async fn dial(
    endpoint: &EndpointState,
    addr: &Arc<str>,
    found: SocketAddr,
    hello: Hello,
    config: quinn::ClientConfig,
) -> Result<Option<Dialed>, TransportError> {
    let socket = endpoint.socket();
    let socket =
        socket.ok_or_else(|| unreachable(addr, "this node's endpoint is closed".to_owned()))?;
    let connecting = socket
        .connect_with(config, found, &endpoint.name_of(addr))
        .map_err(|error| unreachable(addr, error.to_string()))?;
    let connection = match connecting.await {
        Ok(connection) => connection,
        Err(quinn::ConnectionError::TimedOut) => return Ok(None),
        Err(error) => return Err(TransportError::connecting(addr, &error)),
    };
    let certified = endpoint.certified(&connection);
    match hello::offer(&connection, addr, hello, certified).await {
        Ok(identity) => Ok(Some((connection, identity))),
        Err(error) => {
            connection.close(CloseCode::Rejected.into(), error.to_string().as_bytes());
            Err(error)
        }
    }
}
