//! The reply to a request, with the result of each statement.
//!
//! [`Rows`] is encoded with bincode in cached replies, so the order of its fields is part of the
//! disk format.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::results::packed_rows::PackedRows;
use crate::session::progress::Progress;
use crate::session::step::{StepError, StepOutcome};
use crate::values::Value;

/// The result rows of one statement.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub struct Rows {
    /// Column names.
    pub columns: Vec<String>,
    /// For each column: the declared type in lower case, otherwise the storage class of the first
    /// row's value, otherwise an empty string.
    pub types: Vec<String>,
    /// For each column, whether its entry in `types` is a declared type.
    pub declared: Vec<bool>,
    /// The values, row by row.
    pub values: PackedRows,
}

/// The result of one statement.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub enum StatementResult {
    /// The statement failed.
    Failed(StepError),
    /// The statement returned a result set.
    Rows(Rows),
    /// The statement returned no result set. As in rqlite, the counters belong to the node's write
    /// connection.
    Written {
        /// `sqlite3_last_insert_rowid`, which persists across requests.
        last_insert_id: i64,
        /// `sqlite3_changes`, which persists across requests.
        rows_affected: i64,
    },
    /// The results of a session's steps, as the only outcome of a reply.
    Steps(Box<Progress>),
}

/// The result of one statement with its execution time.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct Outcome {
    /// The result.
    pub result: StatementResult,
    /// The execution time.
    pub elapsed: Duration,
}

/// The results of one request. With `transaction`, they end at the first failed statement.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub struct Reply {
    /// One outcome for each statement that ran. Empty statements have none.
    pub outcomes: Vec<Outcome>,
    /// A failure of the request as a whole (rqlite's top-level `error`), such as `disallowed
    /// pragma`.
    pub error: Option<StepError>,
}

/// The name of the only column of the result that carries a load's notices. This name is part of
/// the wire format and of the HTTP response: [`Reply::add_notices`] writes it and
/// [`Reply::notices`] reads it.
const NOTICE_COLUMN: &str = "remark";

impl From<Progress> for Reply {
    fn from(progress: Progress) -> Self {
        let outcome = Outcome {
            result: StatementResult::Steps(Box::new(progress)),
            elapsed: Duration::ZERO,
        };
        Self {
            outcomes: vec![outcome],
            error: None,
        }
    }
}

impl Reply {
    /// The reply to a request that has failed as a whole.
    pub fn failed(error: impl Into<StepError>) -> Self {
        Self {
            outcomes: Vec::new(),
            error: Some(error.into()),
        }
    }

    /// Returns the error of the whole request, if any, and then those of its statements.
    pub fn errors(&self) -> impl Iterator<Item = &StepError> {
        let statements = self
            .outcomes
            .iter()
            .filter_map(|outcome| match &outcome.result {
                StatementResult::Failed(error) => Some(error),
                _ => None,
            });
        let steps = self
            .progress()
            .into_iter()
            .flat_map(|progress| &progress.results);
        let steps = steps.filter_map(|step| match &step.outcome {
            StepOutcome::Failed(error) => Some(error),
            _ => None,
        });
        self.error.iter().chain(statements).chain(steps)
    }

    pub(crate) fn progress(&self) -> Option<&Progress> {
        match &self.outcomes.last()?.result {
            StatementResult::Steps(progress) => Some(progress),
            _ => None,
        }
    }

    /// Returns the results of a session's steps, if the reply has them.
    #[must_use]
    pub fn into_progress(mut self) -> Option<Progress> {
        match self.outcomes.pop()?.result {
            StatementResult::Steps(progress) => Some(*progress),
            _ => None,
        }
    }

    /// Returns the notices (warnings) that a load produced.
    pub fn notices(&self) -> impl Iterator<Item = String> {
        let rows = self
            .outcomes
            .iter()
            .filter_map(|outcome| match &outcome.result {
                StatementResult::Rows(rows) if rows.columns == [NOTICE_COLUMN] => {
                    Some(&rows.values)
                }
                _ => None,
            });
        rows.flat_map(PackedRows::to_vec)
            .filter_map(|row| match row.first() {
                Some(Value::Text(text)) => Some(String::from_utf8_lossy(text).into_owned()),
                _ => None,
            })
    }

    /// Returns the rows of each statement that has a result set.
    pub fn rows_mut(&mut self) -> impl Iterator<Item = &mut PackedRows> {
        let results = self.outcomes.iter_mut().map(|outcome| &mut outcome.result);
        results.flat_map(|result| {
            let (rows, progress) = match result {
                StatementResult::Rows(rows) => (Some(&mut rows.values), None),
                StatementResult::Steps(progress) => (None, Some(&mut **progress)),
                _ => (None, None),
            };
            rows.into_iter()
                .chain(progress.into_iter().flat_map(Progress::rows_mut))
        })
    }

    /// Appends a load's notices, if any, as a result set that rqlite clients can read.
    pub fn add_notices(&mut self, notices: Vec<String>) {
        if notices.is_empty() {
            return;
        }
        let row = |notice: String| vec![Value::Text(notice.into_bytes())];
        self.outcomes.push(Outcome {
            result: StatementResult::Rows(Rows {
                columns: vec![NOTICE_COLUMN.to_owned()],
                types: vec!["text".to_owned()],
                declared: vec![false],
                values: notices.into_iter().map(row).collect(),
            }),
            elapsed: Duration::ZERO,
        });
    }
}
