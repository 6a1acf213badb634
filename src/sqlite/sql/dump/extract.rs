//! Copies tables into a file of their own, so that a command need not upload a whole database.
//!
//! The copy runs the statements that a load of those tables would run. Loading the new file
//! therefore has the same result as loading them from the original.

use std::fs::File;
use std::path::Path;

use rusqlite::{Connection, ffi};

use super::literal::quoted;
use super::object::Kind;
use super::{Object, Sink, TIMEOUT, export};
use crate::failure::Failure;
use crate::functions::extensions::Extensions;
use crate::load::integrity::open_immutable;
use crate::load::private::{self, Origin};
use crate::load::tables::check_names;
use crate::load::validate::ValidationError;
use crate::raw::Prepared;
use crate::schema::table_layout::{Column, TableLayout};
use crate::schema::{each_row, identifier, prepare, strings, text_of};

/// Why tables were not extracted.
#[derive(Debug, thiserror::Error)]
pub enum ExtractError {
    /// A table is missing or corrupt, so a node would reject the file too.
    #[error(transparent)]
    Invalid(#[from] ValidationError),
    /// A node may still load the tables: it has its own disk, and the cluster's extensions.
    #[error("{0}")]
    Failed(String),
}

impl ExtractError {
    fn failed(error: impl std::error::Error) -> Self {
        Self::Failed(error.to_string())
    }
}

impl From<Failure> for ExtractError {
    fn from(failure: Failure) -> Self {
        match failure.code & 0xff {
            ffi::SQLITE_CORRUPT | ffi::SQLITE_NOTADB => Self::Invalid(failure.into()),
            _ => Self::Failed(failure.message),
        }
    }
}

/// Writes the tables `names`, with their indexes and triggers, to the new file `into`. The source
/// is not changed, and its WAL is ignored.
///
/// # Errors
///
/// See [`ExtractError`]. The caller must then discard `into`.
pub fn extract_tables(from: &Path, names: &[String], into: &Path) -> Result<(), ExtractError> {
    let source = open_immutable(from).map_err(ExtractError::failed)?;
    let objects = Object::all(&source)?;
    check_names(&objects, names)?;
    let mut copied = names.to_vec();
    let is_selected = |table: &&Object| names.iter().any(|name| table.is_named(name));
    for table in objects.iter().filter(is_selected) {
        for stored in table.shadows(&objects).chain([table]) {
            check_pages(&source, stored)?;
        }
        // Unlike FTS5, FTS4 can neither be created nor checked without its content table.
        if table.module() == "fts4" {
            let content = table.external_content(&objects);
            copied.extend(content.map(|content| content.display_name().into_owned()));
        }
    }
    Ok(export(&source, &copied, &mut create(&source, into)?)?)
}

/// Writes the rows of each table in `names` to a table of the new file `into`, which has the name
/// at the same position in `copies`.
///
/// A copy has the columns, the primary key and the rowids. It has no other constraint, no index
/// and no trigger, so that it can stand beside its original without affecting any table.
///
/// # Errors
///
/// As [`extract_tables`].
pub fn extract_copies(
    from: &Path,
    (names, copies): (&[String], &[String]),
    into: &Path,
) -> Result<(), ExtractError> {
    let source = open_immutable(from).map_err(ExtractError::failed)?;
    let objects = Object::all(&source)?;
    check_names(&objects, names)?;
    let mut target = create(&source, into)?;
    for (name, copy) in names.iter().zip(copies) {
        for table in objects.iter().filter(|table| table.is_named(name)) {
            check_pages(&source, table)?;
        }
        let layout = TableLayout::read(&source, name)?;
        let (name, copy) = (identifier(name), identifier(copy));
        target.statement(format!("CREATE TABLE {copy}{}", definition(&layout)).as_bytes())?;
        let columns = layout.columns.iter().map(|column| identifier(&column.name));
        let columns = Vec::from_iter(layout.rowid.map(str::to_owned).into_iter().chain(columns));
        let columns = columns.join(",");
        let rows = prepare(&source, format!("SELECT {columns} FROM {name}"))?;
        target.rows(
            format!("INSERT INTO {copy}({columns}) VALUES(").as_bytes(),
            rows,
        )?;
    }
    Ok(())
}

/// What follows the name in the definition of a copy.
fn definition(layout: &TableLayout) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphabetic();
    let column = |column: &Column| match column.declared_type.as_str() {
        // Outside a strict table, this type would convert text to numbers.
        "ANY" if layout.is_strict => identifier(&column.name),
        // The copy of an `INTEGER PRIMARY KEY DESC` would become an alias of the rowid.
        integer
            if integer.eq_ignore_ascii_case("INTEGER")
                && layout.has_key_index
                && layout.primary_key == [column.name.as_str()] =>
        {
            format!("{} INT", identifier(&column.name))
        }
        plain if plain.bytes().all(is_plain) => format!("{} {plain}", identifier(&column.name)),
        other => format!("{} {}", identifier(&column.name), identifier(other)),
    };
    let mut parts = Vec::from_iter(layout.columns.iter().map(column));
    if !layout.primary_key.is_empty() {
        let key = Vec::from_iter(layout.primary_key.iter().map(|name| identifier(name)));
        parts.push(format!("PRIMARY KEY({})", key.join(", ")));
    }
    let options = layout.is_without_rowid.then_some(" WITHOUT ROWID");
    format!("({}){}", parts.join(", "), options.unwrap_or_default())
}

/// Creates the file for what is extracted from `source`.
fn create(source: &Connection, into: &Path) -> Result<FileSink, ExtractError> {
    File::create_new(into).map_err(ExtractError::failed)?;
    let target = private::open(into, Origin::Received, &Extensions::default(), TIMEOUT);
    let mut target = FileSink(target.map_err(ExtractError::failed)?);
    // With another page size, the leader would need space to convert the file.
    let page_bytes = strings(source, "PRAGMA page_size", &[])?.concat();
    target.statement(format!("PRAGMA page_size={page_bytes}").as_bytes())?;
    target.statement(b"PRAGMA foreign_keys=OFF")?;
    Ok(target)
}

/// A scan of a corrupt table can skip rows without an error, and the copy would look intact.
fn check_pages(connection: &Connection, table: &Object) -> Result<(), Failure> {
    if !matches!(table.kind, Kind::Table | Kind::Shadow) {
        return Ok(());
    }
    let check = [b"PRAGMA quick_check(", &quoted(&table.name)[..], b")"].concat();
    each_row(connection, check, |row| {
        // Findings about pages arrive as one row with a heading.
        let finding = text_of(row, 0);
        match finding.lines().nth(1) {
            Some(line) if finding.starts_with("***") => {
                Err(Failure::new(ffi::SQLITE_CORRUPT, line))
            }
            _ => Ok(()),
        }
    })
}

struct FileSink(Connection);

impl Sink for FileSink {
    type Error = Failure;
    const IS_LIVE: bool = true;

    fn statement(&mut self, sql: &[u8]) -> Result<(), Failure> {
        each_row(&self.0, sql, |_| Ok(()))
    }

    fn rows(&mut self, insert: &[u8], mut rows: Prepared) -> Result<(), Failure> {
        self.statement(b"BEGIN")?;
        let values = format!("{})", vec!["?"; rows.column_count()].join(","));
        let mut insert = prepare(&self.0, [insert, values.as_bytes()].concat())?;
        while rows.step()? {
            for column in 0..rows.column_count() {
                insert.bind(column + 1, &rows.value(column))?;
            }
            insert.step()?;
            insert.reset();
        }
        drop(insert);
        self.statement(b"COMMIT")
    }
}
