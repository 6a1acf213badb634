//! `GET /statements`: what clients have under way, on all nodes, the oldest first.
//! `DELETE /statements/ID`: ends it, through any node.
//!
//! | Field | Meaning |
//! |---|---|
//! | `id` | ends it; so does `request` |
//! | `node` | which the client talks to |
//! | `age_ms` | since it arrived |
//! | `client`, `user` | who asks; `user` only where there are users |
//! | `request` | the client's own name for it: its header `X-Request-Id`, up to 64 bytes |
//! | `statements`, `sql` | how many, and the beginning of the first, without parameters |
//! | `state` | `runs`, or what it waits for |
//!
//! Everybody sees and ends his own calls; those of others take the permission `statements`. A read
//! that is ended, and a write of which nothing is committed, is answered with an error that says
//! so; a write that may be committed, with 409.

use http::{HeaderMap, HeaderName, Method, Response, StatusCode};
use serde_json::{Value, json};

use node::{Asked, CallReport, Credentials, Refusal, Reply, Request as Statements, Served, Shape};

use crate::encoding::json;
use crate::server::activity::Visit;
use crate::server::body::Body;
use crate::server::parameters::Parameters;
use crate::server::refusal;
use crate::server::state::Server;

pub(crate) async fn answer(
    server: &Server,
    parameters: &Parameters,
    (method, path): (&Method, &str),
    caller: Option<Credentials>,
) -> Response<Body> {
    let timeout = parameters.timeout.min(MEMBER_PATIENCE);
    let node = &server.node;
    if method == Method::GET {
        let calls = node.calls_under_way(None, timeout, caller).await;
        let calls: Vec<Value> = calls.iter().map(shown).collect();
        let mut body = json!({ "statements": calls }).to_string().into_bytes();
        if parameters.flag("pretty") {
            body = json::indent(&body);
        }
        return refusal::json(StatusCode::OK, body);
    }
    let name = path.trim_start_matches("/statements").trim_matches('/');
    if name.is_empty() {
        let why = "which one? DELETE /statements/ID; GET /statements lists them";
        return refusal::text(StatusCode::BAD_REQUEST, why);
    }
    let ended = node
        .calls_under_way(Some(name.to_owned()), timeout, caller)
        .await;
    if ended.is_empty() {
        let why = "nothing of this name is under way, or it is not yours";
        return refusal::text(StatusCode::NOT_FOUND, why);
    }
    refusal::empty(StatusCode::OK)
}

fn shown(call: &CallReport) -> Value {
    let mut shown = json!({
        "id": call.id,
        "node": call.node,
        "age_ms": call.age_ms,
        "client": call.client,
        "statements": call.statements,
        "sql": call.sql,
        "state": call.state,
    });
    for (name, text) in [("user", &call.user), ("request", &call.request)] {
        if let Some(text) = text {
            shown[name] = json!(text);
        }
    }
    shown
}

/// What is known of a call while it is under way.
pub(crate) fn asked(
    request: &Statements,
    caller: Option<&Credentials>,
    visit: &Visit,
    name: Option<String>,
) -> Asked {
    let first = request.statements.first();
    let sql = first.map_or("", |statement| statement.sql.as_str());
    let mut end = sql.len().min(SQL_BYTES_MAX);
    while !sql.is_char_boundary(end) {
        end -= 1;
    }
    Asked {
        client: visit.address(),
        caller: caller.cloned(),
        request: name,
        statements: request.statements.len(),
        sql: sql[..end].to_owned(),
        is_traced: visit.traced.is_some(),
    }
}

/// The client's own name for a call, if it has one that can be listed.
pub(crate) fn name(headers: &HeaderMap) -> Option<String> {
    let name = headers.get(REQUEST_ID)?.to_str().ok()?;
    (1..=NAME_BYTES_MAX)
        .contains(&name.len())
        .then(|| name.to_owned())
}

/// The answer to a call that somebody has ended.
pub(crate) fn ended(shape: Shape, may_be_done: bool) -> Result<Served, Refusal> {
    if may_be_done && shape != Shape::Query {
        return Err(Refusal::Unknown(
            "somebody ended it, by /statements".to_owned(),
        ));
    }
    let error = "interrupted: somebody ended it, by /statements; nothing of it was done";
    Ok(Served {
        reply: Reply {
            outcomes: Vec::new(),
            error: Some(error.to_owned()),
        },
        raft_index: None,
        served_by: String::new(),
    })
}

const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
const NAME_BYTES_MAX: usize = 64;
const SQL_BYTES_MAX: usize = 200;
/// A node that is down must not keep others from being seen.
const MEMBER_PATIENCE: std::time::Duration = std::time::Duration::from_secs(2);
