//! The slow request log. An entry has the duration, the client and the SQL, but never the bound
//! parameters.

use std::time::Duration;

use replica::{RequestError, RequestInfo, SqlResponse, StatementResult};

use crate::server::state::Server;

/// Logs a request if it reached the configured threshold.
pub(crate) fn log(
    server: &Server,
    info: &RequestInfo,
    elapsed: Duration,
    served: Result<&SqlResponse, &RequestError>,
) {
    log_with(server, info, elapsed, || match served {
        Ok(served) => {
            let error = served.reply.error.as_ref();
            (
                rows(served),
                error.map_or("ok", |it| &it.message).to_owned(),
            )
        }
        Err(error) => (0, error.to_string()),
    });
}

/// Like [`log`], with a function that returns the number of rows and the outcome.
pub(crate) fn log_with(
    server: &Server,
    info: &RequestInfo,
    elapsed: Duration,
    summarize: impl FnOnce() -> (usize, String),
) {
    if server
        .options
        .slow_request_threshold
        .is_none_or(|slow| elapsed < slow)
    {
        return;
    }
    let (rows, outcome) = summarize();
    let RequestInfo {
        client, statements, ..
    } = info;
    let user = info.caller.as_ref().map_or("", |caller| &caller.username);
    let sql = info.sql.replace(['\n', '\r', '\t'], " ");
    // The JSON log format would write a `u128` as a string.
    let milliseconds = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
    let database = server.named.as_ref().map(|it| it.record.name.as_str());
    tracing::info!(
        milliseconds, rows, database, %client, %user, statements, %sql, %outcome, "slow request"
    );
}

/// Counts the returned rows.
fn rows(served: &SqlResponse) -> usize {
    let results = served.reply.outcomes.iter().map(|outcome| &outcome.result);
    let counts = results.map(|result| match result {
        StatementResult::Rows(rows) => rows.values.len(),
        _ => 0,
    });
    counts.sum()
}
