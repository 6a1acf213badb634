//! The steps of a session request, and their results.
//!
//! These types are encoded with bincode in forwarded requests and cached replies, so the order of
//! their fields and variants is part of the wire and disk formats.

use std::time::Duration;

use rusqlite::ffi;
use serde::{Deserialize, Serialize};

use crate::failure::{
    Failure, MANY_STATEMENTS, NO_SPACE, NO_STATEMENT, RESULT_TOO_LARGE, TEMPORARY_OBJECT_LOST,
};
use crate::results::packed_rows::PackedRows;
use crate::values::Statement;

/// One SQL statement of a request, with the condition under which it runs.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct Step {
    /// The step is skipped unless this holds.
    pub condition: Condition,
    /// What to do with the statement.
    pub action: StepAction,
    /// In a session, exactly one SQL statement, whose parameter names may include their prefix.
    pub statement: Statement,
}

/// What a step does with its statement.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum StepAction {
    /// Runs the statement and returns its rows.
    Query,
    /// Runs the statement and discards its rows.
    Execute,
    /// Compiles the statement without running it.
    Describe,
}

/// A Boolean expression over the results of earlier steps. The empty expression is true.
///
/// The terms are in postfix order, so that neither decoding nor evaluation is recursive.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub struct Condition(pub Vec<Term>);

/// An operand or operator of a [`Condition`]. Steps are numbered from 0 within their request.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Term {
    /// The step ran and succeeded.
    Succeeded(usize),
    /// The step ran and failed.
    Failed(usize),
    /// No transaction is open.
    IsAutocommit,
    /// Negates the preceding value.
    Not,
    /// Whether all of this many preceding values are true.
    And(usize),
    /// Whether any of this many preceding values is true.
    Or(usize),
}

/// How a step ended, as far as conditions can tell.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum StepStatus {
    /// The condition was false.
    Skipped,
    /// The step ran without an error.
    Succeeded,
    /// The step returned an error.
    Failed,
}

impl Condition {
    /// Evaluates the expression, given the statuses of all earlier steps.
    #[must_use]
    pub fn holds(&self, statuses: &[StepStatus], is_autocommit: bool) -> bool {
        let mut stack = Vec::new();
        for term in &self.0 {
            let value = match *term {
                Term::Succeeded(step) => statuses.get(step) == Some(&StepStatus::Succeeded),
                Term::Failed(step) => statuses.get(step) == Some(&StepStatus::Failed),
                Term::IsAutocommit => is_autocommit,
                Term::Not => stack.pop() == Some(false),
                Term::And(count) => stack
                    .drain(stack.len().saturating_sub(count)..)
                    .all(|holds| holds),
                Term::Or(count) => stack
                    .drain(stack.len().saturating_sub(count)..)
                    .any(|holds| holds),
            };
            stack.push(value);
        }
        stack.pop().unwrap_or(true)
    }
}

/// The result of a step, or one page of it (see [`Execution::has_more`]).
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct StepResult {
    /// What the step produced.
    pub outcome: StepOutcome,
    /// Whether no transaction is open after the step.
    pub is_autocommit: bool,
}

/// What a step produced.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub enum StepOutcome {
    /// The condition was false.
    Skipped,
    /// The statement ran.
    Executed(Execution),
    /// The statement was compiled.
    Described(Description),
    /// The statement failed, or could not be run.
    Failed(StepError),
}

impl StepOutcome {
    /// The status of the step, or `None` if further pages of its result follow.
    #[must_use]
    pub const fn status(&self) -> Option<StepStatus> {
        match self {
            Self::Executed(Execution { has_more: true, .. }) => None,
            Self::Executed(_) | Self::Described(_) => Some(StepStatus::Succeeded),
            Self::Skipped => Some(StepStatus::Skipped),
            Self::Failed(_) => Some(StepStatus::Failed),
        }
    }
}

/// The output of a statement.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub struct Execution {
    /// The result columns.
    pub columns: Vec<Column>,
    /// The values, row by row.
    pub rows: PackedRows,
    /// Whether the next result belongs to the same step: another page, or the error that ends it.
    pub has_more: bool,
    /// The number of rows that an INSERT, UPDATE or DELETE changed; 0 for other statements.
    pub rows_affected: u64,
    /// The session's `last_insert_rowid()` after an INSERT, UPDATE or DELETE.
    pub last_insert_id: Option<i64>,
    /// The execution time.
    pub elapsed: Duration,
}

/// A result column.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Column {
    /// The column name.
    pub name: String,
    /// The type as written in the table definition, or `None` for an expression.
    pub declared_type: Option<String>,
}

/// The interface of a compiled statement.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Description {
    /// The name of each parameter with its prefix, or `None` for `?` and for an unused index.
    pub parameters: Vec<Option<String>>,
    /// The result columns.
    pub columns: Vec<Column>,
    /// `sqlite3_stmt_isexplain`.
    pub is_explain: bool,
    /// `sqlite3_stmt_readonly`.
    pub is_read_only: bool,
}

