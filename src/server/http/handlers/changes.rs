//! `GET /db/changes`, which streams the change feed, and `POST /db/changes/enable` and `disable`.
//!
//! | Parameter | Meaning |
//! |---|---|
//! | `from` | `start`, `now` or a position; the header `Last-Event-ID` overrides it |
//! | `tables=a,b` | only the events of these tables |
//! | `allow_missing` | accept names in `tables` that do not exist; implied by `Last-Event-ID` |
//! | `follow` | wait for commits; the default with `Accept: text/event-stream` |
//! | `int64=string` | write the integers that JavaScript would round as text |
//! | `timeout` | how long to wait for the leader before the response starts |
//!
//! The response body reads the feed only when the connection can take more data, so a slow consumer
//! costs a page of the log, one batch of events and the connection's send buffer. The first two are
//! charged to the response budget, and so is a large row before it is read. A failure after the
//! headers is reported in a last message, with the position to resume from.

mod selection;

use std::convert::Infallible;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use std::vec;

use bytes::Bytes;
use futures_util::stream;
use http::header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode};
use serde_json::json;

use wallaby_archive::timestamp;
use wallaby_replica::{ChangeFeed, Database};
use wallaby_runtime::auth::Credentials;
use wallaby_runtime::requests::RequestError;
use wallaby_runtime::requests::changes::{
    ChangeEvent, Consumer, FeedError, FeedPosition, FeedRequest, FeedStart,
};

use crate::encoding::changes::{FeedFormat, Notice};
use crate::encoding::output::Output;
use crate::server::activity::RequestContext;
use crate::server::body::{Body, streamed};
use crate::server::budget::Lease;
use crate::server::delivery::{CHUNKS_BYTES, UNIT_BYTES};
use crate::server::parameters::Parameters;
use crate::server::respond;
use crate::server::state::Server;
use crate::telemetry::changes::section;

/// A feed that holds less than this is not charged to the response budget.
const UNCHARGED_BYTES: usize = 32 << 10;
/// The approximate size of an event without its values.
const ENVELOPE_BYTES: usize = 256;
/// The time between heartbeats if the position advances without events, and if it does not.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

const EVENT_STREAM: &str = "text/event-stream";
const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
/// Tells nginx to pass on each chunk at once.
const PROXY_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

/// Why the request for a feed is invalid.
#[derive(Debug, thiserror::Error)]
enum InvalidRequest {
    #[error("the parameter `from` is required; pass `start`, `now`, or a position to resume from")]
    StartMissing,
    #[error(
        "{0} cannot be {1:?}; pass the `source.position` of an event or the position of a backup, \
         or use from=start or from=now"
    )]
    Start(&'static str, String),
    #[error("int64 cannot be {0:?}; the only valid value is `string`")]
    Int64(String),
    #[error("there is no parameter `table`; use `tables`, as in tables=a,b")]
    Table,
}

