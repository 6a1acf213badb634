//! A SQL script that is loaded atomically.
//!
//! `PRAGMA foreign_keys` in a script applies to that script only. While it is on, INSERT, UPDATE
//! and DELETE run their foreign key actions, but violations are left to the caller's check at the
//! end. DROP TABLE never runs them: replacing a parent table must not delete child rows.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use rusqlite::config::DbConfig;
use rusqlite::{Connection, ffi};

use crate::dump;
use crate::failure::Failure;
use crate::guard::pragmas::{self, is_on};
use crate::load::validate::ValidationError;
use crate::schema::prepare;
use crate::text::long_literals;
use crate::text::splitter::Splitter;
use crate::text::tokens::{self, Keyword, Tokens};
use crate::values::Statement;
use wallaby_pages::Error;

const UNTERMINATED: &str = "the SQL ends inside a transaction (BEGIN without COMMIT), so the file \
     is probably truncated; nothing was loaded";
const FAILED_DUMP: &str = "the dump ends with \"ROLLBACK; -- due to errors\": sqlite3 could not \
     read all of its source database; nothing was loaded";
const VACUUM_SKIPPED: &str = "VACUUM was skipped because a load is one transaction";

/// A file of SQL statements.
#[derive(Debug)]
pub struct Script {
    path: PathBuf,
    /// Whether the script writes the schema table, which only [`build`](crate::build) allows.
    pub writes_schema: bool,
    pub(crate) has_disallowed_pragma: bool,
}

/// The result of running all statements of a load.
#[derive(Default)]
pub(crate) struct Summary {
    /// Whether anything was written while foreign keys were on.
    pub(crate) enforces_foreign_keys: bool,
    pub(crate) notices: Vec<String>,
}

impl Script {
    /// Scans the file without running it.
    ///
    /// # Errors
    ///
    /// `InvalidScript` if the file is not SQL text; `Internal` if it cannot be read.
    pub fn scan(path: &Path) -> Result<Self, ValidationError> {
        let invalid = |error: io::Error| match error.kind() {
            ErrorKind::InvalidData => ValidationError::InvalidScript(error),
            _ => ValidationError::Internal(Error::io("read", path, error)),
        };
        let mut script = Self {
            path: path.to_owned(),
            writes_schema: false,
            has_disallowed_pragma: false,
        };
        let mut splitter = Splitter::open(path).map_err(invalid)?;
        while let Some(sql) = splitter.next_statement().map_err(invalid)? {
            if tokens::keyword(&sql) != Keyword::Change {
                script.writes_schema |= tokens::writes_schema(&sql);
                script.has_disallowed_pragma |= tokens::has_disallowed_pragma(&sql);
            }
        }
        Ok(script)
    }

    /// If the file is a dump that says it has only some tables, returns their list.
    #[must_use]
    pub fn partial_tables(path: &Path) -> Option<String> {
        // Running the script reports a file that cannot be read.
        let first = Splitter::open(path).ok()?.next_statement().ok()??;
        let tables = first.trim_start().strip_prefix(dump::PARTIAL)?;
        tables.lines().next().map(str::to_owned)
    }

    /// Passes each statement to `execute`, which runs it on `connection` and returns whether the
    /// script has a transaction open. The connection must not enforce foreign keys itself. After an
    /// error the caller must discard all changes.
    pub(crate) fn run(
        &self,
        connection: &Connection,
        mut foreign_keys: bool,
        mut execute: impl FnMut(&Statement) -> Result<bool, Failure>,
    ) -> Result<Summary, Failure> {
        let read_error =
            |error| Failure::new(ffi::SQLITE_IOERR, format!("cannot read SQL: {error}"));
        let mut splitter = Splitter::open(&self.path).map_err(read_error)?;
        let mut summary = Summary::default();
        let mut in_transaction = false;
        let mut keyword = Keyword::Other;
        while let Some(sql) = splitter.next_statement().map_err(read_error)? {
            if keyword == Keyword::Rollback && sql.starts_with(" -- due to errors") {
                return Err(Failure::new(ffi::SQLITE_ERROR, FAILED_DUMP));
            }
            keyword = tokens::keyword(&sql);
            if tokens::is_blank(&sql) || clears_missing_sequence(connection, &sql) {
                continue;
            }
            if let Some(is_on) = foreign_keys_pragma(&sql) {
                foreign_keys = is_on;
                continue;
            }
            if keyword == Keyword::Vacuum && !Tokens::new(&sql).any(|token| token.is_word("INTO")) {
                summary.notices = vec![VACUUM_SKIPPED.to_owned()];
                continue;
            }
            let statement = long_literals::to_parameters(sql);
            if !statement.parameters.is_empty() {
                splitter.refund();
            }
            let changes_rows = keyword.may_change_rows();
            summary.enforces_foreign_keys |=
                foreign_keys && (changes_rows || keyword == Keyword::Define);
            let result = if foreign_keys && changes_rows {
                with_foreign_key_actions(connection, || execute(&statement))
                    .map(|()| in_transaction)
            } else {
                execute(&statement)
            };
            in_transaction = result?;
        }
        if in_transaction {
            return Err(Failure::new(ffi::SQLITE_ERROR, UNTERMINATED));
        }
        Ok(summary)
    }
}

/// Runs a statement with cascades and the other foreign key actions, ignoring violations.
fn with_foreign_key_actions(
    connection: &Connection,
    mut execute: impl FnMut() -> Result<bool, Failure>,
) -> Result<(), Failure> {
    let needs_transaction = connection.is_autocommit();
    if needs_transaction {
        connection.execute_batch("BEGIN")?;
    }
    connection.execute_batch("PRAGMA defer_foreign_keys=ON")?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, true)?;
    let result = execute();
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, false)?;
    // This also resets SQLite's count of deferred violations.
    connection.execute_batch("PRAGMA defer_foreign_keys=OFF")?;
    match result {
        // The parent table or its unique index may be created later in the script.
        Err(failure) if failure.is_sql_error() && !connection.is_autocommit() => execute()?,
        result => result?,
    };
    if needs_transaction {
        connection.execute_batch("COMMIT")?;
    }
    Ok(())
}

/// The value that a statement assigns to `PRAGMA foreign_keys`.
fn foreign_keys_pragma(sql: &str) -> Option<bool> {
    let (name, value) = pragmas::parse(sql)?;
    let is_match = matches!(name.as_str(), "foreign_keys" | "request_foreign_keys");
    value.filter(|_| is_match).map(is_on)
}

/// Dumps from sqlite3 and rqlite clear `sqlite_sequence` even if they
/// contain no AUTOINCREMENT table that would create it.
fn clears_missing_sequence(connection: &Connection, sql: &str) -> bool {
    matches!(
        sql.trim(),
        "DELETE FROM sqlite_sequence;" | "DELETE FROM \"sqlite_sequence\";"
    ) && prepare(connection, sql).is_err_and(|failure| failure.is_sql_error())
}
