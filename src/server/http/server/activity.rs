//! Tracks the activity of a connection, to enforce timeouts and to decide when it is evictable.
//!
//! | State | Timeout |
//! |---|---|
//! | the headers of a request have arrived in part | `header_timeout` |
//! | no request is active, and no data is waiting to be sent | `idle_timeout` |
//! | the client is not reading the response | `write_timeout` |
//!
//! The request body has its own timeout, in [`crate::server::body`]. In HTTP/2, bytes between
//! requests may be control frames, so the header timeout does not apply. An HTTP/2 client can also
//! stall a response through flow control without blocking the socket, so the write timeout also
//! covers the time since a response last made progress.
//!
//! When a [`crate::server::budget`] is exhausted, a connection may be evicted in favour of another.
//! A connection is evictable only while that is harmless: it has no active request, or its requests
//! are only receiving a body, reading from the database, or sending a response.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::header::CONNECTION;
use http::{HeaderValue, Request, Response};
use http_body::{Frame, SizeHint};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use wallaby_runtime::auth::client::Client;

use crate::server::body::{Body, BoxError};
use crate::server::budget::{Budget, ClientId, Exhausted, Lease, LeaseHolder, leased};
use crate::server::options::HttpOptions;
use crate::server::routes::{Endpoint, Route};
use crate::telemetry::otlp::TracedRequest;

/// Becomes `Some` at shutdown, with the deadline for active requests.
pub(crate) type ShutdownSignal = tokio::sync::watch::Receiver<Option<tokio::time::Instant>>;

/// Longer than the `keepalive_timeout` in `manual/proxy.md`.
const DRAIN_IDLE_TIME: Duration = Duration::from_secs(1);

/// The timeout that a connection has exceeded.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(crate) enum ConnectionTimeout {
    #[error("timed out reading the request headers")]
    Header,
    #[error("timed out waiting for the client to read the response")]
    Write,
    #[error("other responses need the memory of this one")]
    CutOff,
    #[error("a new connection needs the slot of this one")]
    Displaced,
    #[error("idle timeout")]
    Idle,
    #[error("the user has lost the permission for the response that was being sent")]
    Revoked,
}

/// The state of one connection, shared by its stream, its requests and its timeout check.
#[derive(Debug)]
pub(crate) struct Activity {
    address: IpAddr,
    holder: Arc<LeaseHolder>,
    /// Charged to the user of the latest request, because a proxy gives all users one address.
    slot: Mutex<Lease>,
    shutdown: ShutdownSignal,
    state: Mutex<ActivityState>,
}

#[derive(Debug)]
struct ActivityState {
    /// The number of active requests, and of those among them whose response has started.
    requests: usize,
    responding: usize,
    /// The number of requests whose body is being read.
    receiving: usize,
    /// The number of requests that can be evicted without harm.
    evictable: usize,
    /// When a request last started, or a request body or response last made progress.
    progressed_at: Instant,
    /// When the last request finished, or when data was last written after that.
    idle_since: Instant,
    head_since: Option<Instant>,
    blocked_since: Option<Instant>,
    is_h2: bool,
    /// A lower bound on the write timeout, which a change feed raises.
    write_timeout_min: Duration,
    downloads: Vec<Download>,
}

/// A streamed response, which ends with its connection if the client loses the permission for it.
#[derive(Debug)]
struct Download {
    /// The `is_evictable` flag of the request, whose address identifies the request.
    request: Arc<AtomicBool>,
    client: Client,
    route: &'static Route,
}

impl Activity {
    /// Starts tracking a newly accepted connection from `address`.
    pub(crate) fn new(
        address: IpAddr,
        holder: Arc<LeaseHolder>,
        slot: Lease,
        shutdown: ShutdownSignal,
    ) -> Arc<Self> {
        let now = Instant::now();
        holder.set_evictable_since(Some(now));
        holder.set_awaits_client(true);
        let state = ActivityState {
            requests: 0,
            responding: 0,
            receiving: 0,
            evictable: 0,
            progressed_at: now,
            idle_since: now,
            head_since: None,
            blocked_since: None,
            is_h2: false,
            write_timeout_min: Duration::ZERO,
            downloads: Vec::new(),
        };
        Arc::new(Self {
            address,
            holder,
            slot: Mutex::new(slot),
            shutdown,
            state: Mutex::new(state),
        })
    }

    /// Records that the TLS handshake negotiated HTTP/2.
    pub(crate) fn set_h2(&self) {
        self.state.lock().is_h2 = true;
    }

    pub(crate) fn is_h2(&self) -> bool {
        self.state.lock().is_h2
    }

