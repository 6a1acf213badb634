//! Serves one HTTP connection: admission, TLS handshake, requests, timeouts and shutdown.

use std::convert::Infallible;
use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use http::{Request, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsAcceptor;

use wallaby_host::{DatabaseError, DatabaseGuard, DatabaseRecord, Location};

use crate::hrana::unsupported;
use crate::server::activity::{Activity, ConnectionTimeout, ShutdownSignal, TrackedStream};
use crate::server::budget::{Budget, ClientId, EvictionDelay, Lease, LeaseHolder, Resource};
use crate::server::repoll::Repolled;
use crate::server::state::Server;
use crate::server::tls::H2;
use crate::server::tunnel::{Opening, Tunnel};
use crate::server::{respond, router};

/// The state shared by all connections of a server.
pub(crate) struct Connections {
    pub(crate) server: Arc<Server>,
    /// One unit per connection being served.
    slots: Budget,
    /// One unit per connection waiting for a slot. The limit keeps one client's waiting connections
    /// from crowding out other clients, which may be entitled to a slot.
    backlog: Budget,
    /// One unit per active HTTP/2 request, which takes about as much memory as a connection.
    streams: Budget,
    http1: http1::Builder,
    http2: http2::Builder<TokioExecutor>,
}

impl Connections {
    pub(crate) fn new(server: Arc<Server>) -> Arc<Self> {
        let mut http1 = http1::Builder::new();
        http1.max_buf_size(BUFFER_BYTES_MAX);
        let mut http2 = http2::Builder::new(TokioExecutor::new());
        // Limit the concurrent work that one client can cause. The `h2` crate's own limits on
        // resets and CONTINUATION frames apply too.
        http2
            .timer(TokioTimer::new())
            .max_concurrent_streams(STREAMS_MAX)
            .max_header_list_size(HEAD_BYTES_MAX)
            .max_pending_accept_reset_streams(RESETS_MAX)
            .max_local_error_reset_streams(ERRORS_MAX)
            .max_send_buf_size(SEND_BYTES_MAX);
        let delay = EvictionDelay {
            other_client: IDLE_EVICTION_DELAY,
            same_client: server.options.header_timeout,
            stalled: Duration::MAX,
        };
        let backlog_delay = EvictionDelay {
            other_client: Duration::ZERO,
            same_client: Duration::MAX,
            stalled: Duration::MAX,
        };
        // One connection can have all its streams without the reserve.
        let streams_max = server.options.connections_max.max(2 * STREAMS_MAX as usize);
        Arc::new(Self {
            slots: Budget::new(server.options.connections_max, delay),
            backlog: Budget::new(BACKLOG_MAX, backlog_delay),
            streams: Budget::of(Resource::Responses, streams_max, delay),
            server,
            http1,
            http2,
        })
    }

    /// Serves one connection until it closes. At shutdown, active requests are completed first.
    pub(crate) async fn serve(
        self: Arc<Self>,
        stream: TcpStream,
        address: IpAddr,
        mut shutdown: ShutdownSignal,
    ) {
        let holder = LeaseHolder::new();
        let admitted = tokio::select! {
            biased;
            admitted = self.admit(ClientId::at(address), &holder) => admitted,
            _ = shutdown.wait_for(Option::is_some) => None,
        };
        let Some(slot) = admitted else {
            tracing::debug!(%address, "HTTP connection rejected: connection limit reached");
            return;
        };
        let activity = Activity::new(address, holder, slot, shutdown);
        let limited = wallaby_platform::limit_unsent_bytes(stream.as_fd(), UNSENT_BYTES_MAX);
        if let Err(error) = limited.and(stream.set_nodelay(true)) {
            tracing::debug!(%error, "HTTP connection closed before it was served");
            return;
        }
        let Some(tls) = &self.server.options.tls else {
            return self.serve_stream(stream, &activity, None).await;
        };
        let handshake = TlsAcceptor::from(tls.config()).accept(stream);
        let handshake = tokio::select! {
            handshake = timeout(self.server.options.header_timeout, handshake) => handshake,
            () = activity.evicted() => return,
        };
        match handshake {
            Ok(Ok(stream)) => {
                if stream.get_ref().1.alpn_protocol() == Some(H2) {
                    activity.set_h2();
                }
                self.serve_stream(stream, &activity, None).await;
            }
            Ok(Err(error)) => tracing::debug!(%error, "TLS handshake failed"),
            Err(_) => tracing::debug!("TLS handshake timed out"),
        }
    }

    /// Serves a request that another node forwards, if this node holds its database.
    pub(crate) async fn serve_tunnel(
        self: Arc<Self>,
        opening: Opening,
        tunnel: Tunnel,
        shutdown: ShutdownSignal,
    ) {
        let holder = LeaseHolder::new();
        let databases = self.server.host.databases();
        let refusal = |reason: &str| DatabaseError::Unavailable(reason.to_owned());
        let admission = async {
            let location = databases.locate(opening.database).await?;
            let record = databases.catalog().by_uuid(opening.database);
            let (Location::Here(guard), Some(record)) = (location, record) else {
                return Err(refusal("it has no replica"));
            };
            match self.admit(ClientId::Database(record.uuid), &holder).await {
                Some(_) if shutdown.borrow().is_some() => Err(refusal("it is shutting down")),
                Some(slot) => Ok((slot, record, guard)),
                None => Err(refusal("it has too many connections")),
            }
        };
        let Some((tunnel, (slot, record, guard))) = tunnel.accept(admission).await else {
            return;
        };
        let activity = Activity::new(opening.client, holder, slot, shutdown);
        let (stream, relaying) = tunnel.connect();
        tokio::pin!(relaying);
        tokio::select! {
            () = &mut relaying => {}
            () = self.serve_stream(stream, &activity, Some((record, guard))) => {
                // The end of the response may still be on its way.
                drop(activity);
                let _ = timeout(self.server.options.write_timeout, relaying).await;
            }
        }
    }

    /// Waits for a connection slot. Returns `None` if this connection is evicted from the backlog,
    /// or if the backlog is full and no connection can be displaced.
    async fn admit(&self, client: ClientId, holder: &Arc<LeaseHolder>) -> Option<Lease> {
        let mut slot = self.slots.lease(client.clone(), holder);
        if slot.acquire(1).is_ok() {
            return Some(slot);
        }
        holder.set_evictable_since(Some(Instant::now().into_std()));
        let mut waiting = self.backlog.lease(client, holder);
        if waiting.acquire(1).is_err() {
            // The user is not known yet, and may not be the one that has filled the backlog.
            return slot.displace(1).ok().map(|()| slot);
        }
        loop {
            tokio::select! {
                () = holder.evicted() => return None,
                () = sleep(ADMISSION_INTERVAL) => {}
            }
            if slot.acquire(1).is_ok() {
                return Some(slot);
            }
        }
    }

    /// Serves requests on an established stream. `forwarded` is the database of a tunnel, whose
    /// record and guard become extensions of the request.
    async fn serve_stream(
        &self,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        activity: &Arc<Activity>,
        forwarded: Option<(Arc<DatabaseRecord>, DatabaseGuard)>,
    ) {
        let is_websocket = AtomicBool::new(false);
        let stream = TokioIo::new(TrackedStream::new(stream, Arc::clone(activity)));
        let service = service_fn(|mut request: Request<Incoming>| {
            if let Some((record, guard)) = &forwarded {
                request.extensions_mut().insert(Arc::clone(record));
                request.extensions_mut().insert(guard.clone());
            }
            let server = Arc::clone(&self.server);
            let mut guard = activity.begin_request();
            let is_admitted = !activity.is_h2() || guard.charge(&self.streams).is_ok();
            let upgrade = unsupported::accept_websocket(request.headers()).map(Box::new);
            is_websocket.store(upgrade.is_some(), Ordering::Relaxed);
            async move {
                if let Some(response) = upgrade {
                    return Ok(guard.until_sent(*response));
                }
                if !is_admitted {
                    // A body would keep the stream in memory until the client reads it.
                    let busy = respond::json(StatusCode::SERVICE_UNAVAILABLE, "");
                    return Ok(guard.until_sent(busy));
                }
                let mut request = request.map(|body| body.map_err(Into::into).boxed_unsync());
                request.extensions_mut().insert(guard.context());
                let response = router::handle(&server, request).await;
                Ok::<_, Infallible>(guard.until_sent(response))
            }
        });
        if activity.is_h2() {
            let connection = pin!(self.http2.serve_connection(stream, service));
            return self
                .drive(connection, activity, http2::Connection::graceful_shutdown)
                .await;
        }
        let mut connection = self.http1.serve_connection(stream, service);
        self.drive(
            Pin::new(&mut connection),
            activity,
            http1::Connection::graceful_shutdown,
        )
        .await;
        if is_websocket.load(Ordering::Relaxed) {
            let closing = unsupported::close_websocket(connection.into_parts().io.into_inner());
            drop(timeout(WEBSOCKET_CLOSE_TIMEOUT, Box::pin(closing)).await);
        }
    }

    /// Polls a connection until it ends or must be closed.
    async fn drive<C: Future<Output = hyper::Result<()>>>(
        &self,
        mut connection: Pin<&mut C>,
        activity: &Activity,
        shut_down: fn(Pin<&mut C>),
    ) {
        // `FuturesUnordered` polls each signal only when it is woken, not on every received byte.
        let mut close_signals = FuturesUnordered::from_iter([
            self.timed_out(activity).boxed(),
            activity.drained().map(|()| Close::Graceful).boxed(),
            Self::evicted(activity).boxed(),
        ]);
        let result = loop {
            tokio::select! {
                biased;
                result = Repolled::new(connection.as_mut()) => break result,
                Some(close) = close_signals.next() => match close {
                    Close::Now(reason) => {
                        tracing::debug!(%reason, "closing HTTP connection");
                        return;
                    }
                    Close::Graceful => shut_down(connection.as_mut()),
                },
            }
        };
        if let Err(error) = result {
            tracing::debug!(%error, "HTTP connection failed");
        }
    }

    /// Completes when the connection is evicted. Displacement has no delay that would limit its
    /// rate, so displaced connections must not linger.
    async fn evicted(activity: &Activity) -> Close {
        activity.evicted().await;
        if activity.is_displaced() {
            Close::Now(ConnectionTimeout::Displaced)
        } else {
            Close::Graceful
        }
    }

    /// Completes when the connection exceeds one of its timeouts.
    async fn timed_out(&self, activity: &Activity) -> Close {
        loop {
            sleep(TIMEOUT_CHECK_INTERVAL).await;
            if let Some(reason) = activity.expired_timeout(&self.server.options) {
                return Close::Now(reason);
            }
        }
    }
}

/// How to close a connection.
enum Close {
    /// Immediately, because of this timeout.
    Now(ConnectionTimeout),
    /// After the active requests have completed.
    Graceful,
}

/// A connection in active use is rarely idle for this long between requests.
const IDLE_EVICTION_DELAY: Duration = Duration::from_secs(1);
/// The maximum number of connections waiting for a slot, across all clients.
const BACKLOG_MAX: usize = 64;
const WEBSOCKET_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
const ADMISSION_INTERVAL: Duration = Duration::from_millis(100);
/// How often a connection is checked for expired timeouts.
const TIMEOUT_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Concurrent requests per HTTP/2 connection: the least that RFC 9113 recommends.
const STREAMS_MAX: u32 = 100;
/// The header size limit of an HTTP/2 request. Generous because the URL may contain a statement.
const HEAD_BYTES_MAX: u32 = 256 << 10;
/// Limits on streams that a client resets before they are accepted, and on its protocol errors.
const RESETS_MAX: usize = 50;
const ERRORS_MAX: usize = 100;
/// The send buffer of one HTTP/2 response.
const SEND_BYTES_MAX: usize = 64 << 10;
/// Each of an HTTP/1 connection's two buffers. It must hold a request's headers and its URL, which
/// can have 64 KiB.
const BUFFER_BYTES_MAX: usize = 96 << 10;
/// The bytes that the kernel buffers for a client beyond those in flight.
const UNSENT_BYTES_MAX: u32 = 128 << 10;
