//! Dumps a database as SQL text in rqlite's format, which Wallaby and the sqlite3 shell can load.

mod export;
mod extract;
mod literal;
mod object;

use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rusqlite::Connection;

use crate::failure::Failure;
use crate::functions::extensions::Extensions;
use crate::load::private::{self, Origin};
use crate::raw::Prepared;
use crate::text::tokens::{Token, Tokens};
use literal::{Quoted, literal};
use wallaby_pages::{DatabaseImage, Error};

pub(super) use export::{Sink, export};
pub use extract::{ExtractError, extract_copies, extract_tables};
pub(super) use object::Object;

/// Begins the dump of only some tables, whose names follow on the same line.
pub(super) const PARTIAL: &str = "-- Partial dump. Tables: ";

/// Effectively unlimited, because the consumer of the dump determines its speed.
const TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

/// Why a dump failed.
#[derive(Debug, thiserror::Error)]
pub enum DumpError {
    /// The database could not be opened.
    #[error(transparent)]
    Database(#[from] Error),
    /// The database could not be read. Holds SQLite's message.
    #[error("SQLite: {0}")]
    Sqlite(String),
    /// The output could not be written.
    #[error(transparent)]
    Write(#[from] io::Error),
}

impl From<Failure> for DumpError {
    fn from(failure: Failure) -> Self {
        Self::Sqlite(failure.message)
    }
}

/// Dumps `tables`, or the whole database if `tables` is empty, as SQL. The database must be in
/// rollback journal mode and not in use. Blocks while `out` blocks. SQLite holds one row at a time.
///
/// With an `image`, that is dumped, and `path` must be unused.
///
/// # Errors
///
/// See [`DumpError`]. After an error, the output lacks its final COMMIT.
pub fn dump(
    path: &Path,
    image: Option<Arc<dyn DatabaseImage>>,
    tables: &[String],
    extensions: &Extensions,
    out: &mut dyn Write,
) -> Result<(), DumpError> {
    let connection = open_either(path, image, extensions)?;
    write_dump(&connection, tables, out)
}

fn write_dump(
    connection: &Connection,
    tables: &[String],
    out: &mut dyn Write,
) -> Result<(), DumpError> {
    let out = BufWriter::new(out);
    let real = Quoted::new(connection)?;
    let mut sink = TextSink { out, real };
    if !tables.is_empty() {
        writeln!(sink.out, "{PARTIAL}{}", tables.join(",").escape_debug())?;
    }
    sink.statement(b"PRAGMA foreign_keys=OFF")?;
    sink.statement(b"BEGIN TRANSACTION")?;
    export(connection, tables, &mut sink)?;
    sink.statement(b"COMMIT")?;
    let flushed = sink.out.into_inner();
    Ok(flushed.map(drop).map_err(io::IntoInnerError::into_error)?)
}

/// Returns the first of `tables` that is neither a table nor a view. [`dump`] would silently omit
/// it.
///
/// # Errors
///
/// The database cannot be read.
pub fn missing_table<'a>(
    path: &Path,
    image: Option<Arc<dyn DatabaseImage>>,
    tables: &'a [String],
    extensions: &Extensions,
) -> Result<Option<&'a String>, DumpError> {
    if tables.is_empty() {
        return Ok(None);
    }
    let objects = Object::all(&open_either(path, image, extensions)?)?;
    Ok(tables
        .iter()
        .find(|name| !objects.iter().any(|object| object.belongs_to(name))))
}

/// Opens the source of an export.
pub(super) fn open(path: &Path, extensions: &Extensions) -> Result<Connection, Error> {
    private::open(path, Origin::Copied, extensions, TIMEOUT)
}

pub(super) fn open_either(
    path: &Path,
    image: Option<Arc<dyn DatabaseImage>>,
    extensions: &Extensions,
) -> Result<Connection, Error> {
    let Some(image) = image else {
        return open(path, extensions);
    };
    let connection = wallaby_pages::open_image(path, image)?;
    private::configure(connection, Origin::Copied, extensions, TIMEOUT)
}

/// Writes the statements as text.
struct TextSink<'a> {
    out: BufWriter<&'a mut dyn Write>,
    real: Quoted,
}

impl Sink for TextSink<'_> {
    type Error = DumpError;
    const IS_LIVE: bool = false;

    fn statement(&mut self, sql: &[u8]) -> Result<(), DumpError> {
        // SQLite stores a trailing comment with the statement, even an unterminated one.
        let terminates = |end: &&str| {
            let text = format!("{}{end}", String::from_utf8_lossy(sql));
            Tokens::new(&text).last() == Some(Token::Symbol(b';'))
        };
        let end = [";\n", "\n;\n"]
            .into_iter()
            .find(terminates)
            .unwrap_or("*/;\n");
        Ok(self.out.write_all(&[sql, end.as_bytes()].concat())?)
    }

    fn rows(&mut self, insert: &[u8], mut rows: Prepared) -> Result<(), DumpError> {
        while rows.step()? {
            self.out.write_all(insert)?;
            for column in 0..rows.column_count() {
                if column > 0 {
                    self.out.write_all(b",")?;
                }
                literal(&mut self.out, rows.value_ref(column), &mut self.real)?;
            }
            self.out.write_all(b");\n")?;
        }
        Ok(())
    }
}
