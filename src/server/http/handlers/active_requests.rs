//! Lists and cancels active requests. `GET /statements` lists those of all nodes, oldest first.
//! `DELETE /statements/ID` cancels one, and works on any node.
//!
//! | Field | Meaning |
//! |---|---|
//! | `id` | identifies the request for cancellation; so does `request` |
//! | `node` | the node that the client is connected to |
//! | `age_ms` | milliseconds since the request arrived |
//! | `client`, `user` | the client's address and, with authentication, its username |
//! | `request` | the client's `X-Request-Id` header, up to 64 bytes |
//! | `statements`, `sql` | the statement count, and the start of the first, without parameters |
//! | `state` | whether the request is running, or what it is waiting for |
//!
//! An open transaction is listed too, by the node that holds it, with a `state` that starts with
//! `transaction: `. Cancelling it rolls it back.
//!
//! Any user can list and cancel their own requests. Those of other users require the `statements`
//! permission. A cancelled read, or a cancelled write that committed nothing, returns an error that
//! says so. A cancelled write that may have committed returns 409.

use http::{HeaderMap, HeaderName, Method, Response, StatusCode};
use serde_json::{Value, json};

use wallaby_runtime::auth::Credentials;
use wallaby_runtime::requests::active_requests::{ActiveRequestReport, RequestInfo};
use wallaby_runtime::requests::{RequestError, SqlResponse};
use wallaby_sql::{Reply, RequestKind};

use crate::encoding::json;
use crate::server::activity::RequestContext;
use crate::server::body::Body;
use crate::server::parameters::Parameters;
use crate::server::respond;
use crate::server::state::Server;

pub(crate) async fn handle(
    server: &Server,
    parameters: &Parameters,
    (method, path): (&Method, &str),
    caller: Option<Credentials>,
) -> Response<Body> {
    let timeout = parameters.timeout.min(MEMBER_TIMEOUT);
    let database = &server.database;
    if method == Method::GET {
        let requests = database
            .admin()
            .list_active_requests(None, timeout, caller)
            .await;
        let requests: Vec<Value> = requests.iter().map(to_json).collect();
        let mut body = json!({ "statements": requests }).to_string().into_bytes();
        if parameters.flag("pretty") {
            body = json::indent(&body);
        }
        return respond::json(StatusCode::OK, body);
    }
    let name = path.trim_start_matches("/statements").trim_matches('/');
    if name.is_empty() {
        let message = "missing ID: use DELETE /statements/ID with an ID from GET /statements";
        return respond::text(StatusCode::BAD_REQUEST, message);
    }
    let cancelled = database
        .admin()
        .list_active_requests(Some(name.to_owned()), timeout, caller)
        .await;
    if cancelled.is_empty() {
        let message = "no active request has this ID, or the request belongs to another user";
        return respond::text(StatusCode::NOT_FOUND, message);
    }
    respond::empty(StatusCode::OK)
}

fn to_json(report: &ActiveRequestReport) -> Value {
    let mut entry = json!({
        "id": report.id,
        "node": report.node,
        "age_ms": report.age_ms,
        "client": report.client,
        "statements": report.statements,
        "sql": report.sql,
        "state": report.state,
    });
    for (name, text) in [("user", &report.user), ("request", &report.request)] {
        if let Some(text) = text {
            entry[name] = json!(text);
        }
    }
    entry
}

/// Builds the description under which an active request is listed, from its first statement and
/// the number of statements.
pub(crate) fn describe(
    (sql, statements): (&str, usize),
    caller: Option<&Credentials>,
    context: &RequestContext,
    name: Option<String>,
) -> RequestInfo {
    RequestInfo {
        client: context.address(),
        caller: caller.cloned(),
        request: name,
        statements,
        sql: RequestInfo::excerpt(sql),
        is_traced: context.traced.is_some(),
    }
}

/// Returns the `X-Request-Id` header, if it is present and valid.
pub(crate) fn request_id(headers: &HeaderMap) -> Option<String> {
    let name = headers.get(REQUEST_ID)?.to_str().ok()?;
    (1..=REQUEST_ID_BYTES_MAX)
        .contains(&name.len())
        .then(|| name.to_owned())
}

/// Returns the result of a cancelled request.
pub(crate) fn cancelled(
    kind: RequestKind,
    may_have_committed: bool,
) -> Result<SqlResponse, RequestError> {
    if may_have_committed && kind != RequestKind::Query {
        return Err(RequestError::Unknown(
            "the request was cancelled through /statements".to_owned(),
        ));
    }
    let error = "interrupted: the request was cancelled through /statements; nothing was changed";
    Ok(SqlResponse {
        reply: Reply::failed(error.to_owned()),
        raft_index: None,
        served_by: String::new(),
    })
}

const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
const REQUEST_ID_BYTES_MAX: usize = 64;
/// Keeps an unreachable member from delaying the list of the other members' requests.
const MEMBER_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);
