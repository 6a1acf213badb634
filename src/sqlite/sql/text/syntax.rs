//! Checks the syntax of SQL without running it. No database is consulted, so a missing table is not
//! an error.

use std::ffi::CString;
use std::sync::Arc;

use rusqlite::Connection;

use crate::failure::Failure;
use crate::guard::authorizer::{Guard, Mode};
use crate::guard::limits::Limits;
use crate::raw::{self, Prepared};
use crate::writer::{SetupError, set_up};

/// An error from SQLite's tokenizer or parser, displayed with SQLite's message.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct SyntaxError(Failure);

/// Checks SQL syntax on a private connection to an empty in-memory database.
pub struct SyntaxChecker {
    connection: Connection,
}

impl SyntaxChecker {
    /// Creates a checker.
    ///
    /// # Errors
    ///
    /// SQLite is out of memory.
    pub fn new() -> Result<Self, SetupError> {
        let connection = Connection::open_in_memory()?;
        let guard = Guard::new(Arc::default());
        set_up(&connection, &guard, &Limits::default())?;
        // Some pragmas take effect on the whole process at compile time. The guard denies them.
        raw::install(&connection, &guard)?;
        guard.set_mode(Mode::Read);
        Ok(Self { connection })
    }

    /// Checks the statements of `sql` in order. The check stops successfully at the first statement
    /// that fails to compile for a reason other than syntax.
    ///
    /// # Errors
    ///
    /// Returns the first syntax error.
    pub fn check(&self, sql: &str) -> Result<(), SyntaxError> {
        let Ok(terminated) = CString::new(sql) else {
            return Ok(());
        };
        let mut offset = 0;
        while offset < sql.len() && !crate::guard::watchdog::interrupts() {
            match Prepared::new(&self.connection, &terminated, offset) {
                Ok((_, end)) => offset = end.max(offset + 1),
                Err(failure) if is_syntax(&failure.message) => return Err(SyntaxError(failure)),
                Err(_) => break,
            }
        }
        Ok(())
    }
}

/// Recognizes the messages of SQLite's parser and tokenizer, which have no result code of their
/// own. Other compile errors concern names and authorization.
fn is_syntax(message: &str) -> bool {
    message.ends_with(": syntax error")
        || message == "incomplete input"
        || message.starts_with("unrecognized token: ")
}
