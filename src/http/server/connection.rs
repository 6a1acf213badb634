//! One connection, from the handshake to its end.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use http::Request;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::server::activity::{Activity, Noted, Stopping};
use crate::server::budget::{Budget, Guest, Patience, Share, Standing};
use crate::server::router;
use crate::server::state::Server;
use crate::server::tls::H2;

/// What all connections of a server have in common.
pub(crate) struct Connections {
    pub(crate) server: Arc<Server>,
    /// One for each connection that is served.
    places: Budget,
    /// One for each that waits for a place. So those of one client do not keep others from being
    /// accepted, who may well get one.
    entrance: Budget,
    http1: Builder<TokioExecutor>,
    http2: Builder<TokioExecutor>,
}

impl Connections {
    pub(crate) fn new(server: Arc<Server>) -> Arc<Self> {
        let http1 = Builder::new(TokioExecutor::new()).http1_only();
        let mut http2 = Builder::new(TokioExecutor::new()).http2_only();
        // What a client may have under way or cause at a time. The library's own bounds on resets
        // and on continuations hold too.
        http2
            .http2()
            .timer(TokioTimer::new())
            .max_concurrent_streams(STREAMS_MAX)
            .max_header_list_size(HEAD_BYTES_MAX)
            .max_pending_accept_reset_streams(RESETS_MAX)
            .max_local_error_reset_streams(ERRORS_MAX)
            .max_send_buf_size(SEND_BYTES_MAX);
        let patience = Patience {
            others: REST_MIN,
            own: server.options.header_time_max,
        };
        let entrance_patience = Patience {
            others: Duration::ZERO,
            own: Duration::MAX,
        };
        Arc::new(Self {
            places: Budget::new(server.options.connections_max, patience),
            entrance: Budget::new(WAITING_MAX, entrance_patience),
            server,
            http1,
            http2,
        })
    }

    /// Serves one connection; once the server stops, to the end of the call under way.
    pub(crate) async fn serve(
        self: Arc<Self>,
        stream: TcpStream,
        address: IpAddr,
        mut stopping: Stopping,
    ) {
        let standing = Standing::new();
        let admitted = tokio::select! {
            biased;
            admitted = self.admit(address, &standing) => admitted,
            _ = stopping.wait_for(Option::is_some) => None,
        };
        let Some(_place) = admitted else {
            tracing::debug!(%address, "there is no place for an HTTP connection");
            return;
        };
        let activity = Activity::new(address, standing, stopping);
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%error, "an HTTP connection was gone before it was served");
            return;
        }
        let Some(tls) = &self.server.options.tls else {
            return self.exchange(stream, &activity).await;
        };
        let handshake = TlsAcceptor::from(tls.config()).accept(stream);
        match timeout(self.server.options.header_time_max, handshake).await {
            Ok(Ok(stream)) => {
                if stream.get_ref().1.alpn_protocol() == Some(H2) {
                    activity.speaks_h2();
                }
                self.exchange(stream, &activity).await;
            }
            Ok(Err(error)) => tracing::debug!(%error, "a TLS handshake failed"),
            Err(_) => tracing::debug!("a TLS handshake took too long"),
        }
    }

    /// Waits for a place. `None`: there is none, and others who hold less wait for one too.
    async fn admit(&self, address: IpAddr, standing: &Arc<Standing>) -> Option<Share> {
        let guest = Guest::at(address);
        let mut place = self.places.share(guest.clone(), standing);
        if place.take(1).is_ok() {
            return Some(place);
        }
        standing.rest(Some(Instant::now().into_std()));
        let mut waiting = self.entrance.share(guest, standing);
        waiting.take(1).ok()?;
        loop {
            tokio::select! {
                () = standing.ended() => return None,
                () = sleep(ADMISSION_INTERVAL) => {}
            }
            if place.take(1).is_ok() {
                return Some(place);
            }
        }
    }

    /// Requests and responses over a stream that is ready for them.
    async fn exchange(
        &self,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        activity: &Arc<Activity>,
    ) {
        let builder = if activity.is_h2() {
            &self.http2
        } else {
            &self.http1
        };
        let stream = TokioIo::new(Noted::new(stream, Arc::clone(activity)));
        let service = service_fn(|request: Request<Incoming>| {
            let (server, call) = (Arc::clone(&self.server), activity.call());
            async move {
                let mut request = request.map(|body| body.map_err(Into::into).boxed_unsync());
                request.extensions_mut().insert(call.visit());
                let response = router::answer(&server, request).await;
                Ok::<_, Infallible>(call.until_sent(response))
            }
        });
        let connection = builder.serve_connection(stream, service);
        tokio::pin!(connection);
        // Each is looked at only when it is ready, and not whenever a byte arrives.
        let mut ends = FuturesUnordered::from_iter([
            self.overdue(activity).boxed(),
            activity.stops().map(|_| End::Soon).boxed(),
            activity.ended().map(|()| End::Soon).boxed(),
        ]);
        let ended = loop {
            tokio::select! {
                biased;
                ended = connection.as_mut() => break ended,
                Some(end) = ends.next() => match end {
                    End::Now(why) => {
                        tracing::debug!(why, "an HTTP connection is ended");
                        return;
                    }
                    End::Soon => connection.as_mut().graceful_shutdown(),
                },
            }
        };
        if let Err(error) = ended {
            tracing::debug!(%error, "an HTTP connection ended early");
        }
    }

    /// Ready when the connection should end.
    async fn overdue(&self, activity: &Activity) -> End {
        loop {
            sleep(LOOK_INTERVAL).await;
            if let Some(why) = activity.overdue(&self.server.options) {
                return End::Now(why);
            }
        }
    }
}

/// How a connection has to end.
enum End {
    /// At once, and why.
    Now(&'static str),
    /// After the calls that are under way.
    Soon,
}

/// Between two calls a connection that is in use rests for less, mostly.
const REST_MIN: Duration = Duration::from_secs(1);
/// Connections that wait for a place, of all clients.
const WAITING_MAX: usize = 64;
const ADMISSION_INTERVAL: Duration = Duration::from_millis(100);
/// How often a connection is looked at.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// Calls at a time over one HTTP/2 connection, as Go's server has it.
const STREAMS_MAX: u32 = 250;
/// Bytes of the headers of one HTTP/2 request; a statement may be in its path.
const HEAD_BYTES_MAX: u32 = 256 << 10;
/// Calls that a client takes back before they were begun, and errors of its own making.
const RESETS_MAX: usize = 50;
const ERRORS_MAX: usize = 100;
/// Bytes of one HTTP/2 response that wait to be sent.
const SEND_BYTES_MAX: usize = 256 << 10;
