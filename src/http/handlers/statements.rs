//! `/db/execute`, `/db/query` and `/db/request`: from body to statements to results.
//!
//! With the parameter `raft_index` the answer to a write carries its index in the log. A read that
//! brings one along, as the value of that parameter or in the header `X-Wallaby-Raft-Index`, sees
//! at least that: the later one if it brings both.

use std::sync::Arc;
use std::time::{Duration, Instant};

use http::header::CONTENT_TYPE;
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request as HttpRequest, Response, StatusCode,
};

use node::blocking;
use node::{
    Asked, Credentials, Level, ReadRequest, Refusal, Request, Served, Shape, Statement, WriteKey,
    WriteRequest,
};

use crate::encoding::request::{self, RequestError};
use crate::encoding::response::{Envelope, Form};
use crate::handlers::queued;
use crate::handlers::under_way;
use crate::handlers::write_key;
use crate::server::activity::Visit;
use crate::server::body;
use crate::server::body::Body;
use crate::server::budget::Share;
use crate::server::delivery;
use crate::server::parameters::{self, LevelAsked, ParameterError, Parameters};
use crate::server::redirect;
use crate::server::refusal;
use crate::server::state::Server;
use crate::telemetry::counters::HttpCounter;
use crate::telemetry::slow_call;

const SERVED_BY: HeaderName = HeaderName::from_static("x-rqlite-served-by");
const RAFT_INDEX: HeaderName = HeaderName::from_static("x-wallaby-raft-index");

/// Longer bodies are converted on a blocking thread: they would hold up every other call on this
/// worker for milliseconds.
const INLINE_BODY_BYTES_MAX: usize = 256 * 1024;

pub(crate) async fn answer(
    server: &Arc<Server>,
    shape: Shape,
    mut parameters: Parameters,
    caller: Option<Credentials>,
    http_request: HttpRequest<Body>,
) -> Response<Body> {
    let started = Instant::now();
    match index_of(http_request.headers()) {
        Ok(index) => parameters.index_min = parameters.index_min.max(index),
        Err(error) => {
            body::ignore(http_request).await;
            return refusal::text(StatusCode::BAD_REQUEST, &error.to_string());
        }
    }
    let uri = http_request.uri().clone();
    let visit = Visit::of(&http_request);
    let name = under_way::name(http_request.headers());
    let received = statements(server, shape, &parameters, caller.as_ref(), http_request).await;
    let (statements, key, share) = match received {
        Ok(received) => received,
        Err(response) => return response,
    };
    count(server, shape, statements.len());
    let mut envelope = envelope(shape, &parameters);
    let request = Request {
        statements,
        transaction: parameters.flag("transaction"),
        shape,
        statement_time_max: parameters.statement_time_max,
        qualify_columns: shape != Shape::Execute && parameters.flag("qualify_columns"),
    };
    if is_queued(shape, &parameters) {
        envelope.elapsed = started.elapsed();
        return queued::answer(server, &parameters, (request, key), caller, envelope).await;
    }
    let asked = under_way::asked(&request, caller.as_ref(), &visit, name);
    let level = level(server, &parameters);
    // Whatever may be answered from the local database is.
    let is_local = shape != Shape::Execute && level == Level::None;
    if parameters.flag("redirect")
        && !is_local
        && let Some(elsewhere) = redirect::to_leader(server, &uri)
    {
        return elsewhere;
    }
    let serving = serve(server, &visit, level, &parameters, (request, key), caller);
    let served = while_listed(server, asked, (shape, started), serving).await;
    envelope.elapsed = started.elapsed();
    let served = match served {
        Ok(served) => served,
        Err(refusal) => {
            if refusal == Refusal::LeaderNotFound {
                server.counters.count(HttpCounter::LeaderNotFound);
            }
            return refusal::refused(&refusal, &envelope);
        }
    };
    if let Some(index) = served.raft_index.filter(|_| shape != Shape::Query) {
        server.history.wrote(envelope.elapsed);
        // A key of the client's own cannot say that its group is to be traced.
        if let (Some(call), None) = (&visit.traced, key) {
            call.wrote(index);
        }
    }
    envelope.raft_index = served.raft_index.filter(|_| parameters.flag("raft_index"));
    let served_by = HeaderValue::from_str(&served.served_by);
    let failed = served.reply.error.is_some();
    let mut response = delivery::answer(server, &share, served.reply, envelope).await;
    // rqlite names the node only where statements were run.
    if let (false, Ok(served_by)) = (failed, served_by) {
        response.headers_mut().insert(SERVED_BY, served_by);
    }
    response
}

/// Has a call served. Meanwhile it is listed, and somebody may end it.
async fn while_listed(
    server: &Server,
    asked: Asked,
    (shape, started): (Shape, Instant),
    serving: impl Future<Output = Result<Served, Refusal>>,
) -> Result<Served, Refusal> {
    let (call, served) = server.node.under_way().serve(asked, serving).await;
    let served = served.unwrap_or_else(|| under_way::ended(shape, call.may_be_done()));
    slow_call::log(server, &call.asked, started.elapsed(), served.as_ref());
    served
}

