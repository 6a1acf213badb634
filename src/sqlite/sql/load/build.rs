//! Builds a new database file from SQL on a private connection, before the cluster sees any of it.

use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::{Connection, ffi};

use crate::dump::{self, DumpError};
use crate::failure::Failure;
use crate::functions::extensions::Extensions;
use crate::functions::vector::index::VectorIndex;
use crate::guard::cancellation::CancelToken;
use crate::guard::pragmas::{self, Treatment};
use crate::guard::run_time::time_limit_exceeded;
use crate::load::private;
use crate::load::script::Script;
use crate::load::validate::ValidationError;
use crate::load::violations::Violations;
use crate::schema::shadow_dependents;
use crate::schema::{prepare, run_with, strings};
use crate::statement::temporary;
use crate::text::quotes;
use crate::text::tokens::{self, Keyword};
use crate::values::Parameter;
use wallaby_pages::Error;

/// Builds a database of at most `bytes_max` in a new file by running a script, like `sqlite3 into <
/// script`. This is used for dumps that replace the database, and for dumps that write the schema
/// table. `foreign_keys` is the initial setting. Returns notices for the client.
///
/// # Errors
///
/// `ScriptFailed` if a statement fails, times out or is cancelled, `EmptyScript` if the script
/// creates nothing, `ForeignKeys` if it enforces and violates foreign keys, `Internal` if the file
/// cannot be created.
pub fn build(
    script: &Script,
    into: &Path,
    (page_bytes, bytes_max): (u32, u64),
    foreign_keys: bool,
    extensions: &Extensions,
    timeout: Duration,
    cancel_token: &CancelToken,
) -> Result<Vec<String>, ValidationError> {
    let limit = cancel_token.time_limit().filter(|limit| *limit < timeout);
    let timeout = limit.unwrap_or(timeout);
    let started = Instant::now();
    let cancel_token = cancel_token.clone();
    let is_over = move || cancel_token.is_cancelled() || started.elapsed() >= timeout;
    let connection = begin(into, (page_bytes, bytes_max), extensions, is_over.clone())?;

    let summary = script.run(&connection, foreign_keys, |statement| {
        // A short statement never reaches the progress handler.
        if is_over() {
            return Err(Failure::new(ffi::SQLITE_INTERRUPT, "interrupted"));
        }
        run_statement(&connection, &statement.sql, &statement.parameters).map_err(
            |failure: Failure| {
                let sql: String = statement
                    .sql
                    .trim()
                    .chars()
                    .take(EXCERPT_CHARACTERS)
                    .collect();
                Failure::new(failure.code, format!("{failure}, at: {sql}"))
            },
        )?;
        Ok(!connection.is_autocommit())
    });
    let summary = summary.and_then(|summary| {
        let loss = temporary::check_discard(&connection, &[])?;
        loss.map_or(Ok(summary), |loss| Err(loss.into()))
    });
    let mut summary = summary.map_err(|failure| {
        let exceeded = limit.filter(|_| is_over()).map(time_limit_exceeded);
        ValidationError::ScriptFailed(exceeded.unwrap_or(failure).message)
    })?;
    if strings(&connection, "PRAGMA page_count", &[])? == ["0"] {
        return Err(ValidationError::EmptyScript);
    }
    let violations = Violations::find(&connection, |_| true)?;
    match violations.rejection(&Violations::default()) {
        Some(error) if summary.enforces_foreign_keys => return Err(error.into()),
        _ => summary.notices.extend(violations.notices()),
    }
    Ok(summary.notices)
}

fn run_statement(
    connection: &Connection,
    sql: &str,
    parameters: &[Parameter],
) -> Result<(), Failure> {
    if let Some(index) = VectorIndex::parse(sql)?
        && let Some(sql) = index.rewrite(connection)?
    {
        return run_statement(connection, &sql, &[]);
    }
    let prepared = prepare(connection, sql)?;
    if let Some(checked) = quotes::with_backticks(sql) {
        prepare(connection, checked).map_err(quotes::mistyped)?;
    }
    run_with(prepared, parameters)?;
    if matches!(
        tokens::keyword(sql),
        Keyword::Define | Keyword::DefineVirtual
    ) {
        shadow_dependents::check_after(connection, "main", sql)?;
        shadow_dependents::check_after(connection, "temp", sql)?;
    }
    Ok(())
}

