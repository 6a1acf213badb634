//! The calls of clients that are traced: those that a client traces itself, and of other writes a
//! few, so that there is always something to look at.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use http::{Request, StatusCode};
use parking_lot::Mutex;

use super::messages::{ERROR, SAMPLED, SERVER, Span, Status, attribute, nanoseconds, number};
use super::parent::Parent;
use crate::server::body::Body;
use crate::server::options::HttpOptions;
use crate::server::routes::{self, Endpoint};
use node::{Backlog, Shape};

/// What chooses the calls, and has those that have ended until they are sent.
#[derive(Debug)]
pub(crate) struct TracedCalls {
    /// When one was last chosen without its client's wish.
    chosen_at: Mutex<Option<Instant>>,
    scheme: &'static str,
    /// Each with the index of the entry that it wrote, if it did.
    pub(super) ended: Backlog<(Span, Option<u64>)>,
}

/// A call that is traced, while it is under way.
#[derive(Debug)]
pub(crate) struct TracedCall {
    trace: u128,
    span: u64,
    parent: Option<Parent>,
    method: String,
    path: String,
    wrote: OnceLock<u64>,
}

impl TracedCalls {
    /// `None`: there is no collector that wants to know.
    pub(crate) fn of(options: &HttpOptions) -> Option<Self> {
        options.otlp.as_ref().map(|_| Self {
            chosen_at: Mutex::default(),
            scheme: if options.tls.is_some() {
                "https"
            } else {
                "http"
            },
            ended: Backlog::new(SPANS_MAX),
        })
    }

    /// Looks at a call that begins; `None`: it is not traced.
    pub(crate) fn begin(&self, request: &Request<Body>) -> Option<Arc<TracedCall>> {
        let parent = Parent::of(request.headers());
        let is_traced = match &parent {
            Some(parent) => parent.is_sampled,
            None => self.chooses(request),
        };
        if !is_traced {
            return None;
        }
        // Without random numbers nobody could tell it from others.
        let mut drawn = [0; 24];
        getrandom::fill(&mut drawn).ok()?;
        let (trace, span) = drawn.split_first_chunk()?;
        let own = u128::from_le_bytes(*trace);
        Some(Arc::new(TracedCall {
            trace: parent.as_ref().map_or(own, |parent| parent.trace),
            span: u64::from_le_bytes(span.try_into().ok()?),
            parent,
            method: cut(request.method().as_str()),
            path: cut(request.uri().path()),
            wrote: OnceLock::new(),
        }))
    }

    fn chooses(&self, request: &Request<Body>) -> bool {
        let route = routes::find(request.uri().path());
        let writes = [Shape::Execute, Shape::Unified].map(Endpoint::Statements);
        if !route.is_some_and(|route| writes.contains(&route.endpoint)) {
            return false;
        }
        let mut chosen_at = self.chosen_at.lock();
        let is_due = chosen_at.is_none_or(|at| at.elapsed() >= CHOSEN_EVERY);
        if is_due {
            *chosen_at = Some(Instant::now());
        }
        is_due
    }

    /// The answer to a call has begun.
    pub(crate) fn answered(&self, call: &TracedCall, status: StatusCode, took: Duration) {
        let route = routes::find(&call.path).map_or("", |route| route.path);
        let now = SystemTime::now();
        let (parent, state) = match &call.parent {
            Some(parent) => (parent.span.to_be_bytes().to_vec(), parent.state.clone()),
            None => (Vec::new(), String::new()),
        };
        let status_code = i64::from(status.as_u16());
        let span = Span {
            trace_id: call.trace.to_be_bytes().to_vec(),
            span_id: call.span.to_be_bytes().to_vec(),
            trace_state: state,
            parent_span_id: parent,
            name: format!("{} {route}", call.method).trim_end().to_owned(),
            kind: SERVER,
            start_time_unix_nano: nanoseconds(now - took),
            end_time_unix_nano: nanoseconds(now),
            attributes: vec![
                attribute("http.request.method", &call.method),
                attribute("http.route", route),
                number("http.response.status_code", status_code),
                attribute("url.path", &call.path),
                attribute("url.scheme", self.scheme),
            ],
            status: status.is_server_error().then_some(Status { code: ERROR }),
            flags: SAMPLED,
            links: Vec::new(),
        };
        self.ended.push((span, call.wrote.get().copied()));
    }
}

impl TracedCall {
    /// What it asked for is in the entry at this index, with what others asked for.
    pub(crate) fn wrote(&self, index: u64) {
        // It is asked for once.
        let _ = self.wrote.set(index);
    }
}

/// The beginning of a text that a client may have made as long as it likes.
fn cut(text: &str) -> String {
    text.chars().take(TEXT_LENGTH_MAX).collect()
}

const TEXT_LENGTH_MAX: usize = 200;
/// More than are sent between two calls of the collector, unless it is away.
const SPANS_MAX: usize = 4096;
/// Two each second.
const CHOSEN_EVERY: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use super::super::options::OtlpOptions;
    use super::*;
    use crate::server::body;

    fn call(path: &str, flags: Option<&str>) -> Request<Body> {
        let parent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-";
        let request = flags
            .into_iter()
            .fold(Request::post(path), |request, flags| {
                request.header("traceparent", format!("{parent}{flags}"))
            });
        request.body(body::whole("")).unwrap()
    }

    #[test]
    fn clients_decide_and_of_other_writes_a_few_are_chosen() {
        let mut options = HttpOptions::default();
        assert!(TracedCalls::of(&options).is_none());
        options.otlp = Some(OtlpOptions {
            endpoint: "localhost:4317".to_owned(),
            interval: Duration::from_secs(30),
            tls: None,
        });
        let traced = TracedCalls::of(&options).unwrap();
        let begins = |path, flags| traced.begin(&call(path, flags));
        for _ in 0..2 {
            assert!(begins("/db/query", Some("01")).is_some());
            assert!(begins("/db/execute", Some("00")).is_none());
            assert!(begins("/db/query", None).is_none());
        }
        assert!(begins("/db/execute", None).is_some());
        assert!(begins("/db/request", None).is_none());
        let begun = begins("/db/execute", Some("01")).unwrap();
        begun.wrote(7);
        let took = Duration::from_secs(1);
        traced.answered(&begun, StatusCode::SERVICE_UNAVAILABLE, took);
        let (ended, lost) = traced.ended.take();
        let [(span, wrote)] = &ended.into_iter().collect::<Vec<_>>()[..] else {
            panic!("one has ended");
        };
        assert_eq!((*wrote, lost), (Some(7), 0));
        assert_eq!(
            span.trace_id,
            0x0af7_6519_16cd_43dd_8448_eb21_1c80_319c_u128.to_be_bytes()
        );
        assert_eq!(span.parent_span_id, 0xb7ad_6b71_6920_3331_u64.to_be_bytes());
        assert_eq!(
            span.end_time_unix_nano - span.start_time_unix_nano,
            1_000_000_000
        );
        assert_eq!(span.status, Some(Status { code: ERROR }));
    }
}
