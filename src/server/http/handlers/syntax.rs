//! `/db/sql`: rqlite's endpoint for previewing how statements are rewritten before replication.
//!
//! Wallaby replicates pages and rewrites nothing, so `rewritten` always equals `original`. For
//! invalid SQL, the result has `error` instead of `rewritten`.

use std::sync::Arc;

use http::{Method, Request, Response, StatusCode};

use wallaby_runtime::auth::client::cancel_token;
use wallaby_runtime::tasks::blocking::isolated;
use wallaby_sql::SyntaxChecker;

use crate::encoding::{json, request};
use crate::server::body::Body;
use crate::server::budget::Lease;
use crate::server::parameters::Parameters;
use crate::server::state::Server;
use crate::server::{body, respond};

pub(crate) async fn handle(
    server: &Arc<Server>,
    parameters: &Parameters,
    http_request: Request<Body>,
) -> Response<Body> {
    let (texts, _lease) = match texts(server, parameters, http_request).await {
        Ok(received) => received,
        Err(response) => return response,
    };
    let is_pretty = parameters.flag("pretty");
    let rendering = move || SyntaxChecker::new().map(|syntax| render(&texts, &syntax, is_pretty));
    let cancel_token = cancel_token();
    let _cancel_on_drop = cancel_token.drop_guard();
    match isolated(
        server.database.tenant().clone(),
        cancel_token,
        "checking syntax",
        rendering,
    )
    .await
    {
        Ok(Ok(body)) => respond::json(StatusCode::OK, body),
        Ok(Err(error)) => respond::text(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
        Err(error) => respond::plain_error(&error),
    }
}

/// Reads the SQL texts of a request, with its lease on the body budget. The error is the response
/// that rejects the request.
async fn texts(
    server: &Arc<Server>,
    parameters: &Parameters,
    http_request: Request<Body>,
) -> Result<(Vec<String>, Option<Lease>), Response<Body>> {
    if http_request.method() == Method::GET {
        return match parameters.text("q") {
            Some(sql) => Ok((vec![sql.to_owned()], None)),
            None => Err(respond::text(
                StatusCode::BAD_REQUEST,
                "query not specified",
            )),
        };
    }
    let body = body::read(server, http_request, server.options.body_bytes_max).await;
    let (body, lease) = body.map_err(|error| respond::text(error.status(), &error.to_string()))?;
    let statements = request::parse_statements(&body)
        .map_err(|error| respond::text(StatusCode::BAD_REQUEST, &error.to_string()))?;
    let texts = statements.into_iter().map(|statement| statement.sql);
    Ok((texts.collect(), Some(lease)))
}

fn render(texts: &[String], syntax: &SyntaxChecker, is_pretty: bool) -> Vec<u8> {
    let mut out = b"{\"results\":[".to_vec();
    for (position, sql) in texts.iter().enumerate() {
        out.extend_from_slice(if position > 0 { b",{" } else { b"{" });
        out.extend_from_slice(b"\"original\":");
        json::string(&mut out, sql);
        match syntax.check(sql) {
            Ok(()) => {
                out.extend_from_slice(b",\"rewritten\":");
                json::string(&mut out, sql);
            }
            Err(error) => {
                out.extend_from_slice(b",\"error\":");
                json::string(&mut out, &error.to_string());
            }
        }
        out.push(b'}');
    }
    out.extend_from_slice(b"]}");
    if is_pretty { json::indent(&out) } else { out }
}
