//! Runs the replica's own queries on the reader pool.

use std::time::Duration;

use tokio::sync::oneshot;

use wallaby_sql::{CancelToken, Readers, RequestKind, RqliteProgram, StatementResult, Value};

/// Runs queries, and returns the first value of the last one or the message of the failure.
pub(crate) async fn read(readers: &Readers, queries: &[&str]) -> Result<Option<Value>, String> {
    let mut request = RqliteProgram::of_sql(RequestKind::Query, queries.iter().copied());
    request.statement_timeout = Some(STATEMENT_TIMEOUT);
    let (sender, reply) = oneshot::channel();
    let done = Box::new(move |reply| drop(sender.send(reply)));
    let submitted = readers.submit(request.into(), CancelToken::default(), done);
    submitted.map_err(|full| full.to_string())?;
    let reply = reply.await.map_err(|_| "the readers have stopped")?;
    let mut last_value = None;
    for outcome in reply.outcomes {
        match outcome.result {
            StatementResult::Failed(error) => return Err(error.message),
            StatementResult::Rows(rows) => last_value = rows.values.iter().flatten().next(),
            _ => {}
        }
    }
    reply
        .error
        .map_or(Ok(last_value), |error| Err(error.message))
}

/// Ends the read of a schema that never ends, which would block checkpoints even after a load.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(30);
