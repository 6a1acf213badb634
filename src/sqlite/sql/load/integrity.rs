//! The integrity check that loads and archive verification share.
//!
//! `PRAGMA integrity_check` does not compile if the schema uses a function, collation or tokenizer
//! that only the application defines, and it silently skips virtual tables whose module is missing.
//! Neither is corruption. Such objects are reported as unchecked, and everything else is still
//! checked, including their pages. Errors are classified by SQLite's result code.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use rusqlite::functions::FunctionFlags;
use rusqlite::types::Null;
use rusqlite::{Connection, OpenFlags, ffi};

use crate::failure::Failure;
use crate::functions::vector;
use crate::raw;
use crate::schema::{each_row, identifier, prepare, strings, text_of};
use crate::text::tokens::{Token, Tokens};

/// SQLite's default limit on the findings of one check.
const FINDINGS_MAX: usize = 100;

/// Why a database did not pass the integrity check.
#[derive(Debug, thiserror::Error)]
pub enum IntegrityError {
    /// The database is corrupt.
    #[error("the database is corrupt: {0}")]
    Corrupt(String),
    /// The check could not read the file, or ran out of resources. The database may be intact.
    #[error("the integrity check could not be completed: {0}")]
    Io(String),
}

impl From<Failure> for IntegrityError {
    fn from(failure: Failure) -> Self {
        match failure.code & 0xff {
            ffi::SQLITE_BUSY
            | ffi::SQLITE_CANTOPEN
            | ffi::SQLITE_FULL
            | ffi::SQLITE_INTERRUPT
            | ffi::SQLITE_IOERR
            | ffi::SQLITE_NOMEM
            | ffi::SQLITE_PERM => Self::Io(failure.message),
            _ => Self::Corrupt(failure.message),
        }
    }
}

/// Checks a database file that no process is writing, in either journal mode, without changing or
/// creating any file. Returns one line for each object that could not be checked. Unused pages and
/// rows that violate a CHECK constraint are not corruption.
///
/// # Errors
///
/// See [`IntegrityError`].
pub fn check_integrity(path: &Path) -> Result<Vec<String>, IntegrityError> {
    let connection = open_immutable(path)?;
    // REGEXP stays undefined, because a program on a mount may have indexed with its own.
    vector::install(&connection)?;
    let mut report = check(connection)?;
    if let Some(first) = report.inconsistencies.into_iter().next() {
        return Err(IntegrityError::Corrupt(first));
    }
    let mut wal = path.as_os_str().to_owned();
    wal.push("-wal");
    if std::fs::metadata(&wal).is_ok_and(|wal| wal.len() > 0) {
        let line = format!("the transactions in {} were not checked", wal.display());
        report.unchecked.push(line);
    }
    Ok(report.unchecked)
}

/// Runs a query on a database file that no process is writing, and returns its first column.
///
/// # Errors
///
/// The file cannot be read, or lacks what the query needs.
pub fn query_file(path: &Path, sql: &str) -> Result<Vec<String>, IntegrityError> {
    Ok(strings(&open_immutable(path)?, sql, &[])?)
}

pub(crate) fn open_immutable(path: &Path) -> Result<Connection, IntegrityError> {
    let bytes = path.as_os_str().as_bytes().iter();
    let escaped: String = bytes.map(|byte| format!("%{byte:02x}")).collect();
    // SQLite does not evaluate CHECK constraints in a read-only database.
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI;
    let io = |error: &dyn std::error::Error| {
        IntegrityError::Io(format!("cannot open {}: {error}", path.display()))
    };
    std::fs::File::open(path).map_err(|error| io(&error))?;
    let connection = Connection::open_with_flags(format!("file:{escaped}?immutable=1"), flags);
    connection.map_err(|error| io(&error))
}

/// The findings for a database whose page structure is intact.
#[derive(Debug, Default)]
pub(crate) struct Report {
    /// Rows that contradict an index or a constraint.
    pub(crate) inconsistencies: Vec<String>,
    /// The number of pages that are neither in use nor on the freelist.
    pub(crate) unused_pages: usize,
    /// The objects that could not be checked, each with the reason.
    pub(crate) unchecked: Vec<String>,
}

/// Checks a database. A corrupt page structure is an error with the code `SQLITE_CORRUPT`.
#[expect(
    clippy::needless_pass_by_value,
    reason = "the placeholders make the connection unsafe for any other use"
)]
pub(crate) fn check(connection: Connection) -> Result<Report, Failure> {
    let tables = "SELECT name FROM sqlite_schema WHERE type = 'table'";
    let tables = strings(&connection, tables, &[])?;
    let mut report = Report::default();
    let whole = report.run(&connection, "PRAGMA integrity_check", |_| true);
    let obstacle = unsupported(whole)?;
    let is_complete = obstacle.is_none();
    if !is_complete {
        report = Report::default();
    }
    let mut indexes = Vec::new();
    for table in &tables {
        let name = identifier(table);
        let mut checked = prepare(&connection, format!("PRAGMA table_info({name})")).map(drop);
        if checked.is_ok() && !is_complete {
            let pragma = format!("PRAGMA integrity_check({name})");
            checked = report.run(&connection, &pragma, |_| true);
        }
        if let Some(reason) = unsupported(checked)? {
            let line = format!("table {table} could not be fully checked: {reason}");
            report.unchecked.push(line);
            indexes.extend(computable_indexes(&connection, table)?);
        }
    }
    if !is_complete {
        let checked = report.run_with_placeholders(&connection, &indexes);
        let unexplained = obstacle.filter(|_| report.unchecked.is_empty());
        if let Some(reason) = unsupported(checked)?.or(unexplained) {
            let line = format!("pages and indexes could not be fully checked: {reason}");
            report.unchecked.push(line);
        }
    }
    if report.is_truncated() {
        let line = format!("the check stopped after {FINDINGS_MAX} findings");
        report.unchecked.push(line);
    }
    Ok(report)
}

