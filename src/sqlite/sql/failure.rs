//! The error type of statement execution.

use std::ffi::c_int;

use rusqlite::{Connection, ffi};
use wallaby_pages::FullReason;

use crate::guard::denial::Denial;

/// A SQLite error, or a Wallaby error with the result code that SQLite would have used.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct Failure {
    /// The extended result code.
    pub(crate) code: c_int,
    /// The error message, without a prefix.
    pub(crate) message: String,
}

impl Failure {
    /// Creates an error from a result code and a message.
    pub(crate) fn new(code: c_int, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
        }
    }

    /// Whether the SQL could not be compiled or evaluated, as opposed to a constraint violation,
    /// corruption or a lack of resources.
    pub(crate) fn is_sql_error(&self) -> bool {
        self.code & 0xff == ffi::SQLITE_ERROR
    }

    /// Whether a conflict clause decides what remains of the failed INSERT, UPDATE or DELETE. None
    /// applies to a foreign key, or to the type check of a STRICT table.
    pub(crate) const fn is_ordinary_constraint(&self) -> bool {
        matches!(
            self.code,
            // Virtual tables report no extended code.
            ffi::SQLITE_CONSTRAINT
                | ffi::SQLITE_CONSTRAINT_CHECK
                | ffi::SQLITE_CONSTRAINT_NOTNULL
                | ffi::SQLITE_CONSTRAINT_PRIMARYKEY
                | ffi::SQLITE_CONSTRAINT_ROWID
                | ffi::SQLITE_CONSTRAINT_TRIGGER
                | ffi::SQLITE_CONSTRAINT_UNIQUE
        )
    }
}

impl From<rusqlite::Error> for Failure {
    fn from(error: rusqlite::Error) -> Self {
        // The error may stand for a panic in one of SQLite's callbacks.
        wallaby_pages::resume_callback_panic();
        match error {
            rusqlite::Error::SqliteFailure(error, Some(message)) => {
                Self::new(error.extended_code.get(), message)
            }
            other => Self::new(ffi::SQLITE_ERROR, other.to_string()),
        }
    }
}

impl From<Denial> for Failure {
    fn from(denial: Denial) -> Self {
        Self::new(ffi::SQLITE_AUTH, denial.to_string())
    }
}

impl From<Failure> for rusqlite::Error {
    fn from(failure: Failure) -> Self {
        Self::SqliteFailure(ffi::Error::new(failure.code), Some(failure.message))
    }
}

/// Replaces SQLite's generic `SQLITE_FULL` with the reason that the VFS recorded, if any.
pub(crate) fn explain_full(connection: &Connection, failure: Failure) -> Failure {
    let is_full = failure.code == ffi::SQLITE_FULL;
    match is_full
        .then(|| wallaby_pages::take_full_reason(connection))
        .flatten()
    {
        Some(reason @ (FullReason::TooLarge { .. } | FullReason::SizeLimit { .. })) => {
            Failure::new(failure.code, reason.to_string())
        }
        Some(reason) => Failure::new(NO_SPACE, reason.to_string()),
        None => match is_full
            .then(wallaby_pages::take_temporary_file_error)
            .flatten()
        {
            Some(error) => Failure::new(failure.code, error.to_string()),
            None => failure,
        },
    }
}

/// Returns `failure` as an error if the disk is full. A full disk fails the whole request rather
/// than one statement, so that a retry is safe.
pub(crate) fn check_space(failure: Option<&Failure>) -> Result<(), Failure> {
    let no_space = failure.filter(|failure| failure.code == NO_SPACE);
    no_space.cloned().map_or(Ok(()), Err)
}

/// Wallaby's extended result code of `SQLITE_FULL` for a full disk, as opposed to a size limit.
pub(crate) const NO_SPACE: c_int = ffi::SQLITE_FULL | (1 << 8);

// SQLite's own result codes are never negative.

/// The error code for a result that exceeds a limit or a budget.
pub(crate) const RESULT_TOO_LARGE: c_int = -1;
/// The error code for a step whose text is blank.
pub(crate) const NO_STATEMENT: c_int = -2;
/// The error code for a step whose text has several statements.
pub(crate) const MANY_STATEMENTS: c_int = -3;
/// The error code for work that ends while its client may still rely on a temporary object.
pub(crate) const TEMPORARY_OBJECT_LOST: c_int = -4;