/// Handles `/db/changes`.
pub(crate) async fn feed(
    server: &Server,
    parameters: &Parameters,
    caller: Option<Credentials>,
    request: Request<Body>,
) -> Response<Body> {
    let (start, format) = match parse(parameters, request.headers()) {
        Ok(parsed) => parsed,
        Err(error) => return error_response(StatusCode::BAD_REQUEST, &error.to_string()),
    };
    let context = RequestContext::of(&request);
    let client = server.client_id(&request);
    let follows = parameters
        .switch("follow")
        .unwrap_or(format.is_event_stream);
    let selected = FeedRequest {
        start,
        tables: parameters.tables(),
        follows,
        consumer: Consumer::Client(caller),
        timeout: parameters.timeout,
    };
    let feed = match server.database.changes(selected.clone()).await {
        Ok(feed) => feed,
        Err(error) => return error_response(status(&error), &message(&server.database, &error)),
    };
    let mut lease = server.responses.lease(client, context.holder());
    // A browser reconnects by itself, and must get past a table that has been dropped since.
    let is_resumed = request
        .headers()
        .get(LAST_EVENT_ID)
        .is_some_and(|id| !id.is_empty());
    if !parameters.switch("allow_missing").unwrap_or(is_resumed)
        && let Err(error) = selection::check(&server.database, selected, &mut lease).await
    {
        return error.response(&server.database);
    }
    context.allow_slow_reading();
    let mut sender = FeedSender {
        database: server.database.clone(),
        feed,
        format,
        follows,
        lease,
        context,
        pending: Vec::new().into_iter(),
        output: Output::default(),
        last_sent: None,
    };
    if let Err(error) = charge(&mut sender.lease, &sender.feed, &[]) {
        return error_response(status(&error), &message(&server.database, &error));
    }
    let chunks = stream::unfold(Some(sender), |sender| async move {
        let (chunk, sender) = sender?.next_chunk().await;
        Some((Ok::<_, Infallible>(Bytes::from(chunk)), sender))
    });
    let mut response = Response::new(streamed(chunks));
    let content_type = if format.is_event_stream {
        EVENT_STREAM
    } else {
        "application/x-ndjson"
    };
    for (name, value) in [
        (CONTENT_TYPE, content_type),
        (CACHE_CONTROL, "no-store"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (PROXY_BUFFERING, "no"),
    ] {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    response
}

/// Handles `/db/changes/enable` and `/db/changes/disable`.
pub(crate) async fn set_capture(
    server: &Server,
    is_enabled: bool,
    parameters: &Parameters,
    caller: Option<Credentials>,
) -> Response<Body> {
    let set = server
        .database
        .admin()
        .set_capture(is_enabled, parameters.timeout, caller)
        .await;
    match set.and_then(|()| server.database.monitor().change_status()) {
        Ok(status) => respond::json(StatusCode::OK, json!(section(&status)).to_string()),
        Err(error) => error_response(respond::status(&error), &error.message()),
    }
}

fn parse(
    parameters: &Parameters,
    headers: &HeaderMap,
) -> Result<(FeedStart, FeedFormat), InvalidRequest> {
    // Ignoring this misspelling would send the changes of all tables.
    if parameters.text("table").is_some() {
        return Err(InvalidRequest::Table);
    }
    let resumed = headers.get(LAST_EVENT_ID).filter(|id| !id.is_empty());
    let start = if let Some(id) = resumed {
        let id = String::from_utf8_lossy(id.as_bytes());
        let invalid = |_| InvalidRequest::Start("Last-Event-ID", id.to_string());
        FeedStart::After(id.parse().map_err(invalid)?)
    } else {
        let from = parameters
            .text("from")
            .ok_or(InvalidRequest::StartMissing)?;
        let invalid = |_| InvalidRequest::Start("from", from.to_owned());
        from.parse().map_err(invalid)?
    };
    let quotes_large_integers = match parameters.text("int64") {
        None => false,
        Some("string") => true,
        Some(other) => return Err(InvalidRequest::Int64(other.to_owned())),
    };
    let accepted = headers
        .get_all(ACCEPT)
        .iter()
        .filter_map(|value| value.to_str().ok());
    let mut media_types = accepted.flat_map(|list| list.split([',', ';']));
    let format = FeedFormat {
        is_event_stream: media_types.any(|name| name.trim().eq_ignore_ascii_case(EVENT_STREAM)),
        quotes_large_integers,
    };
    Ok((start, format))
}

/// A feed only reads, so after any failure of this node the consumer can resume on another one.
fn status(error: &FeedError) -> StatusCode {
    match error {
        FeedError::Disabled => StatusCode::CONFLICT,
        FeedError::Gone(_) => StatusCode::GONE,
        FeedError::Request(RequestError::NotPermitted(_)) => StatusCode::UNAUTHORIZED,
        FeedError::Request(_) => StatusCode::SERVICE_UNAVAILABLE,
    }
}

fn message(database: &Database, error: &FeedError) -> String {
    match error {
        FeedError::Request(RequestError::NotPermitted(_)) => {
            "the `changes` permission is missing; grant it in the --auth file of every node"
                .to_owned()
        }
        FeedError::Gone(_) => match database
            .monitor()
            .change_status()
            .ok()
            .and_then(|status| status.oldest_time)
        {
            Some(time) => {
                let time = timestamp::text(time);
                format!("{error}; the oldest change that this node retains was committed at {time}")
            }
            None => error.to_string(),
        },
        _ => error.to_string(),
    }
}

fn error_response(status: StatusCode, message: &str) -> Response<Body> {
    respond::json(status, json!({ "error": message }).to_string())
}

/// Charges the memory that `feed` will hold if the client stops reading after `batch`. It
/// does not wait, because the feed holds some of that memory already.
fn charge(lease: &mut Lease, feed: &ChangeFeed, batch: &[ChangeEvent]) -> Result<(), FeedError> {
    let events = batch
        .iter()
        .map(|event| ENVELOPE_BYTES + event.change.values_bytes());
    let bytes = feed.buffered_bytes() + events.sum::<usize>();
    if bytes < UNCHARGED_BYTES {
        lease.release();
        return Ok(());
    }
    let bytes = (bytes + CHUNKS_BYTES).next_multiple_of(UNIT_BYTES);
    lease.try_cover(bytes).map_err(|_| {
        let reason = "too many large responses and change feeds are waiting for clients to \
            read them; resume later, or on another node";
        RequestError::Busy(reason.to_owned()).into()
    })
}

/// Turns a feed into the chunks of a response body.
struct FeedSender {
    database: Database,
    feed: ChangeFeed,
    format: FeedFormat,
    follows: bool,
    context: RequestContext,
    lease: Lease,
    /// The events that the feed has returned and that are not encoded yet.
    pending: vec::IntoIter<ChangeEvent>,
    /// The events that are encoded at least in part, and not sent yet.
    output: Output,
    /// The time and the position of the last message.
    last_sent: Option<(Instant, FeedPosition)>,
}

impl FeedSender {
    /// Waits for the next chunk. Also returns the sender, unless this chunk is the last.
    async fn next_chunk(mut self) -> (Vec<u8>, Option<Self>) {
        // A consumer that reads as fast as events are encoded must not monopolize this worker.
        tokio::task::consume_budget().await;
        let mut out = Vec::new();
        loop {
            self.encode_pending();
            // Only spilled rows can fail, and a feed has none.
            if let Some(Ok(chunk)) = self.output.next() {
                return (chunk, Some(self));
            }
            let position = self.feed.position();
            if self.is_heartbeat_due(position) {
                self.format.notice(&mut out, Notice::Heartbeat, position);
                self.last_sent = Some((Instant::now(), position));
                return (out, Some(self));
            }
            match self.next_batch().await {
                Ok(Some(events)) => self.pending = events.into_iter(),
                Ok(None) => {
                    self.format
                        .notice(&mut out, Notice::End, self.feed.position());
                    return (out, None);
                }
                Err(error) => {
                    let status = status(&error).as_u16();
                    let message = &message(&self.database, &error);
                    self.format
                        .notice(&mut out, Notice::Error { status, message }, position);
                    return (out, None);
                }
            }
        }
    }

    fn is_heartbeat_due(&self, position: FeedPosition) -> bool {
        self.follows
            && self.last_sent.is_none_or(|(at, sent)| {
                let interval = if sent == position {
                    HEARTBEAT_INTERVAL
                } else {
                    PROGRESS_INTERVAL
                };
                at.elapsed() >= interval
            })
    }

    /// Reads the feed, unless the connection has to close: a graceful close waits for the response
    /// to end. The feed is unusable after an error, because its read may have been cancelled.
    async fn next_batch(&mut self) -> Result<Option<Vec<ChangeEvent>>, FeedError> {
        let error = tokio::select! {
            biased;
            () = self.context.shutdown_started() => {
                RequestError::OutOfService("this node is shutting down".to_owned())
            }
            () = self.context.evicted() => {
                RequestError::Busy(
                    "this node has too many connections or open databases; resume later".to_owned(),
                )
            }
            batch = self.feed.next() => {
                let batch = batch?;
                charge(&mut self.lease, &self.feed, batch.as_deref().unwrap_or_default())?;
                return Ok(batch);
            }
        };
        Err(FeedError::Request(error))
    }

    /// Moves about one chunk of the pending events to the output.
    fn encode_pending(&mut self) {
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        let now_ms = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
        let started = Instant::now();
        while self.output.is_small()
            && let Some(event) = self.pending.next()
        {
            self.last_sent = Some((started, event.position));
            self.format.event(&mut self.output, event, now_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_failures_tell_the_consumer_to_reconnect() {
        for cause in [RequestError::Failed, RequestError::TimedOut] {
            let error = FeedError::Request(cause("the log is unreadable".to_owned()));
            assert_eq!(status(&error), StatusCode::SERVICE_UNAVAILABLE);
        }
    }
}
