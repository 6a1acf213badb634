//! Spans of HTTP requests. A request with a `traceparent` header is traced if its client samples
//! it. Of the other requests that can write, two per second are traced.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use http::{Request, StatusCode};
use opentelemetry_proto::tonic::trace::v1::{Span, Status, span::SpanKind, status};
use parking_lot::Mutex;

use super::trace_context::Parent;
use super::values::{SAMPLED, attribute, number, unix_ns};
use crate::server::body::Body;
use crate::server::options::HttpOptions;
use crate::server::routes::{self, Endpoint};
use wallaby_runtime::memory::bounded_queue::BoundedQueue;
use wallaby_sql::RequestKind;
use wallaby_transport::GroupId;

/// Samples requests, and queues their spans for export.
#[derive(Debug)]
pub(crate) struct RequestTracer {
    /// When a request without a `traceparent` header was last sampled.
    sampled_at: Mutex<Option<Instant>>,
    scheme: &'static str,
    /// Finished spans, each with the Raft groups and indexes of its writes.
    pub(super) finished: BoundedQueue<(Span, Vec<(GroupId, u64)>)>,
}

/// An active request that is being traced.
#[derive(Debug)]
pub(crate) struct TracedRequest {
    trace: u128,
    span: u64,
    parent: Option<Parent>,
    method: String,
    path: String,
    wrote: OnceLock<Vec<(GroupId, u64)>>,
    error: OnceLock<&'static str>,
}

impl RequestTracer {
    /// Returns `None` if no collector is configured.
    pub(crate) fn of(options: &HttpOptions) -> Option<Self> {
        options.otlp.as_ref().map(|_| Self {
            sampled_at: Mutex::default(),
            scheme: if options.tls.is_some() {
                "https"
            } else {
                "http"
            },
            finished: BoundedQueue::new(SPANS_MAX),
        })
    }

    /// Starts a span, or returns `None` if the request is not sampled.
    pub(crate) fn begin(&self, request: &Request<Body>) -> Option<Arc<TracedRequest>> {
        let parent = Parent::of(request.headers());
        let is_traced = match &parent {
            Some(parent) => parent.is_sampled,
            None => self.samples(request),
        };
        if !is_traced {
            return None;
        }
        let mut random = [0; 24];
        getrandom::fill(&mut random).ok()?;
        let (trace, span) = random.split_first_chunk()?;
        let own = u128::from_le_bytes(*trace);
        Some(Arc::new(TracedRequest {
            trace: parent.as_ref().map_or(own, |parent| parent.trace),
            span: u64::from_le_bytes(span.try_into().ok()?),
            parent,
            method: truncate(request.method().as_str()),
            path: truncate(request.uri().path()),
            wrote: OnceLock::new(),
            error: OnceLock::new(),
        }))
    }

    fn samples(&self, request: &Request<Body>) -> bool {
        let route = routes::find(request.uri().path());
        let writes = [RequestKind::Execute, RequestKind::Unified].map(Endpoint::Statements);
        let can_write =
            |endpoint| writes.contains(endpoint) || matches!(endpoint, Endpoint::Hrana(_));
        if !route.is_some_and(|route| can_write(&route.endpoint)) {
            return false;
        }
        let mut sampled_at = self.sampled_at.lock();
        let is_due = sampled_at.is_none_or(|at| at.elapsed() >= SAMPLE_INTERVAL);
        if is_due {
            *sampled_at = Some(Instant::now());
        }
        is_due
    }

