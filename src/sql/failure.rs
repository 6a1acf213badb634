//! Why a statement failed.

use std::ffi::c_int;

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

/// What was full, if our own VFS said so.
pub(crate) fn full(connection: &Connection, failure: &Failure) -> Option<String> {
    let is_full = failure.code & 0xff == ffi::SQLITE_FULL;
    is_full.then(|| pages::take_refusal(connection)).flatten()
}