impl Report {
    const fn is_truncated(&self) -> bool {
        self.inconsistencies.len() + self.unused_pages >= FINDINGS_MAX
    }

    /// Whether a finding names this index, or the check may have stopped before it.
    pub(crate) fn suspects_index(&self, name: &str) -> bool {
        let mention = format!(" index {name} ");
        let is_about_it = |finding| format!(" {finding} ").contains(&mention);
        self.is_truncated() || self.inconsistencies.iter().any(is_about_it)
    }

    /// Runs a checking pragma. Findings about rows count only if `is_reliable` accepts them.
    fn run(
        &mut self,
        connection: &Connection,
        pragma: &str,
        is_reliable: impl Fn(&str) -> bool,
    ) -> Result<(), Failure> {
        each_row(connection, pragma, |row| {
            let finding = text_of(row, 0);
            // Findings have no error codes. Page-level findings arrive as one row with a heading.
            if finding.starts_with("***") {
                let pages = || finding.lines().skip(1);
                if let Some(line) = pages().find(|line| !line.ends_with(": never used")) {
                    return Err(Failure::new(ffi::SQLITE_CORRUPT, line));
                }
                self.unused_pages = pages().count();
            } else if finding != "ok" && is_reliable(&finding) {
                if finding.starts_with("unable to validate") {
                    self.unchecked.push(finding);
                } else if self.inconsistencies.len() < FINDINGS_MAX {
                    self.inconsistencies.push(finding);
                }
            }
            Ok(())
        })
    }

    /// Checks all pages and the entries of `indexes`. Neither depends on the placeholders' results.
    fn run_with_placeholders(
        &mut self,
        connection: &Connection,
        indexes: &[String],
    ) -> Result<(), Failure> {
        define_placeholders(connection)?;
        self.run(connection, "PRAGMA quick_check", |_| false)?;
        if indexes.is_empty() {
            return Ok(());
        }
        // The placeholders cause a false finding for each row, which must not end the check.
        let pragma = format!("PRAGMA integrity_check({})", i32::MAX);
        self.run(connection, &pragma, |finding| {
            let index = finding.split_once(" index ");
            index.is_some_and(|(_, index)| indexes.iter().any(|name| name == index))
        })
    }
}

/// Separates SQL that cannot be evaluated here from corruption and I/O errors.
fn unsupported(result: Result<(), Failure>) -> Result<Option<String>, Failure> {
    match result {
        Err(failure) if failure.is_sql_error() => Ok(Some(failure.message)),
        other => other.map(|()| None),
    }
}

/// Returns the indexes of a table that need no application-defined function or collation.
fn computable_indexes(connection: &Connection, table: &str) -> Result<Vec<String>, Failure> {
    let sql = "SELECT name FROM sqlite_schema WHERE type = 'index' AND tbl_name = ?1";
    let mut indexes = strings(connection, sql, &[table])?;
    indexes
        .retain(|name| prepare(connection, format!("REINDEX main.{}", identifier(name))).is_ok());
    Ok(indexes)
}

/// Defines every unknown name that the schema may use as a function or a collation.
fn define_placeholders(connection: &Connection) -> Result<(), Failure> {
    let mut functions = BTreeSet::from(["regexp".to_owned()]);
    let mut collations = BTreeSet::new();
    for sql in strings(connection, "SELECT lower(sql) FROM sqlite_schema", &[])? {
        for pair in Tokens::new(&sql).zip(Tokens::new(&sql).skip(1)) {
            match pair {
                (Token::Word("collate"), Token::Word(name) | Token::Quoted(name)) => {
                    collations.insert(name.to_owned());
                }
                (Token::Word(name) | Token::Quoted(name), Token::Symbol(b'(')) => {
                    functions.insert(name.to_owned());
                }
                _ => {}
            }
        }
    }
    for known in strings(connection, "PRAGMA function_list", &[])? {
        functions.remove(&known);
    }
    let flags = FunctionFlags::SQLITE_DETERMINISTIC | FunctionFlags::SQLITE_INNOCUOUS;
    for name in functions {
        // A name that SQLite rejects belongs to a table or a type.
        let _ = connection.create_scalar_function(name.as_str(), -1, flags, |_| Ok(Null));
    }
    for name in collations {
        let comparison = format!("SELECT '' < '' COLLATE {}", identifier(&name));
        if prepare(connection, comparison).is_err() {
            raw::define_placeholder_collation(connection, &name);
        }
    }
    // A virtual table that cannot be opened is skipped only if its module is missing.
    raw::drop_modules(connection);
    Ok(())
}
