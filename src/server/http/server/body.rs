//! Body types, and reading of request bodies within a size limit and a timeout.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{FutureExt, Stream, StreamExt};
use http::header::{CONTENT_LENGTH, EXPECT};
use http::{Request, StatusCode};
use http_body::{Body as _, Frame};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyDataStream, BodyExt, Full, StreamBody};
use tokio::time::timeout;

use crate::encoding::request::ValueCounter;
use crate::server::activity::{EvictableGuard, RequestContext};
use crate::server::budget::{Exhausted, Lease};
use crate::server::state::Server;

/// The body of a request or response.
pub(crate) type Body = UnsyncBoxBody<Bytes, BoxError>;
/// A body as a stream of byte chunks.
pub(crate) type BodyStream = BodyDataStream<Body>;
pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Creates a body from bytes in memory.
pub(crate) fn full(content: impl Into<Bytes>) -> Body {
    let content = Full::new(content.into());
    content.map_err(|never| match never {}).boxed_unsync()
}

/// Creates a body that is produced while it is sent.
pub(crate) fn streamed<E: Into<BoxError>>(
    chunks: impl Stream<Item = Result<Bytes, E>> + Send + 'static,
) -> Body {
    let frames = chunks.map(|chunk| chunk.map(Frame::data).map_err(Into::into));
    StreamBody::new(frames).boxed_unsync()
}

/// Keeps `resource` until a body has been sent or discarded.
pub(crate) fn holding(body: Body, resource: impl Send + 'static) -> Body {
    // Unlike `map_frame`, this preserves the length of the body.
    let body = body.map_err(move |error| {
        let _held = &resource;
        error
    });
    body.boxed_unsync()
}

/// The most memory allocated before any data arrives, regardless of `Content-Length`.
const RESERVED_BYTES_MAX: usize = 64 * 1024;

/// The granularity of leases on the body budget.
pub(crate) const UNIT_BYTES: usize = 16 * 1024;

/// Bodies up to this size are not charged to the budget; the connection itself uses more memory.
pub(crate) const FREE_BYTES: usize = 4 * 1024;

/// A JSON value takes as much memory once parsed as this many bytes of a string do.
const VALUE_BYTES: usize = 48;

/// This many bytes, or the end of the body, must arrive within each read timeout. By default that
/// is about 0.5 KiB per second.
const PROGRESS_BYTES: usize = 16 * 1024;

/// How long the rest of a rejected body is read and discarded. Closing a connection while the
/// client is still sending resets it, and the client may never see the error response.
const DISCARD_TIME_MAX: Duration = Duration::from_secs(5);

/// Why a body could not be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BodyError {
    /// The connection failed, or the client violated the protocol.
    #[error("cannot read the request body: {0}")]
    Read(BoxError),
    /// Fewer than `PROGRESS_BYTES` arrived within this timeout.
    #[error(
        "timed out reading the request body: fewer than {PROGRESS_BYTES} bytes arrived in {0:?}; \
         retry, with smaller requests if the network is slow"
    )]
    Timeout(Duration),
    /// The body budget is exhausted, or this request was evicted from it.
    #[error("too many request bodies at a time; send the request again later")]
    Overloaded,
    /// The body exceeds this limit in bytes.
    #[error("request body larger than {0} bytes; raise --http-max-body or send smaller batches")]
    TooLarge(usize),
    /// The parsed body would exceed the whole budget, which holds this many values.
    #[error("more than {0} values in one request; send smaller batches, or raise --memory-limit")]
    TooManyValues(usize),
}

impl BodyError {
    /// The HTTP status for this error.
    pub(crate) fn status(&self) -> StatusCode {
        match self {
            Self::Read(_) => StatusCode::BAD_REQUEST,
            Self::Overloaded => StatusCode::SERVICE_UNAVAILABLE,
            Self::Timeout(_) => StatusCode::REQUEST_TIMEOUT,
            Self::TooLarge(_) | Self::TooManyValues(_) => StatusCode::PAYLOAD_TOO_LARGE,
        }
    }
}

impl From<Exhausted> for BodyError {
    fn from(_: Exhausted) -> Self {
        Self::Overloaded
    }
}

/// Enforces a minimum transfer rate on a request body. The request is evictable while this exists.
pub(crate) struct ProgressTimer<'a> {
    context: &'a RequestContext,
    timeout: Duration,
    /// The unused part of `timeout`. Only time spent waiting for the client counts.
    remaining: Duration,
    /// The bytes received since the timeout was last reset.
    arrived: usize,
    _evictable: EvictableGuard<'a>,
}

impl<'a> ProgressTimer<'a> {
    pub(crate) fn new(context: &'a RequestContext, timeout: Duration) -> Self {
        Self {
            context,
            timeout,
            remaining: timeout,
            arrived: 0,
            _evictable: context.receiving(),
        }
    }

