//! What a connection is doing, so that one that does nothing, or too slowly, can be ended.
//!
//! | State | Ends after |
//! |---|---|
//! | some bytes of a request's head have arrived, and not all | `header_time_max` |
//! | no call under way, and nothing on its way out | `idle_time_max` |
//! | the client does not take what is sent to it | `write_pause_max` |
//!
//! The body of a request has its own limit, where it is read. Over HTTP/2 bytes between calls may
//! be anything, so there only the others count; and a client can keep a response back there without
//! keeping the stream, so it is also asked when a response last went on.
//!
//! When something is short a connection may have to end for others ([`crate::server::budget`]). That is
//! harmless while it rests: it has no call, or all it does is to wait for a request's body, to read
//! from the database, or to send what its client does not take.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{Request, Response};
use http_body::{Frame, SizeHint};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::server::body::{Body, BoxError};
use crate::server::budget::Standing;
use crate::server::options::HttpOptions;
use crate::telemetry::otlp::TracedCall;

/// Once the server stops: until when calls under way may finish.
pub(crate) type Stopping = tokio::sync::watch::Receiver<Option<tokio::time::Instant>>;

/// Shared by a connection's stream, its calls, and whoever watches it.
#[derive(Debug)]
pub(crate) struct Activity {
    address: IpAddr,
    standing: Arc<Standing>,
    stopping: Stopping,
    state: Mutex<ActivityState>,
}

#[derive(Debug)]
struct ActivityState {
    /// Calls under way, and those of them whose response has begun.
    calls: usize,
    answering: usize,
    /// Calls that can be ended without harm.
    resting: usize,
    /// When a call last began, or its body or response last went on.
    moved_at: Instant,
    /// When the last call ended, or when the stream last took something after that.
    idle_since: Instant,
    head_since: Option<Instant>,
    blocked_since: Option<Instant>,
    is_h2: bool,
}

impl Activity {
    /// A connection that was just accepted from this address.
    pub(crate) fn new(address: IpAddr, standing: Arc<Standing>, stopping: Stopping) -> Arc<Self> {
        let now = Instant::now();
        standing.rest(Some(now));
        let state = ActivityState {
            calls: 0,
            answering: 0,
            resting: 0,
            moved_at: now,
            idle_since: now,
            head_since: None,
            blocked_since: None,
            is_h2: false,
        };
        Arc::new(Self {
            address,
            standing,
            stopping,
            state: Mutex::new(state),
        })
    }

    /// The protocol was agreed on.
    pub(crate) fn speaks_h2(&self) {
        self.state.lock().is_h2 = true;
    }

    pub(crate) fn is_h2(&self) -> bool {
        self.state.lock().is_h2
    }

    /// Why the connection should end now, if it should. One that has to make room for others has
    /// no time left for a client that does not take its last answer.
    pub(crate) fn overdue(&self, options: &HttpOptions) -> Option<&'static str> {
        let state = self.state.lock();
        let write_pause_max = if self.standing.has_ended() {
            options.write_pause_max.min(LAST_PAUSE_MAX)
        } else {
            options.write_pause_max
        };
        let longer = |since: Option<Instant>, max| since.is_some_and(|at| at.elapsed() > max);
        let is_idle = state.calls == 0 && state.blocked_since.is_none();
        let idle_since = is_idle.then_some(state.idle_since);
        let is_held = state.is_h2 && state.answering > 0 && state.answering == state.calls;
        let held_since = is_held.then_some(state.moved_at);
        if longer(state.head_since, options.header_time_max) {
            Some("the head of a request did not arrive in time")
        } else if longer(state.blocked_since, write_pause_max)
            || longer(held_since, write_pause_max)
        {
            Some("the client does not read what it is sent")
        } else if longer(idle_since, options.idle_time_max) {
            Some("idle for too long")
        } else {
            None
        }
    }

    /// Ready once the connection has to make room for others.
    pub(crate) async fn ended(&self) {
        self.standing.ended().await;
    }

    /// Waits until the server stops, and returns how long calls may go on. A sender that is gone
    /// means that it has stopped.
    pub(crate) async fn stops(&self) -> tokio::time::Instant {
        let mut stopping = self.stopping.clone();
        let until = stopping.wait_for(Option::is_some).await;
        let until = until.ok().and_then(|until| *until);
        until.unwrap_or_else(tokio::time::Instant::now)
    }

    /// A call begins; it lasts until what is returned is dropped.
    pub(crate) fn call(self: &Arc<Self>) -> Call {
        self.change(|state| {
            state.calls += 1;
            state.head_since = None;
            state.moved_at = Instant::now();
        });
        let visit = Visit {
            activity: Arc::clone(self),
            rests: Arc::default(),
            traced: None,
        };
        Call {
            visit,
            is_answering: false,
        }
    }

    fn received(&self) {
        let mut state = self.state.lock();
        if state.calls == 0 && !state.is_h2 && state.head_since.is_none() {
            state.head_since = Some(Instant::now());
        }
    }

    /// Something was sent, or everything is out.
    fn sent(&self, bytes: usize) {
        self.change(|state| {
            let was_blocked = state.blocked_since.take().is_some();
            if was_blocked || bytes > 0 {
                state.idle_since = Instant::now();
            }
            // Over HTTP/2 it may be anything.
            if bytes > 0 && !state.is_h2 {
                state.moved_at = state.idle_since;
            }
        });
    }

    fn blocked(&self) {
        let mut state = self.state.lock();
        state.blocked_since.get_or_insert_with(Instant::now);
    }

    /// Changes the state, and takes note of whether the connection rests then.
    fn change(&self, change: impl FnOnce(&mut ActivityState)) {
        let mut state = self.state.lock();
        change(&mut state);
        self.standing.rest(match state.calls {
            0 => Some(state.idle_since),
            calls => (calls == state.resting).then_some(state.moved_at),
        });
    }
}

