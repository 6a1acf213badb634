//! Compares the results of statements by their messages alone.

use wallaby_sql::{Reply, StatementResult};

/// A failed statement, as [`without_code`] returns it.
#[must_use]
pub fn failed(message: &str) -> StatementResult {
    StatementResult::Failed(message.to_owned().into())
}

/// Replaces the error code, if any, with the generic one.
#[must_use]
pub fn without_code(result: &StatementResult) -> StatementResult {
    match result {
        StatementResult::Failed(error) => failed(&error.message),
        other => other.clone(),
    }
}

/// The results of a request that has not failed as a whole, without error codes.
#[must_use]
#[track_caller]
pub fn results(reply: &Reply) -> Vec<StatementResult> {
    assert_eq!(reply.error, None);
    reply
        .outcomes
        .iter()
        .map(|it| without_code(&it.result))
        .collect()
}
