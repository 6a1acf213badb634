//! Why a statement failed.

use std::ffi::c_int;

use pages::FullReason;
use rusqlite::{Connection, ffi};

/// An error of SQLite (or of a rule of ours, with the code that SQLite would have used).
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct Failure {
    /// The extended result code.
    pub(crate) code: c_int,
    /// SQLite's text, undecorated.
    pub(crate) message: String,
}

impl Failure {
    /// An error that SQLite did not report itself.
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
}

impl From<rusqlite::Error> for Failure {
    fn from(error: rusqlite::Error) -> Self {
        match error {
            rusqlite::Error::SqliteFailure(error, Some(message)) => {
                Self::new(error.extended_code, message)
            }
            other => Self::new(ffi::SQLITE_ERROR, other.to_string()),
        }
    }
}

/// Replaces SQLite's generic `SQLITE_FULL` with the reason that our VFS recorded, if there is one.
pub(crate) fn explain_full(connection: &Connection, failure: Failure) -> Failure {
    let is_full = failure.code == ffi::SQLITE_FULL;
    match is_full.then(|| pages::take_refusal(connection)).flatten() {
        Some(FullReason::NoSpace(message)) => Failure::new(NO_SPACE, message),
        Some(FullReason::TooLarge(message)) => Failure::new(failure.code, message),
        None => failure,
    }
}

/// A full disk fails the whole request rather than one statement, so that a retry is safe.
pub(crate) fn check_space(failure: Option<&Failure>) -> Result<(), Failure> {
    let no_space = failure.filter(|failure| failure.code == NO_SPACE);
    no_space.cloned().map_or(Ok(()), Err)
}

/// Our extended result code of `SQLITE_FULL` for a full disk, as opposed to a size limit.
pub(crate) const NO_SPACE: c_int = ffi::SQLITE_FULL | (1 << 8);
