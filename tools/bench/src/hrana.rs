//! Requests in Hrana, libSQL's protocol.

use bytes::Bytes;
use serde_json::Value;

use super::connection::{Connection, Request};
use crate::BoxError;

/// The JSON of a statement. `sql` must not need escaping.
pub(super) fn statement(sql: &str, arguments: &[String]) -> String {
    let arguments = arguments.join(",");
    format!(r#"{{"sql":"{sql}","args":[{arguments}],"named_args":[],"want_rows":true}}"#)
}

/// The JSON of an integer argument.
pub(super) fn integer(value: impl Into<i128>) -> String {
    format!(r#"{{"type":"integer","value":"{}"}}"#, value.into())
}

/// The JSON of a text argument, which must not need escaping.
pub(super) fn text(value: &str) -> String {
    format!(r#"{{"type":"text","value":"{value}"}}"#)
}

/// One statement on a stream of its own, as `execute()` of `@libsql/client` sends it.
pub(super) fn autocommit(sql: &str, arguments: &[String]) -> Request {
    execute("/v2/pipeline", &statement(sql, arguments), CLOSE)
}

/// A transaction with one request for each statement, including BEGIN and COMMIT.
pub(super) fn interactive(begin: &str, statements: &[String]) -> Vec<Request> {
    let mut requests = vec![execute(PIPELINE, &statement(begin, &[]), "")];
    requests.extend(statements.iter().map(|it| execute(PIPELINE, it, "")));
    requests.push(execute(PIPELINE, &statement("COMMIT", &[]), CLOSE));
    requests
}

/// A transaction in one request. Each step runs if the previous step succeeded, and ROLLBACK runs
/// unless COMMIT succeeded.
pub(super) fn batch(statements: &[String]) -> Request {
    let succeeded = |step: usize| format!(r#"{{"type":"ok","step":{step}}}"#);
    let step = |condition: &str, it: &str| format!(r#"{{"condition":{condition},"stmt":{it}}}"#);
    let mut steps = vec![step("null", &statement(BEGIN, &[]))];
    for statement in statements.iter().chain([&statement("COMMIT", &[])]) {
        steps.push(step(&succeeded(steps.len() - 1), statement));
    }
    let failed = format!(r#"{{"type":"not","cond":{}}}"#, succeeded(steps.len() - 1));
    steps.push(step(&failed, &statement("ROLLBACK", &[])));
    let steps = steps.join(",");
    let body =
        format!(r#"{{"requests":[{{"type":"batch","batch":{{"steps":[{steps}]}}}}{CLOSE}]}}"#);
    Request {
        path: PIPELINE,
        body: body.into(),
    }
}

fn execute(path: &'static str, statement: &str, close: &str) -> Request {
    let body = format!(r#"{{"requests":[{{"type":"execute","stmt":{statement}}}{close}]}}"#);
    Request {
        path,
        body: body.into(),
    }
}

/// Sends a transaction until it meets no conflict, and returns the number of conflicts.
pub(super) async fn send_with_retries(
    connection: &mut Connection,
    requests: &[Request],
) -> Result<u64, BoxError> {
    let mut conflicts = 0;
    loop {
        match send_stream(connection, requests).await {
            Err(error) if error.to_string().contains("another commit has changed") => {
                conflicts += 1;
            }
            sent => return sent.map(|()| conflicts),
        }
    }
}

/// Sends requests in order, each with the baton of the previous response. A single request is sent
/// unchanged, so it may belong to any API.
async fn send_stream(connection: &mut Connection, requests: &[Request]) -> Result<(), BoxError> {
    let mut previous: Option<Bytes> = None;
    for mut request in requests.iter().cloned() {
        if let Some(response) = previous {
            let response: Value = serde_json::from_slice(&response)?;
            let baton = response["baton"]
                .as_str()
                .ok_or("the server closed the stream")?;
            let start = format!(r#"{{"baton":"{baton}","#);
            request.body = [start.as_bytes(), &request.body[1..]].concat().into();
        }
        previous = Some(connection.send(request).await?);
    }
    Ok(())
}

const PIPELINE: &str = "/v3/pipeline";
pub(super) const BEGIN: &str = "BEGIN IMMEDIATE";
const CLOSE: &str = r#",{"type":"close"}"#;
