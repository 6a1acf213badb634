//! Reads the body of a call, within limits of size and patience.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use http::header::{CONTENT_LENGTH, EXPECT};
use http::{Request, StatusCode};
use http_body::{Body as _, Frame};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyDataStream, BodyExt, Full, StreamBody};
use tokio::time::timeout;

use crate::server::activity::{Rest, Visit};
use crate::server::budget::{Share, Short};
use crate::server::state::Server;

/// The body of a request or of an answer.
pub(crate) type Body = UnsyncBoxBody<Bytes, BoxError>;
/// The bytes of a body as they come.
pub(crate) type BodyStream = BodyDataStream<Body>;
pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A body that is there already.
pub(crate) fn whole(content: impl Into<Bytes>) -> Body {
    let content = Full::new(content.into());
    content.map_err(|never| match never {}).boxed_unsync()
}

/// A body that is made while it is sent.
pub(crate) fn streamed<E: Into<BoxError>>(
    pieces: impl Stream<Item = Result<Bytes, E>> + Send + 'static,
) -> Body {
    let frames = pieces.map(|piece| piece.map(Frame::data).map_err(Into::into));
    StreamBody::new(frames).boxed_unsync()
}

/// Reserved at most before a byte has arrived, whatever length a client announces.
const RESERVED_BYTES_MAX: usize = 64 * 1024;

/// The unit in which the budget of all bodies is given out.
pub(crate) const UNIT_BYTES: usize = 64 * 1024;

/// So little is not counted: the connection itself takes more.
const FREE_BYTES: usize = 4 * 1024;

/// At least so much of a body, or its end, has to arrive within the pause that is allowed: half a
/// KiB per second, by default.
const PROGRESS_BYTES: usize = 16 * 1024;

/// For so long the rest of a refused body is read and thrown away. A connection closed while the
/// client is still sending is reset, and the client may never see why.
const DISCARD_TIME_MAX: Duration = Duration::from_secs(5);

/// Why a body could not be read.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum BodyError {
    /// The connection broke, or the client broke the protocol.
    #[error("request body could not be read: {0}")]
    Broken(String),
    /// Next to nothing arrived within the time given.
    #[error(
        "request body arrives too slowly: less than {PROGRESS_BYTES} bytes came within {0:?}; \
         send it again, in smaller parts if the network is slow"
    )]
    Slow(Duration),
    /// Too much is held for other calls, or they needed what this one held.
    #[error("too many request bodies at a time; send the request again later")]
    Crowded,
    /// Longer than the limit, in bytes.
    #[error("request body larger than {0} bytes; raise -http-max-body or send smaller batches")]
    TooLarge(usize),
}

impl BodyError {
    /// The status that tells the client.
    pub(crate) fn status(&self) -> StatusCode {
        match self {
            Self::Broken(_) => StatusCode::BAD_REQUEST,
            Self::Crowded => StatusCode::SERVICE_UNAVAILABLE,
            Self::Slow(_) => StatusCode::REQUEST_TIMEOUT,
            Self::TooLarge(_) => StatusCode::PAYLOAD_TOO_LARGE,
        }
    }
}

impl From<Short> for BodyError {
    fn from(_: Short) -> Self {
        Self::Crowded
    }
}

/// Sees to it that a body keeps arriving. Until it is dropped the call can be ended for others.
pub(crate) struct Pace<'a> {
    visit: &'a Visit,
    pause_max: Duration,
    /// What is left of it. Only waiting for the client counts.
    patience: Duration,
    /// What has arrived since it was whole.
    arrived: usize,
    _rest: Rest<'a>,
}

impl<'a> Pace<'a> {
    pub(crate) fn new(visit: &'a Visit, pause_max: Duration) -> Self {
        Self {
            visit,
            pause_max,
            patience: pause_max,
            arrived: 0,
            _rest: visit.rest(),
        }
    }

    /// The next bytes; `None`: that was all.
    pub(crate) async fn next(
        &mut self,
        stream: &mut BodyStream,
    ) -> Result<Option<Bytes>, BodyError> {
        let begun = Instant::now();
        let next = tokio::select! {
            biased;
            () = self.visit.ended() => return Err(BodyError::Crowded),
            next = timeout(self.patience, stream.next()) => next,
        };
        let next = next.map_err(|_| BodyError::Slow(self.pause_max))?;
        let chunk = next
            .transpose()
            .map_err(|error| BodyError::Broken(error.to_string()))?;
        self.patience = self.patience.saturating_sub(begun.elapsed());
        self.arrived += chunk.as_ref().map_or(0, Bytes::len);
        if self.arrived >= PROGRESS_BYTES {
            self.arrived = 0;
            self.patience = self.pause_max;
            self.visit.moved();
        }
        Ok(chunk)
    }
}

/// Reads a whole body. An announced length beyond the limit is refused before anything is kept;
/// the bytes are counted as well, because a chunked body announces nothing. The share of the budget
/// is to be kept as long as what is made of the body. It is taken by what has arrived, not by what
/// was announced: announcing costs a client nothing.
pub(crate) async fn read(
    server: &Server,
    request: Request<Body>,
    bytes_max: usize,
) -> Result<(Vec<u8>, Share), BodyError> {
    let visit = Visit::of(&request);
    let mut share = server
        .bodies
        .share(server.guest(&request), visit.standing());
    let announced = request.headers().get(CONTENT_LENGTH);
    let announced: u64 = announced
        .and_then(|length| length.to_str().ok()?.parse().ok())
        .unwrap_or(0);
    let announced = usize::try_from(announced).unwrap_or(usize::MAX);
    let waits_for_consent = request.headers().contains_key(EXPECT);
    let mut stream = request.into_body().into_data_stream();
    if announced > bytes_max {
        if !waits_for_consent {
            discard(&mut stream).await;
        }
        return Err(BodyError::TooLarge(bytes_max));
    }
    let mut pace = Pace::new(&visit, server.options.body_pause_max);
    let mut bytes = Vec::with_capacity(announced.min(RESERVED_BYTES_MAX));
    let refused = loop {
        let chunk = match pace.next(&mut stream).await {
            Ok(Some(chunk)) => chunk,
            Ok(None) => return Ok((bytes, share)),
            Err(error @ BodyError::Crowded) => break error,
            Err(error) => return Err(error),
        };
        if chunk.len() > bytes_max - bytes.len() {
            break BodyError::TooLarge(bytes_max);
        }
        let length = bytes.len() + chunk.len();
        if length > FREE_BYTES
            && let Err(short) = share.cover(length, UNIT_BYTES).await
        {
            break short.into();
        }
        bytes.extend_from_slice(&chunk);
    };
    // Not kept while the rest is thrown away.
    drop((bytes, share));
    discard(&mut stream).await;
    Err(refused)
}

/// Reads a body that nobody needs, for a while, and returns the request without it. If an answer
/// went out before the body is there the connection would have to end, and a client that is about
/// to use it again would fail.
pub(crate) async fn ignore(request: Request<Body>) -> Request<Body> {
    // Who waits for consent will not send it.
    if request.body().is_end_stream() || request.headers().contains_key(EXPECT) {
        return request;
    }
    let (head, body) = request.into_parts();
    discard(&mut body.into_data_stream()).await;
    Request::from_parts(head, whole(Bytes::new()))
}

/// Reads what is left of a refused body, for a while.
pub(crate) async fn discard(stream: &mut BodyStream) {
    let rest = async { while let Some(Ok(_)) = stream.next().await {} };
    // Running out of time is an end like any other: the answer is the same.
    let _ = timeout(DISCARD_TIME_MAX, rest).await;
}
