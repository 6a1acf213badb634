//! Calls whose statements take long are logged: how long, who asked, what, and never with which
//! parameters.

use std::time::Duration;

use node::{Answer, Asked, Refusal, Served};

use crate::server::state::Server;

/// Logs a call if it took longer than anybody wants.
pub(crate) fn log(
    server: &Server,
    asked: &Asked,
    took: Duration,
    served: Result<&Served, &Refusal>,
) {
    if server.options.slow_call.is_none_or(|slow| took < slow) {
        return;
    }
    let (rows, outcome) = match served {
        Ok(served) => {
            let error = served.reply.error.as_deref();
            (rows(served), error.unwrap_or("answered").to_owned())
        }
        Err(refusal) => (0, refusal.to_string()),
    };
    let Asked {
        client, statements, ..
    } = asked;
    let user = asked.caller.as_ref().map_or("", |caller| &caller.username);
    let sql = asked.sql.replace(['\n', '\r', '\t'], " ");
    // In JSON a longer number would be a text.
    let milliseconds = u64::try_from(took.as_millis()).unwrap_or(u64::MAX);
    tracing::info!(milliseconds, rows, %client, %user, statements, %sql, %outcome, "a slow call");
}

/// How many rows were returned.
fn rows(served: &Served) -> usize {
    let answers = served.reply.outcomes.iter().map(|outcome| &outcome.answer);
    let counts = answers.map(|answer| match answer {
        Answer::Rows(rows) => rows.values.len(),
        Answer::Failed(_) | Answer::Written { .. } => 0,
    });
    counts.sum()
}