    /// Returns the timeout that the connection has exceeded, if any. An evicted connection has a
    /// shorter write timeout for its last response.
    pub(crate) fn expired_timeout(&self, options: &HttpOptions) -> Option<ConnectionTimeout> {
        let state = self.state.lock();
        let write_timeout = if self.holder.is_evicted() {
            options.write_timeout.min(EVICTED_WRITE_TIMEOUT)
        } else {
            options.write_timeout.max(state.write_timeout_min)
        };
        let exceeds = |since: Option<Instant>, max| since.is_some_and(|at| at.elapsed() > max);
        let is_idle = state.requests == 0 && state.blocked_since.is_none();
        let idle_since = is_idle.then_some(state.idle_since);
        let is_stalled = state.is_h2 && state.responding > 0 && state.responding == state.requests;
        let stalled_since = is_stalled.then_some(state.progressed_at);
        let is_unread = exceeds(state.blocked_since.or(stalled_since), REVOKED_FEED_TIMEOUT);
        // A feed that is being read ends by itself, with a message.
        let is_revoked = |download: &Download| {
            (is_unread || download.route.endpoint != Endpoint::Changes)
                && !download.route.permits(&download.client)
        };
        if state.downloads.iter().any(is_revoked) {
            Some(ConnectionTimeout::Revoked)
        } else if self.holder.is_cut_off() {
            Some(ConnectionTimeout::CutOff)
        } else if exceeds(state.head_since, options.header_timeout) {
            Some(ConnectionTimeout::Header)
        } else if exceeds(state.blocked_since, write_timeout)
            || exceeds(stalled_since, write_timeout)
        {
            Some(ConnectionTimeout::Write)
        } else if exceeds(idle_since, options.idle_timeout) {
            Some(ConnectionTimeout::Idle)
        } else {
            None
        }
    }

    /// Completes when the connection is evicted.
    pub(crate) async fn evicted(&self) {
        self.holder.evicted().await;
    }

    pub(crate) fn is_displaced(&self) -> bool {
        self.holder.is_displaced()
    }

    /// Waits for shutdown and returns the deadline for active requests. If the sender has been
    /// dropped, the server has already stopped and the deadline is now.
    pub(crate) async fn shutdown_deadline(&self) -> tokio::time::Instant {
        let mut shutdown = self.shutdown.clone();
        let until = shutdown.wait_for(Option::is_some).await;
        let until = until.ok().and_then(|until| *until);
        until.unwrap_or_else(tokio::time::Instant::now)
    }

    /// Whether the connection must close after the response that is about to be sent.
    fn is_draining(&self) -> bool {
        self.shutdown.borrow().is_some() && !self.is_h2()
    }

    /// Completes when shutdown may close the connection. Unlike HTTP/2, HTTP/1 can announce that
    /// only in a response, and a request that crosses an unannounced close has an unknown outcome.
    /// A connection that was just in use therefore gets time for one more request.
    pub(crate) async fn drained(&self) {
        self.shutdown_deadline().await;
        let idle = match &*self.state.lock() {
            state if state.is_h2 => return,
            state if state.requests > 0 => Duration::ZERO,
            state => state.idle_since.elapsed(),
        };
        tokio::time::sleep(DRAIN_IDLE_TIME.saturating_sub(idle)).await;
    }

    /// Starts a request, which stays active until the returned guard is dropped.
    pub(crate) fn begin_request(self: &Arc<Self>) -> RequestGuard {
        self.update(|state| {
            state.requests += 1;
            state.head_since = None;
            state.progressed_at = Instant::now();
        });
        let context = RequestContext {
            activity: Arc::clone(self),
            is_evictable: Arc::default(),
            traced: None,
        };
        RequestGuard {
            context,
            is_responding: false,
            lease: None,
        }
    }

    fn received(&self) {
        let mut state = self.state.lock();
        if state.requests == 0 && !state.is_h2 && state.head_since.is_none() {
            state.head_since = Some(Instant::now());
        }
    }

    /// Records a successful write or flush.
    fn sent(&self, bytes: usize) {
        self.update(|state| {
            let was_blocked = state.blocked_since.take().is_some();
            if was_blocked || bytes > 0 {
                state.idle_since = Instant::now();
            }
            // In HTTP/2 the bytes may be control frames, which are not progress.
            if bytes > 0 && !state.is_h2 {
                state.progressed_at = state.idle_since;
            }
        });
    }

    fn blocked(&self) {
        let mut state = self.state.lock();
        state.blocked_since.get_or_insert_with(Instant::now);
    }