/// A call, for those who serve it.
#[derive(Clone, Debug)]
pub(crate) struct Visit {
    activity: Arc<Activity>,
    rests: Arc<AtomicBool>,
    /// If the call is traced.
    pub(crate) traced: Option<Arc<TracedCall>>,
}

/// The call rests until this is dropped.
pub(crate) struct Rest<'a> {
    visit: &'a Visit,
    before: bool,
}

impl Visit {
    /// That of a request.
    pub(crate) fn of(request: &Request<Body>) -> Self {
        let visit = request.extensions().get().cloned();
        visit.expect("requests come over connections, which add it")
    }

    /// Where the client calls from.
    pub(crate) fn address(&self) -> IpAddr {
        self.activity.address
    }

    /// Whether its connection rests and ends: so does whatever the call takes a share of.
    pub(crate) fn standing(&self) -> &Arc<Standing> {
        &self.activity.standing
    }

    /// The call can be ended without harm until the returned value is dropped: nothing was changed
    /// yet, or nothing will be. Who says so waits for [`Self::ended`] beside it.
    pub(crate) fn rest(&self) -> Rest<'_> {
        Rest {
            visit: self,
            before: self.set_rest(true),
        }
    }

    /// The call can be ended without harm from now on.
    pub(crate) fn rest_to_the_end(&self) {
        self.set_rest(true);
    }

    /// The body of the request went on.
    pub(crate) fn moved(&self) {
        self.activity
            .change(|state| state.moved_at = Instant::now());
    }

    /// Ready once the call has to make room for others.
    pub(crate) async fn ended(&self) {
        self.activity.ended().await;
    }

    /// Ready when the call has no time left, because the server stops.
    pub(crate) async fn late(&self) {
        tokio::time::sleep_until(self.activity.stops().await).await;
    }

    /// Does what changes nothing; `None`: it had to make room for others.
    pub(crate) async fn unless_ended<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let _rest = self.rest();
        tokio::select! {
            biased;
            done = work => Some(done),
            () = self.ended() => None,
        }
    }

    fn set_rest(&self, rests: bool) -> bool {
        let before = self.rests.swap(rests, Ordering::Relaxed);
        if before != rests {
            self.activity.change(|state| {
                if rests {
                    state.resting += 1;
                } else {
                    state.resting -= 1;
                }
            });
        }
        before
    }
}

impl Drop for Rest<'_> {
    fn drop(&mut self) {
        self.visit.set_rest(self.before);
    }
}

/// A call under way.
#[derive(Debug)]
pub(crate) struct Call {
    visit: Visit,
    is_answering: bool,
}

impl Call {
    /// For those who serve it.
    pub(crate) fn visit(&self) -> Visit {
        self.visit.clone()
    }

    /// Lasts until the response is handed over to be sent.
    pub(crate) fn until_sent(mut self, response: Response<Body>) -> Response<Body> {
        self.is_answering = true;
        // Whatever was to be done is done.
        let rested = self.visit.rests.swap(true, Ordering::Relaxed);
        self.visit.activity.change(|state| {
            state.resting += usize::from(!rested);
            state.answering += 1;
            state.moved_at = Instant::now();
        });
        response.map(|body| Answering { body, call: self }.boxed_unsync())
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let rested = self.visit.rests.swap(false, Ordering::Relaxed);
        self.visit.activity.change(|state| {
            state.resting -= usize::from(rested);
            state.calls -= 1;
            state.answering -= usize::from(self.is_answering);
            state.idle_since = if self.is_answering {
                // The last of the answer is sent right after this, which is noted as well.
                state.idle_since.max(state.moved_at)
            } else {
                Instant::now()
            };
        });
    }
}

/// The body of a response, and the call that it ends.
struct Answering {
    body: Body,
    call: Call,
}

impl http_body::Body for Answering {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        // The last frame is the end of the call.
        if frame.is_ready() && !self.body.is_end_stream() {
            self.call.visit.moved();
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A connection's stream that notes what passes.
pub(crate) struct Noted<S> {
    stream: S,
    activity: Arc<Activity>,
}

impl<S> Noted<S> {
    pub(crate) fn new(stream: S, activity: Arc<Activity>) -> Self {
        Self { stream, activity }
    }

    /// Notes an attempt to write so many bytes, or to flush.
    fn noted<T>(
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

impl<S: AsyncRead + Unpin> AsyncRead for Noted<S> {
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

impl<S: AsyncWrite + Unpin> AsyncWrite for Noted<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.noted(written, |bytes| *bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(context);
        self.noted(flushed, |()| 0)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let ended = Pin::new(&mut self.stream).poll_shutdown(context);
        self.noted(ended, |()| 0)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.noted(written, |bytes| *bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

/// How long a client that has to make room for others may take nothing of its last answer.
const LAST_PAUSE_MAX: Duration = Duration::from_secs(30);
