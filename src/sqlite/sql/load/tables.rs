//! Copies selected tables from a SQLite file into the live database, one row at a time.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rusqlite::{Connection, ffi};
use wallaby_pages::DatabaseImage;

use crate::dump::{self, DumpError, Object, Sink};
use crate::failure::Failure;
use crate::functions::extensions::Extensions;
use crate::guard::authorizer::Mode;
use crate::guard::value_limit::ValueLimit;
use crate::load::difference::{self, TableDifference};
use crate::load::validate::{ValidationError, from_database_error};
use crate::raw::Prepared;
use crate::schema::{each_row, identifier, prepare, strings, table_names, text_of};
use crate::statement::Executor;
use crate::statement::control::ParsedSchema;

/// Selected tables of a SQLite file that passed [`validate`](crate::validate()).
#[derive(Debug)]
pub struct Tables {
    path: PathBuf,
    names: Vec<String>,
    may_replace: bool,
    extensions: Extensions,
}

impl Tables {
    /// Selects tables by name. Unless `may_replace` is set, their load fails if one already exists.
    ///
    /// # Errors
    ///
    /// `NoSuchTable` if the file lacks a selected table; `Corrupt` or `Internal` if its schema
    /// cannot be read.
    pub fn select(
        path: &Path,
        names: &[String],
        may_replace: bool,
        extensions: &Extensions,
    ) -> Result<Self, ValidationError> {
        let objects = Object::all(&dump::open(path, extensions).map_err(from_database_error)?)?;
        check_names(&objects, names)?;
        Ok(Self {
            path: path.to_owned(),
            names: names.to_owned(),
            may_replace,
            extensions: extensions.clone(),
        })
    }

    /// Copies the tables with their indexes and triggers, within the open transaction of a
    /// connection that does not enforce foreign keys. Virtual tables are copied through their
    /// shadow tables.
    pub(crate) fn copy(
        &self,
        connection: &Connection,
        executor: &mut Executor,
    ) -> Result<(), Failure> {
        let source = dump::open(&self.path, &self.extensions);
        let source = source.map_err(|error| Failure::new(ffi::SQLITE_IOERR, error.to_string()))?;
        let mut target = Target {
            connection,
            executor,
        };
        let mut existing = Object::all(connection)?;
        existing.retain(|object| object.is_user_table() && self.includes(object));
        if let Some(table) = existing.first().filter(|_| !self.may_replace) {
            let name = table.display_name();
            let message =
                format!("table {name} already exists, and replacing it was not requested");
            return Err(Failure::new(ffi::SQLITE_ERROR, message));
        }
        let counters = self.counters(connection)?;
        // Newest first: opening a virtual table may require an older table.
        for table in existing.iter().rev() {
            let name = identifier(&table.display_name());
            target.statement(format!("DROP TABLE IF EXISTS {name}").as_bytes())?;
        }
        dump::export(&source, &self.names, &mut target)?;
        // Other tables, and the world outside, may know the ids that were given out since.
        for table in Object::all(connection)?
            .iter()
            .filter(|it| it.has_counter())
        {
            let name = table.display_name();
            if let Some(counter) = counters.get(&name.to_ascii_lowercase()) {
                strings(connection, ADD_COUNTER, &[&name])?;
                strings(connection, RAISE_COUNTER, &[&name, counter])?;
            }
        }
        Ok(())
    }

    /// Counts how the tables differ from those of `live`, whose `unused_path` must not exist.
    ///
    /// # Errors
    ///
    /// One of the databases cannot be read.
    pub fn compare(
        &self,
        live: Arc<dyn DatabaseImage>,
        unused_path: &Path,
    ) -> Result<Vec<TableDifference>, DumpError> {
        let source = dump::open(&self.path, &self.extensions)?;
        let live = dump::open_either(unused_path, Some(live), &self.extensions)?;
        let names = self.names.iter();
        let differences = names.map(|name| difference::count(&source, &live, name));
        Ok(differences.collect::<Result<_, _>>()?)
    }