impl Description {
    /// Returns the approximate memory use of the description in bytes.
    pub(crate) fn weight(&self) -> usize {
        let types = self.columns.iter().flat_map(|column| &column.declared_type);
        let names = self.columns.iter().map(|column| &column.name).chain(types);
        let texts = names.chain(self.parameters.iter().flatten());
        let lists = size_of_val(&self.columns[..]) + size_of_val(&self.parameters[..]);
        lists + texts.map(String::len).sum::<usize>()
    }
}

/// Why a step or a whole request failed.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[error("{message}")]
pub struct StepError {
    /// The kind of failure.
    pub code: ErrorCode,
    /// The message for the client. No caller may branch on it.
    pub message: String,
}

/// The kind of a [`StepError`].
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum ErrorCode {
    /// An extended result code of SQLite. See the associated constants for Wallaby's own uses.
    Sqlite(i32),
    /// The text contains no statement.
    NoStatement,
    /// The text contains more than one statement.
    ManyStatements,
    /// The arguments do not match the statement's parameters.
    Arguments,
    /// The rows exceed the memory limit for results.
    TooLarge,
    /// The transaction was rolled back because it exceeded a time limit.
    TransactionTimeout,
    /// The statement may or may not have been committed.
    OutcomeUnknown,
    /// The steps or their transaction were rolled back, because they ended with a temporary object
    /// on which later statements may depend. The session must not run any further statement.
    TemporaryObjectLost,
}

impl ErrorCode {
    /// Whether a constraint has failed, or a trigger has raised an error.
    #[must_use]
    pub const fn is_constraint(self) -> bool {
        matches!(self, Self::Sqlite(code) if code & 0xff == ffi::SQLITE_CONSTRAINT)
    }

    /// `SQLITE_BUSY`: nothing was committed, and the statement or transaction can be retried.
    pub const BUSY: Self = Self::Sqlite(ffi::SQLITE_BUSY);
    /// `SQLITE_BUSY_SNAPSHOT`: the transaction cannot write, because its snapshot is outdated.
    pub const OUTDATED: Self = Self::Sqlite(ffi::SQLITE_BUSY_SNAPSHOT);
    /// `SQLITE_CORRUPT`: the statement needs a corrupt page.
    pub const CORRUPT: Self = Self::Sqlite(ffi::SQLITE_CORRUPT);
    /// `SQLITE_FULL` because of a size limit.
    pub const FULL: Self = Self::Sqlite(ffi::SQLITE_FULL);
    /// `SQLITE_FULL` because of a full disk, as opposed to a size limit.
    pub const NO_SPACE: Self = Self::Sqlite(NO_SPACE);
    /// `SQLITE_INTERRUPT`: the statement or transaction was cancelled.
    pub const CANCELLED: Self = Self::Sqlite(ffi::SQLITE_INTERRUPT);
    /// `SQLITE_AUTH`: the user lacks a permission.
    pub const DENIED: Self = Self::Sqlite(ffi::SQLITE_AUTH);
    /// `SQLITE_ERROR`: any other failure.
    pub const OTHER: Self = Self::Sqlite(ffi::SQLITE_ERROR);

    /// The extended result code that SQLite defines for this failure, if any.
    #[must_use]
    pub const fn sqlite(self) -> Option<i32> {
        match self {
            Self::NO_SPACE => Some(ffi::SQLITE_FULL),
            Self::Sqlite(code @ 1..) => Some(code),
            _ => None,
        }
    }
}

impl StepError {
    /// Creates an error from its kind and message.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { code, message }
    }

    /// Whether SQLite lacked disk space or intact files. A lack of memory does not count, because
    /// the heap fails the statement that holds the most.
    #[must_use]
    pub fn is_resource_error(&self) -> bool {
        let ErrorCode::Sqlite(code) = self.code else {
            return false;
        };
        match code & 0xff {
            ffi::SQLITE_CANTOPEN
            | ffi::SQLITE_CORRUPT
            | ffi::SQLITE_IOERR
            | ffi::SQLITE_PROTOCOL => true,
            // A size limit has the same code, but never SQLite's own message.
            ffi::SQLITE_FULL => code == NO_SPACE || self.message == "database or disk is full",
            _ => false,
        }
    }
}

/// An error with the generic code `SQLITE_ERROR`.
impl From<String> for StepError {
    fn from(message: String) -> Self {
        Self::new(ErrorCode::OTHER, message)
    }
}

impl From<Failure> for StepError {
    fn from(failure: Failure) -> Self {
        let code = match failure.code {
            NO_STATEMENT => ErrorCode::NoStatement,
            MANY_STATEMENTS => ErrorCode::ManyStatements,
            RESULT_TOO_LARGE => ErrorCode::TooLarge,
            TEMPORARY_OBJECT_LOST => ErrorCode::TemporaryObjectLost,
            ffi::SQLITE_RANGE => ErrorCode::Arguments,
            code => ErrorCode::Sqlite(code),
        };
        Self::new(code, failure.message)
    }
}