/// What an answer is to look like; its time and place in the log are yet to come.
fn envelope(shape: Shape, parameters: &Parameters) -> Envelope {
    Envelope {
        shape,
        elapsed: Duration::ZERO,
        raft_index: None,
        form: Form {
            associative: parameters.flag("associative"),
            blob_array: parameters.flag("blob_array"),
            pretty: parameters.flag("pretty"),
            timings: parameters.flag("timings"),
        },
    }
}

/// The index in the headers of a request; 0 if there is none.
fn index_of(headers: &HeaderMap) -> Result<u64, ParameterError> {
    let Some(value) = headers.get(RAFT_INDEX) else {
        return Ok(0);
    };
    parameters::index(value.to_str().unwrap_or_default(), "X-Wallaby-Raft-Index")
}

fn count(server: &Server, shape: Shape, statements: usize) {
    let (call, each) = match shape {
        Shape::Execute => (HttpCounter::Executions, HttpCounter::ExecuteStatements),
        Shape::Query => (HttpCounter::Queries, HttpCounter::QueryStatements),
        Shape::Unified => (HttpCounter::Requests, HttpCounter::RequestStatements),
    };
    server.counters.count(call);
    server.counters.add(each, statements as u64);
}

/// The statements of a call, its key, and what it takes of the budget of bodies; or the answer that
/// refuses the call.
async fn statements(
    server: &Arc<Server>,
    shape: Shape,
    parameters: &Parameters,
    caller: Option<&Credentials>,
    http_request: HttpRequest<Body>,
) -> Result<(Vec<Statement>, Option<WriteKey>, Share), Response<Body>> {
    if http_request.method() == Method::GET {
        // No `q` is an empty statement, which has no result.
        let sql = parameters.text("q").unwrap_or_default().to_owned();
        let statement = Statement {
            sql,
            parameters: Vec::new(),
        };
        let (guest, visit) = (server.guest(&http_request), Visit::of(&http_request));
        let share = server.bodies.share(guest, visit.standing());
        return Ok((vec![statement], None, share));
    }
    let refuse = |error: String| refusal::text(StatusCode::BAD_REQUEST, &error);
    let name = match write_key::name(http_request.headers()) {
        Ok(name) => name,
        Err(error) => {
            body::ignore(http_request).await;
            return Err(refuse(error.to_string()));
        }
    };
    let content_type = http_request.headers().get(CONTENT_TYPE);
    let content_type = content_type
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    let is_queued = is_queued(shape, parameters);
    let plain = shape != Shape::Unified && !is_queued && request::is_plain_text(content_type);
    let body = body::read(server, http_request, server.options.body_bytes_max).await;
    let (body, share) = body.map_err(|error| refusal::text(error.status(), &error.to_string()))?;
    // How long it may take, and how the answer looks, is not part of what is asked for.
    let is_execution = shape == Shape::Execute;
    let kind = [plain, is_execution, parameters.flag("transaction")].map(u8::from);
    let key = name.map(|name| WriteKey::new(caller, name.as_bytes(), &[&kind, &body]));
    if plain {
        return Ok((request::plain_statement(&body), key, share));
    }
    match parsed(body).await {
        Ok(statements) => Ok((statements, key, share)),
        // Waits for what is queued already.
        Err(RequestError::NoStatements) if is_queued && parameters.flag("wait") => {
            Ok((Vec::new(), None, share))
        }
        Err(error) => Err(refuse(error.to_string())),
    }
}

/// Whether a call is to be answered before it is run.
fn is_queued(shape: Shape, parameters: &Parameters) -> bool {
    shape == Shape::Execute && parameters.flag("queue")
}

/// The guarantee for the reads of a call.
fn level(server: &Server, parameters: &Parameters) -> Level {
    match parameters.level() {
        LevelAsked::Fixed(level) => level,
        LevelAsked::Auto if !server.node.is_replica() => Level::Weak,
        LevelAsked::Auto => Level::None,
    }
}

async fn parsed(body: Vec<u8>) -> Result<Vec<Statement>, RequestError> {
    if body.len() <= INLINE_BODY_BYTES_MAX {
        return request::parse_statements(&body);
    }
    blocking(move || request::parse_statements(&body)).await
}

async fn serve(
    server: &Server,
    visit: &Visit,
    level: Level,
    parameters: &Parameters,
    (request, key): (Request, Option<WriteKey>),
    caller: Option<Credentials>,
) -> Result<Served, Refusal> {
    let (shape, timeout) = (request.shape, parameters.timeout);
    if shape == Shape::Execute {
        let write = WriteRequest {
            caller,
            key,
            ..WriteRequest::new(request, timeout)
        };
        return server.node.execute(write).await;
    }
    let read = ReadRequest {
        caller,
        key,
        freshness: parameters.freshness,
        index_min: parameters.index_min,
        confirm_timeout: (level == Level::Linearizable).then_some(parameters.linearizable_timeout),
        ..ReadRequest::new(request, level, timeout)
    };
    if shape == Shape::Query {
        let served = visit.unless_ended(server.node.query(read)).await;
        return served.unwrap_or_else(|| Err(Refusal::Busy(refusal::NEEDED.to_owned())));
    }
    let serving = server.node.request(read);
    if parameters.index_min == 0 {
        return serving.await;
    }
    // Whoever waits for an index most likely reads, but that is not certain.
    let served = visit.unless_ended(serving).await;
    served.unwrap_or_else(|| {
        let why = "this node had too many calls at a time".to_owned();
        Err(Refusal::Unknown(why))
    })
}