    /// Ends a request's span when its response headers are ready.
    pub(crate) fn finish(&self, request: &TracedRequest, status: StatusCode, duration: Duration) {
        let route = routes::find(&request.path).map_or("", |route| route.path);
        let now = SystemTime::now();
        let (parent, state) = match &request.parent {
            Some(parent) => (parent.span.to_be_bytes().to_vec(), parent.state.clone()),
            None => (Vec::new(), String::new()),
        };
        let status_code = i64::from(status.as_u16());
        let batches = request.wrote.get().map_or(&[][..], Vec::as_slice);
        let (linked, dropped) = batches.split_at(batches.len().min(LINKS_MAX));
        let mut span = Span {
            trace_id: request.trace.to_be_bytes().to_vec(),
            span_id: request.span.to_be_bytes().to_vec(),
            trace_state: state,
            parent_span_id: parent,
            name: format!("{} {route}", request.method).trim_end().to_owned(),
            kind: SpanKind::Server.into(),
            start_time_unix_nano: unix_ns(now - duration),
            end_time_unix_nano: unix_ns(now),
            attributes: vec![
                attribute("http.request.method", &request.method),
                attribute("http.route", route),
                number("http.response.status_code", status_code),
                attribute("url.path", &request.path),
                attribute("url.scheme", self.scheme),
            ],
            dropped_links_count: u32::try_from(dropped.len()).unwrap_or(u32::MAX),
            flags: SAMPLED,
            ..Span::default()
        };
        let server_error = status.is_server_error().then(|| status.as_str());
        if let Some(code) = server_error.or(request.error.get().copied()) {
            span.attributes.push(attribute("error.type", code));
            span.status = Some(Status {
                code: status::StatusCode::Error.into(),
                message: code.to_owned(),
            });
        }
        self.finished.push((span, linked.to_vec()));
    }
}

impl TracedRequest {
    /// Records the Raft indexes of the batches that contain this request's writes.
    pub(crate) fn wrote(&self, database: GroupId, indexes: &[u64]) {
        let batches = indexes.iter().map(|index| (database, *index));
        self.wrote.get_or_init(|| batches.collect());
    }

    /// Records the code of the request's first error. A message could quote SQL or data.
    pub(crate) fn failed(&self, code: &'static str) {
        self.error.get_or_init(|| code);
    }
}

/// Bounds the length of a string that the client controls.
fn truncate(text: &str) -> String {
    text.chars().take(TEXT_LENGTH_MAX).collect()
}

/// A libSQL pipeline can commit many batches, and collectors limit the size of an export.
const LINKS_MAX: usize = 8;
const TEXT_LENGTH_MAX: usize = 200;
/// The queue fills up only while the collector is unreachable.
const SPANS_MAX: usize = 4096;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::body;
    use crate::telemetry::otlp::OtlpOptions;

    fn post(path: &str, flags: Option<&str>) -> Request<Body> {
        let parent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-";
        let request = flags
            .into_iter()
            .fold(Request::post(path), |request, flags| {
                request.header("traceparent", format!("{parent}{flags}"))
            });
        request.body(body::full("")).unwrap()
    }

    #[test]
    fn sampling_follows_traceparent_and_rate_limits_other_writes() {
        let mut options = HttpOptions::default();
        assert!(RequestTracer::of(&options).is_none());
        options.otlp = Some(OtlpOptions {
            endpoint: "localhost:4317".to_owned(),
            interval: Duration::from_secs(30),
            tls: None,
        });
        let traced = RequestTracer::of(&options).unwrap();
        let start_trace = |path, flags| traced.begin(&post(path, flags));
        for _ in 0..2 {
            assert!(start_trace("/db/query", Some("01")).is_some());
            assert!(start_trace("/db/execute", Some("00")).is_none());
            assert!(start_trace("/db/query", None).is_none());
        }
        assert!(start_trace("/db/execute", None).is_some());
        assert!(start_trace("/db/request", None).is_none());
        let trace = start_trace("/db/execute", Some("01")).unwrap();
        trace.wrote(GroupId(3), &[7]);
        let duration = Duration::from_secs(1);
        traced.finish(&trace, StatusCode::SERVICE_UNAVAILABLE, duration);
        let (finished, lost) = traced.finished.take();
        let [(span, wrote)] = &finished.into_iter().collect::<Vec<_>>()[..] else {
            panic!("expected one span");
        };
        assert_eq!((wrote, lost), (&vec![(GroupId(3), 7)], 0));
        assert_eq!(
            span.trace_id,
            0x0af7_6519_16cd_43dd_8448_eb21_1c80_319c_u128.to_be_bytes()
        );
        assert_eq!(span.parent_span_id, 0xb7ad_6b71_6920_3331_u64.to_be_bytes());
        assert_eq!(
            span.end_time_unix_nano - span.start_time_unix_nano,
            1_000_000_000
        );
        assert_eq!(
            span.status.as_ref().unwrap().code(),
            status::StatusCode::Error
        );
    }
}