    /// The AUTOINCREMENT counters of the selected tables, by their names in lower case.
    fn counters(&self, connection: &Connection) -> Result<BTreeMap<String, String>, Failure> {
        let mut counters = BTreeMap::new();
        if table_names(connection)?.contains("sqlite_sequence") {
            let all = "SELECT lower(name), max(seq) FROM main.sqlite_sequence GROUP BY 1";
            each_row(connection, all, |row| {
                counters.insert(text_of(row, 0), text_of(row, 1));
                Ok::<(), Failure>(())
            })?;
        }
        counters.retain(|table, _| self.names.iter().any(|it| it.eq_ignore_ascii_case(table)));
        Ok(counters)
    }

    /// The names of the selected tables.
    pub(crate) fn names(&self) -> &[String] {
        &self.names
    }

    fn includes(&self, table: &Object) -> bool {
        self.names.iter().any(|name| table.is_named(name))
    }

    /// Rebuilds each full-text index that was copied without its content table, or vice versa.
    /// Returns notices for the client.
    pub(crate) fn rebuild_text_indexes(
        &self,
        connection: &Connection,
    ) -> Result<Vec<String>, Failure> {
        let objects = Object::all(connection)?;
        let mut notices = Vec::new();
        for index in &objects {
            let content = index.external_content(&objects);
            if content.is_some_and(|content| self.includes(content) != self.includes(index)) {
                prepare(connection, index.command("rebuild"))?.step()?;
                let name = index.display_name();
                notices.push(format!("the full-text index {name} was rebuilt"));
            }
        }
        Ok(notices)
    }
}

/// Fails unless each name is that of a table.
pub(crate) fn check_names(objects: &[Object], names: &[String]) -> Result<(), ValidationError> {
    let tables = || objects.iter().filter(|object| object.is_user_table());
    let is_missing = |name: &&String| !tables().any(|table| table.is_named(name));
    let Some(name) = names.iter().find(is_missing).cloned() else {
        return Ok(());
    };
    let mut available = Vec::from_iter(tables().map(|table| table.display_name().into_owned()));
    available.sort();
    Err(ValidationError::NoSuchTable { name, available })
}

/// A table that has never had a row has no counter yet.
const ADD_COUNTER: &str = "INSERT INTO main.sqlite_sequence SELECT ?1, 0 \
    WHERE NOT EXISTS (SELECT 1 FROM main.sqlite_sequence WHERE name = ?1)";
const RAISE_COUNTER: &str =
    "UPDATE main.sqlite_sequence SET seq = max(seq, CAST(?2 AS INTEGER)) WHERE name = ?1";

struct Target<'a> {
    connection: &'a Connection,
    executor: &'a mut Executor,
}

impl Sink for Target<'_> {
    type Error = Failure;
    const IS_LIVE: bool = true;

    fn statement(&mut self, sql: &[u8]) -> Result<(), Failure> {
        let control = &mut self.executor.control;
        control.parsed_schema = ParsedSchema::Changed;
        // The file's schema is untrusted client SQL. In this mode, it can write shadow tables.
        self.executor.guard.set_running(Mode::Write);
        each_row(self.connection, sql, |_| Ok::<_, Failure>(()))?;
        control.sync_virtual_tables()
    }

    fn rows(&mut self, insert: &[u8], mut rows: Prepared) -> Result<(), Failure> {
        let values = format!("{})", vec!["?"; rows.column_count()].join(","));
        self.executor.guard.set_running(Mode::Write);
        let mut insert = prepare(self.connection, [insert, values.as_bytes()].concat())?;
        let limits = self.executor.limits;
        while rows.step()? {
            let copy = || {
                let bound = (0..rows.column_count())
                    .try_for_each(|column| insert.bind(column + 1, &rows.value(column)));
                let inserted = bound.and_then(|()| insert.step());
                insert.reset();
                inserted.map(drop)
            };
            ValueLimit::Copying.apply(self.connection, &limits, copy)?;
        }
        Ok(())
    }
}