    /// Updates the state and recomputes whether the connection is evictable.
    fn update(&self, update: impl FnOnce(&mut ActivityState)) {
        let mut state = self.state.lock();
        update(&mut state);
        let awaiting = state.receiving + state.responding;
        self.holder.set_awaits_client(state.requests == awaiting);
        self.holder.set_evictable_since(match state.requests {
            0 => Some(state.idle_since),
            requests => (requests == state.evictable).then_some(state.progressed_at),
        });
    }
}

/// A handler's view of its request and connection. Stored in the request's extensions.
#[derive(Clone, Debug)]
pub(crate) struct RequestContext {
    activity: Arc<Activity>,
    is_evictable: Arc<AtomicBool>,
    /// The trace of the request, if it is sampled.
    pub(crate) traced: Option<Arc<TracedRequest>>,
}

/// Keeps a request evictable until dropped.
pub(crate) struct EvictableGuard<'a> {
    context: &'a RequestContext,
    before: bool,
    is_receiving: bool,
}

impl RequestContext {
    /// Returns the context of a request.
    pub(crate) fn of(request: &Request<Body>) -> Self {
        let context = request.extensions().get().cloned();
        context.expect("the connection adds a context to every request")
    }

    /// The client's IP address.
    pub(crate) fn address(&self) -> IpAddr {
        self.activity.address
    }

    /// The connection's eviction state, which all leases of this request share.
    pub(crate) fn holder(&self) -> &Arc<LeaseHolder> {
        &self.activity.holder
    }

    /// Marks the request as evictable until the guard is dropped. The request must not have changed
    /// anything yet, and the caller must also wait for [`Self::evicted`].
    fn evictable(&self) -> EvictableGuard<'_> {
        EvictableGuard {
            context: self,
            before: self.set_evictable(true),
            is_receiving: false,
        }
    }

    /// Like [`Self::evictable`], for a request that waits for its body.
    pub(crate) fn receiving(&self) -> EvictableGuard<'_> {
        self.activity.update(|state| state.receiving += 1);
        let mut guard = self.evictable();
        guard.is_receiving = true;
        guard
    }

    /// Charges the connection to `user`, or to its address if the request is anonymous.
    pub(crate) fn charge_connection_to(&self, user: Option<&str>) {
        let mut slot = self.activity.slot.lock();
        match (user, slot.client()) {
            (None, ClientId::Address(_)) => {}
            (Some(user), ClientId::User(known)) if user == known => {}
            (Some(user), _) => slot.transfer(ClientId::User(user.to_owned())),
            (None, _) => slot.transfer(ClientId::at(self.address())),
        }
    }

    /// Charges the connection to a named database, until its next request.
    pub(crate) fn charge_connection_to_database(&self, uuid: wallaby_host::DatabaseId) {
        self.activity.slot.lock().transfer(ClientId::Database(uuid));
    }

    /// Marks the request as evictable for the rest of its lifetime.
    pub(crate) fn make_evictable(&self) {
        self.set_evictable(true);
    }

    /// Records that the request body or the response made progress.
    pub(crate) fn record_progress(&self) {
        self.activity
            .update(|state| state.progressed_at = Instant::now());
    }

    /// Completes when the request's connection is evicted.
    pub(crate) async fn evicted(&self) {
        self.activity.evicted().await;
    }

    /// Extends the connection's write timeout, for a client that processes the response as it
    /// arrives. Eviction still applies.
    pub(crate) fn allow_slow_reading(&self) {
        self.activity.state.lock().write_timeout_min = SLOW_READER_WRITE_TIMEOUT;
    }

    /// Closes the connection if `client` may no longer use `route` before the response is sent.
    pub(crate) fn send_while_permitted(&self, client: Client, route: &'static Route) {
        self.activity.state.lock().downloads.push(Download {
            request: Arc::clone(&self.is_evictable),
            client,
            route,
        });
    }

    /// Completes when the server starts to shut down.
    pub(crate) async fn shutdown_started(&self) {
        self.activity.shutdown_deadline().await;
    }

    /// Completes when the server is shutting down and the deadline for requests has passed.
    pub(crate) async fn shutdown_timed_out(&self) {
        tokio::time::sleep_until(self.activity.shutdown_deadline().await).await;
    }

    /// Runs read-only `work` while the request is evictable. Returns `None` on eviction.
    pub(crate) async fn unless_evicted<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let _evictable = self.evictable();
        tokio::select! {
            biased;
            done = work => Some(done),
            () = self.evicted() => None,
        }
    }

    fn set_evictable(&self, is_evictable: bool) -> bool {
        let before = self.is_evictable.swap(is_evictable, Ordering::Relaxed);
        if before != is_evictable {
            self.activity.update(|state| {
                if is_evictable {
                    state.evictable += 1;
                } else {
                    state.evictable -= 1;
                }
            });
        }
        before
    }
}