fn from_dump_error(error: DumpError) -> ValidationError {
    match error {
        DumpError::Database(error) => ValidationError::Internal(error),
        other => ValidationError::Conversion(other),
    }
}

/// Converts the database at `from` to UTF-8. Returns one notice for each skipped schema object.
pub(crate) fn convert_to_utf8(
    from: &Path,
    into: &Path,
    page_bytes: u32,
    extensions: &Extensions,
    timeout: Duration,
) -> Result<Vec<String>, ValidationError> {
    let length = std::fs::metadata(from).map(|found| found.len());
    let length =
        length.map_err(|source| ValidationError::Internal(Error::io("read", from, source)))?;
    let started = Instant::now();
    let connection = begin(
        into,
        (page_bytes, length * GROWTH_FACTOR_MAX),
        extensions,
        move || started.elapsed() >= timeout,
    )?;
    let mut runner = Runner {
        connection: &connection,
        text: Vec::new(),
        skipped: Vec::new(),
    };
    dump::dump(from, None, &[], extensions, &mut runner).map_err(from_dump_error)?;
    // If every object was skipped, the file does not have its first page yet.
    connection
        .execute_batch("BEGIN IMMEDIATE; COMMIT")
        .map_err(|error| ValidationError::Internal(Error::Sqlite(error)))?;
    Ok(runner.skipped)
}

/// Executes a dump as it is written. Each write that ends with a newline completes a statement.
struct Runner<'a> {
    connection: &'a Connection,
    text: Vec<u8>,
    skipped: Vec<String>,
}

impl Write for Runner<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.text.extend_from_slice(bytes);
        if bytes.ends_with(b"\n") {
            let sql =
                String::from_utf8(std::mem::take(&mut self.text)).map_err(io::Error::other)?;
            match self.connection.execute_batch(&sql) {
                Ok(()) => {}
                // The object needs a function, collation or module that only the application
                // defines.
                Err(error) if !sql.starts_with("INSERT ") && !sql.starts_with("CREATE TABLE ") => {
                    let sql = sql.lines().next().unwrap_or_default();
                    self.skipped.push(format!("skipped: {sql} ({error})"));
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

/// Creates an empty database in a new file. The connection cannot access any other file.
fn begin(
    into: &Path,
    (page_bytes, bytes_max): (u32, u64),
    extensions: &Extensions,
    is_over: impl Fn() -> bool + Clone + Send + 'static,
) -> Result<Connection, ValidationError> {
    let begin = || {
        let mut connection = Connection::open(into)?;
        private::restrict(&mut connection, is_over)?;
        let loaded = extensions.load(&connection);
        loaded.map_err(|failure| Error::ConnectionSetup(failure.message))?;
        connection.pragma_update(None, "page_size", page_bytes)?;
        // Limit the size, because the Raft log shares the disk.
        let pages_max = (bytes_max / u64::from(page_bytes)).clamp(1, u64::from(u32::MAX - 1));
        let set = format!("PRAGMA max_page_count={pages_max}");
        connection.query_row(&set, (), |_| Ok(()))?;
        connection.execute_batch("PRAGMA journal_mode=MEMORY; PRAGMA synchronous=OFF;")?;
        connection.execute_batch("PRAGMA foreign_keys=OFF")?;

        connection.authorizer(Some(authorize))?;
        Ok(connection)
    };
    begin().map_err(ValidationError::Internal)
}

fn authorize(context: AuthContext<'_>) -> Authorization {
    match context.action {
        AuthAction::Attach { .. }
        | AuthAction::Detach { .. }
        | AuthAction::Function {
            function_name: "load_extension",
        } => Authorization::Deny,
        // Dumps set a few pragmas. Other pragmas could have effects outside the file.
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
        Treatment::Run | Treatment::Change | Treatment::Flag { .. }
    ) || pragma.eq_ignore_ascii_case("writable_schema")
}

/// The length of the statement excerpt in an error message.
const EXCERPT_CHARACTERS: usize = 80;
/// The maximum growth of a database converted to UTF-8, allowing for half-full pages.
const GROWTH_FACTOR_MAX: u64 = 4;
