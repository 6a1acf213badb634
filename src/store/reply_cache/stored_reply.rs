//! The disk format of a cached reply. It has no timings, and the errors of rqlite's API have no
//! codes, which that API does not show. The order of fields and variants must not change.

use std::borrow::Cow;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use runtime::message;
use sql::{Outcome, Progress, Reply, Rows, StatementResult};

/// The results, each with a zero duration, and an error that is never set.
type StoredReply<'a> = (Vec<(StoredResult<'a>, Duration)>, Option<String>);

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
    let stored: StoredReply<'_> = (
        results.map(|result| (result, Duration::ZERO)).collect(),
        None,
    );
    message::encode_within(&stored, bytes_max)
}

pub(super) fn decode(bytes: &[u8]) -> Option<Reply> {
    let (results, _): StoredReply<'static> = message::decode(bytes).ok()?;
    let outcome = |(stored, elapsed): (StoredResult<'_>, _)| {
        let result = match stored {
            StoredResult::Failed(message) => StatementResult::Failed(message.into_owned().into()),
            StoredResult::Rows(rows) => StatementResult::Rows(rows.into_owned()),
            StoredResult::Written(last_insert_id, rows_affected) => StatementResult::Written {
                last_insert_id,
                rows_affected,
            },
            StoredResult::Steps(steps) => StatementResult::Steps(Box::new(steps.into_owned())),
        };
        Outcome { result, elapsed }
    };
    Some(Reply {
        outcomes: results.into_iter().map(outcome).collect(),
        error: None,
    })
}