    /// Reads the next chunk. Returns `None` at the end of the body.
    pub(crate) async fn next(
        &mut self,
        stream: &mut BodyStream,
    ) -> Result<Option<Bytes>, BodyError> {
        if self.context.holder().is_evicted() {
            return Err(BodyError::Overloaded);
        }
        // A small body arrives with its header, and then needs neither a clock nor a timer.
        let next = match stream.next().now_or_never() {
            Some(next) => next,
            None => Box::pin(self.wait(stream)).await?,
        };
        let chunk = next.transpose().map_err(BodyError::Read)?;
        self.arrived += chunk.as_ref().map_or(0, Bytes::len);
        if self.arrived >= PROGRESS_BYTES {
            self.arrived = 0;
            self.remaining = self.timeout;
            self.context.record_progress();
        }
        Ok(chunk)
    }

    async fn wait(
        &mut self,
        stream: &mut BodyStream,
    ) -> Result<Option<Result<Bytes, BoxError>>, BodyError> {
        let started = Instant::now();
        let next = tokio::select! {
            biased;
            () = self.context.evicted() => return Err(BodyError::Overloaded),
            next = timeout(self.remaining, stream.next()) => next,
        };
        self.remaining = self.remaining.saturating_sub(started.elapsed());
        next.map_err(|_| BodyError::Timeout(self.timeout))
    }
}

/// Reads a whole body of at most `bytes_max` bytes.
///
/// An excessive `Content-Length` is rejected before any data is buffered. The received bytes are
/// counted too, because a chunked body declares no length. The lease covers the bytes received, not
/// the declared length, which a client can inflate at no cost. Many small values count as more than
/// their bytes. The caller must keep the lease as long as it holds data derived from the body.
pub(crate) async fn read(
    server: &Server,
    request: Request<Body>,
    bytes_max: usize,
) -> Result<(Vec<u8>, Lease), BodyError> {
    let context = RequestContext::of(&request);
    let mut lease = server
        .bodies
        .lease(server.client_id(&request), context.holder());
    let announced = request.headers().get(CONTENT_LENGTH);
    let announced: u64 = announced
        .and_then(|length| length.to_str().ok()?.parse().ok())
        .unwrap_or(0);
    let announced = usize::try_from(announced).unwrap_or(usize::MAX);
    let expects_continue = request.headers().contains_key(EXPECT);
    let mut stream = request.into_body().into_data_stream();
    if announced > bytes_max {
        if !expects_continue {
            discard(&mut stream).await;
        }
        return Err(BodyError::TooLarge(bytes_max));
    }
    let mut progress = ProgressTimer::new(&context, server.options.body_read_timeout);
    let mut bytes = Vec::with_capacity(announced.min(RESERVED_BYTES_MAX));
    let mut counter = ValueCounter::default();
    let values_max = server.options.body_bytes_total_max / VALUE_BYTES;
    let rejection = loop {
        let chunk = match progress.next(&mut stream).await {
            Ok(Some(chunk)) => chunk,
            Ok(None) => return Ok((bytes, lease)),
            Err(error @ BodyError::Overloaded) => break error,
            Err(error) => return Err(error),
        };
        if chunk.len() > bytes_max - bytes.len() {
            break BodyError::TooLarge(bytes_max);
        }
        let length = bytes.len() + chunk.len();
        let values = counter.count(&chunk);
        if values > values_max {
            break BodyError::TooManyValues(values_max);
        }
        let charged = length.max(values * VALUE_BYTES);
        if charged > FREE_BYTES
            && let Err(exhausted) = lease.cover(charged, UNIT_BYTES).await
        {
            break exhausted.into();
        }
        bytes.extend_from_slice(&chunk);
    };
    // Release the memory before spending time on the rest of the body.
    drop((bytes, lease));
    discard(&mut stream).await;
    Err(rejection)
}

/// Discards an unneeded body for a limited time and returns the request without it. Responding
/// before the body has arrived would force the connection to close, and fail a client that is about
/// to reuse it.
pub(crate) async fn ignore(request: Request<Body>) -> Request<Body> {
    // A client that waits for `100 Continue` will not send the body.
    if request.body().is_end_stream() || request.headers().contains_key(EXPECT) {
        return request;
    }
    let context = RequestContext::of(&request);
    let _receiving = context.receiving();
    let (head, body) = request.into_parts();
    discard(&mut body.into_data_stream()).await;
    Request::from_parts(head, full(Bytes::new()))
}

/// Reads and discards the rest of a body, for at most `DISCARD_TIME_MAX`.
pub(crate) async fn discard(stream: &mut BodyStream) {
    let rest = async { while let Some(Ok(_)) = stream.next().await {} };
    // A timeout does not change the response.
    let _ = timeout(DISCARD_TIME_MAX, rest).await;
}
