//! The disk format of a cached reply, which has no timings. The order of fields and variants must
//! not change.

use std::borrow::Cow;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use wallaby_runtime::peers::message;
use wallaby_sql::{ErrorCode, Outcome, Progress, Reply, Rows, StatementResult, StepError};

/// The results, and an error that is never set. Each result is followed by zero and by SQLite's
/// code for a failure, or else zero.
type StoredReply<'a> = (Vec<(StoredResult<'a>, u64, u32)>, Option<String>);

#[derive(Deserialize, Serialize)]
enum StoredResult<'a> {
    Failed(Cow<'a, str>),
    Rows(Cow<'a, Rows>),
    Written(i64, i64),
    Steps(Cow<'a, Progress>),
}

/// Returns `None` if the encoding is longer than `bytes_max`.
pub(super) fn encode(reply: &Reply, bytes_max: usize) -> Option<Vec<u8>> {
    let results = reply.outcomes.iter().map(|outcome| match &outcome.result {
        StatementResult::Failed(error) => StoredResult::Failed(Cow::Borrowed(&error.message)),
        StatementResult::Rows(rows) => StoredResult::Rows(Cow::Borrowed(rows)),
        StatementResult::Written {
            last_insert_id,
            rows_affected,
        } => StoredResult::Written(*last_insert_id, *rows_affected),
        StatementResult::Steps(progress) => StoredResult::Steps(Cow::Borrowed(progress)),
    });
    let codes = reply.outcomes.iter().map(|outcome| match &outcome.result {
        StatementResult::Failed(error) => error.code.sqlite().map_or(0, i32::cast_unsigned),
        _ => 0,
    });
    let stored: StoredReply<'_> = (
        results
            .zip(codes)
            .map(|(result, code)| (result, 0, code))
            .collect(),
        None,
    );
    message::encode_within(&stored, bytes_max)
}

pub(super) fn decode(bytes: &[u8]) -> Option<Reply> {
    let (results, _): StoredReply<'static> = message::decode(bytes).ok()?;
    let outcome = |(stored, _, code): (StoredResult<'_>, _, u32)| {
        let result = match stored {
            StoredResult::Failed(message) => StatementResult::Failed(StepError::new(
                ErrorCode::Sqlite(code.cast_signed()),
                message,
            )),
            StoredResult::Rows(rows) => StatementResult::Rows(rows.into_owned()),
            StoredResult::Written(last_insert_id, rows_affected) => StatementResult::Written {
                last_insert_id,
                rows_affected,
            },
            StoredResult::Steps(steps) => StatementResult::Steps(Box::new(steps.into_owned())),
        };
        Outcome {
            result,
            elapsed: Duration::ZERO,
        }
    };
    Some(Reply {
        outcomes: results.into_iter().map(outcome).collect(),
        error: None,
    })
}