impl Drop for EvictableGuard<'_> {
    fn drop(&mut self) {
        self.context.set_evictable(self.before);
        if self.is_receiving {
            self.context.activity.update(|state| state.receiving -= 1);
        }
    }
}

/// Counts a request as active until dropped.
pub(crate) struct RequestGuard {
    context: RequestContext,
    is_responding: bool,
    lease: Option<Arc<Lease>>,
}

impl RequestGuard {
    /// Returns the context for the request's handler.
    pub(crate) fn context(&self) -> RequestContext {
        self.context.clone()
    }

    /// Takes one unit of `budget` until the response has been sent.
    pub(crate) fn charge(&mut self, budget: &Budget) -> Result<(), Exhausted> {
        let mut lease = budget.lease_for_same_holder(&self.context.activity.slot.lock());
        lease.acquire(1)?;
        self.lease = Some(Arc::new(lease));
        Ok(())
    }

    /// Moves the guard into the response body, so the request stays active while it is sent.
    pub(crate) fn until_sent(mut self, mut response: Response<Body>) -> Response<Body> {
        if self.context.activity.is_draining() {
            let close = HeaderValue::from_static("close");
            response.headers_mut().insert(CONNECTION, close);
        }
        self.is_responding = true;
        // The handler has finished, so eviction can no longer interrupt a write.
        let was_evictable = self.context.is_evictable.swap(true, Ordering::Relaxed);
        self.context.activity.update(|state| {
            state.evictable += usize::from(!was_evictable);
            state.responding += 1;
            state.progressed_at = Instant::now();
        });
        response.map(|body| {
            TrackedBody {
                body,
                request: self,
            }
            .boxed_unsync()
        })
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        let was_evictable = self.context.is_evictable.swap(false, Ordering::Relaxed);
        self.context.activity.update(|state| {
            state.evictable -= usize::from(was_evictable);
            state.requests -= 1;
            let request = &self.context.is_evictable;
            state
                .downloads
                .retain(|download| !Arc::ptr_eq(&download.request, request));
            state.responding -= usize::from(self.is_responding);
            state.idle_since = if self.is_responding {
                // The final bytes are written right after this, which updates `idle_since` again.
                state.idle_since.max(state.progressed_at)
            } else {
                Instant::now()
            };
        });
    }
}

/// A response body that records its progress and owns the request's guard.
struct TrackedBody {
    body: Body,
    request: RequestGuard,
}

impl http_body::Body for TrackedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        // The last frame is not recorded, because it finishes the request.
        if frame.is_ready() && !self.body.is_end_stream() {
            self.request.context.record_progress();
        }
        let Some(lease) = &self.request.lease else {
            return frame;
        };
        // HTTP/2 buffers a frame until the client's window admits it, which may be never.
        frame.map_ok(|frame| frame.map_data(|data| leased(data, Arc::clone(lease))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A stream that records its reads and writes in an [`Activity`].
pub(crate) struct TrackedStream<S> {
    stream: S,
    activity: Arc<Activity>,
}

impl<S> TrackedStream<S> {
    pub(crate) fn new(stream: S, activity: Arc<Activity>) -> Self {
        Self { stream, activity }
    }

    /// Records the result of a write, flush or shutdown.
    fn track<T>(
        &self,
        written: Poll<io::Result<T>>,
        bytes: impl Fn(&T) -> usize,
    ) -> Poll<io::Result<T>> {
        match &written {
            Poll::Pending => self.activity.blocked(),
            Poll::Ready(Ok(written)) => self.activity.sent(bytes(written)),
            Poll::Ready(Err(_)) => {}
        }
        written
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for TrackedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        if buffer.filled().len() > before {
            self.activity.received();
        }
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TrackedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.track(written, |bytes| *bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(context);
        self.track(flushed, |()| 0)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let closed = Pin::new(&mut self.stream).poll_shutdown(context);
        self.track(closed, |()| 0)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.track(written, |bytes| *bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

/// The kernel reports a socket as writable only after much of its buffer has been sent, which can
/// be hundreds of events. The timeout is finite so that an abandoned feed is closed eventually.
const SLOW_READER_WRITE_TIMEOUT: Duration = Duration::from_secs(60 * 60);

/// Longer than a feed that is being read needs to notice that its permission was revoked.
const REVOKED_FEED_TIMEOUT: Duration = Duration::from_secs(2);

/// The upper bound on the write timeout of an evicted connection.
const EVICTED_WRITE_TIMEOUT: Duration = Duration::from_secs(30);
