//! Databases made from SQL by a connection of their own, before anything of them reaches the
//! cluster's.

use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use rusqlite::Connection;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};

use super::dump::{self, DumpError};
use super::extensions::Extensions;
use super::failure::Failure;
use super::pragmas::{self, Treatment};
use super::schema::{each_row, strings};
use super::script::Script;
use super::vet::Unfit;
use super::violations::Violations;
use pages::Error;

/// Makes a database of at most `bytes_max` in a new file by running a script, as
/// `sqlite3 into < script` would. This is used for dumps that replace the database, and for those
/// that write the schema table. `foreign_keys` is the initial setting. Returns remarks for the
/// client.
///
/// # Errors
///
/// `Unsupported`: the script failed. `Failed`.
pub fn build(
    script: &Script,
    into: &Path,
    (page_bytes, bytes_max): (u32, u64),
    foreign_keys: bool,
    extensions: &Extensions,
    time_max: Duration,
) -> Result<Vec<String>, Unfit> {
    let connection = begin(into, (page_bytes, bytes_max), extensions, time_max)?;
    let summary = script.run(&connection, foreign_keys, |statement| {
        each_row(&connection, &statement.sql, |_| Ok(())).map_err(|failure: Failure| {
            let sql: String = statement
                .sql
                .trim()
                .chars()
                .take(SHOWN_CHARACTERS)
                .collect();
            Failure::new(failure.code, format!("{failure}, at: {sql}"))
        })?;
        Ok(!connection.is_autocommit())
    });
    let mut summary = summary.map_err(|failure| Unfit::Unsupported(failure.message))?;
    if strings(&connection, "PRAGMA page_count", &[])? == ["0"] {
        let why = "the SQL creates nothing; the database was not changed";
        return Err(Unfit::Unsupported(why.to_owned()));
    }
    let violations = Violations::find(&connection, |_| true)?;
    match violations.rejection(&Violations::default()) {
        Some(why) if summary.enforces_foreign_keys => return Err(Unfit::Unsupported(why)),
        _ => summary.remarks.extend(violations.remarks()),
    }
    Ok(summary.remarks)
}

fn undumped(error: DumpError) -> Unfit {
    match error {
        DumpError::Database(error) => Unfit::Failed(error),
        other => Unfit::Unsupported(other.to_string()),
    }
}

/// Writes the database at `from` anew in UTF-8. Returns what could not be written, and why.
pub(super) fn in_utf8(
    from: &Path,
    into: &Path,
    page_bytes: u32,
    extensions: &Extensions,
    time_max: Duration,
) -> Result<Vec<String>, Unfit> {
    let length = std::fs::metadata(from).map(|found| found.len());
    let length = length.map_err(|source| Unfit::Failed(Error::io("read", from, source)))?;
    let connection = begin(into, (page_bytes, length * GROWTH), extensions, time_max)?;
    let mut runner = Runner {
        connection: &connection,
        text: Vec::new(),
        left_out: Vec::new(),
    };
    dump::dump(from, &[], extensions, &mut runner).map_err(undumped)?;
    Ok(runner.left_out)
}

/// Runs the statements of a dump, each of which ends with a write that ends a line.
struct Runner<'a> {
    connection: &'a Connection,
    text: Vec<u8>,
    left_out: Vec<String>,
}

impl Write for Runner<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.text.extend_from_slice(bytes);
        if bytes.ends_with(b"\n") {
            let sql =
                String::from_utf8(std::mem::take(&mut self.text)).map_err(io::Error::other)?;
            match self.connection.execute_batch(&sql) {
                Ok(()) => {}
                // It needs what only the application has.
                Err(error) if !sql.starts_with("INSERT ") && !sql.starts_with("CREATE TABLE ") => {
                    let sql = sql.lines().next().unwrap_or_default();
                    self.left_out.push(format!("left out: {sql} ({error})"));
                }
                Err(error) => return Err(io::Error::other(error)),
            }
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// An empty database in a new file, and a connection that reaches nothing else.
fn begin(
    into: &Path,
    (page_bytes, bytes_max): (u32, u64),
    extensions: &Extensions,
    time_max: Duration,
) -> Result<Connection, Unfit> {
    let begin = || {
        let mut connection = Connection::open(into)?;
        let loaded = extensions.load(&connection);
        loaded.map_err(|failure| Error::Refused(failure.message))?;
        connection.pragma_update(None, "page_size", page_bytes)?;
        // The disk is also the log's.
        let pages_max = (bytes_max / u64::from(page_bytes)).clamp(1, u64::from(u32::MAX - 1));
        let set = format!("PRAGMA max_page_count={pages_max}");
        connection.query_row(&set, (), |_| Ok(()))?;
        connection.execute_batch("PRAGMA journal_mode=MEMORY; PRAGMA synchronous=OFF;")?;
        connection.execute_batch("PRAGMA foreign_keys=OFF")?;
        let deadline = Instant::now() + time_max;
        let is_late = move || Instant::now() >= deadline;
        connection.progress_handler(PROGRESS_INSTRUCTIONS, Some(is_late))?;
        connection.authorizer(Some(judge))?;
        Ok(connection)
    };
    begin().map_err(Unfit::Failed)
}

fn judge(context: AuthContext<'_>) -> Authorization {
    match context.action {
        AuthAction::Attach { .. }
        | AuthAction::Detach { .. }
        | AuthAction::Function {
            function_name: "load_extension",
        } => Authorization::Deny,
        // A dump sets some; whatever else there is could reach beyond the file.
        AuthAction::Pragma {
            pragma_name,
            pragma_value: Some(_),
        } if !is_allowed(pragma_name) => Authorization::Ignore,
        _ => Authorization::Allow,
    }
}

/// Allows the pragmas that take effect on the cluster's connection, and `writable_schema`.
fn is_allowed(pragma: &str) -> bool {
    let treatment = pragmas::treat(pragma, Some(""), false);
    matches!(
        treatment,
        Treatment::Run | Treatment::Change | Treatment::RunUntil(_)
    ) || pragma.eq_ignore_ascii_case("writable_schema")
}

/// Enough to find a statement again.
const SHOWN_CHARACTERS: usize = 80;
/// The most that a database grows by in UTF-8, with room for half-full pages.
const GROWTH: u64 = 4;
const PROGRESS_INSTRUCTIONS: std::ffi::c_int = 10_000;
