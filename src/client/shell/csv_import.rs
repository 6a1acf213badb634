//! `.import FILE TABLE`: imports a CSV file in batches. Outside an explicit transaction, each
//! batch commits on its own.
//!
//! As in `sqlite3`, a missing table is created with TEXT columns named by the first line. If the
//! table exists, the first line is imported as data. Short rows are padded with NULL.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use csv::{ReaderBuilder, StringRecord};
use serde_json::{Value, json};

use super::session::Session;
use super::syntax::{identifier, literal};
use super::transaction::State;
use crate::error::{ClientError, ShellError};
use crate::output::note;
use crate::transfer;

/// The arguments of `.import`.
pub(super) struct Import<'a> {
    pub(super) file: &'a Path,
    pub(super) table: &'a str,
    pub(super) separator: u8,
    /// The number of leading lines to skip.
    pub(super) skip: usize,
}

impl Import<'_> {
    /// Imports the rows, and prints their count.
    ///
    /// # Errors
    /// The file cannot be read, or a batch failed. Earlier batches remain committed.
    pub(super) fn run(&self, session: &mut Session) -> Result<(), ClientError> {
        let file = File::open(self.file).map_err(ClientError::file(self.file))?;
        let bytes = file.metadata().map_err(ClientError::file(self.file))?.len();
        let bar = transfer::bar(Some(bytes));
        let sent = self.send_all(session, bar.wrap_read(file));
        bar.finish_and_clear();
        // Printed on stderr, because scripts parse stdout as query results.
        note(format!("Imported {} rows into {}", sent?, self.table));
        Ok(())
    }

    fn send_all(&self, session: &mut Session, file: impl Read) -> Result<usize, ClientError> {
        let unreadable = |error: csv::Error| ClientError::File {
            file: self.file.to_owned(),
            source: error.into(),
        };
        let mut format = ReaderBuilder::new();
        let format = format
            .delimiter(self.separator)
            .has_headers(false)
            .flexible(true);
        let mut records = format.from_reader(file).into_records().skip(self.skip);
        let mut width = columns(session, self.table)?;
        if width == 0 {
            let headers = records.next().unwrap_or_else(|| Ok(StringRecord::new()));
            let headers = headers.map_err(unreadable)?;
            self.create_table(session, &headers)?;
            width = headers.len();
        }
        let mut batch = Vec::new();
        let mut sent = 0;
        let mut batch_bytes = 0;
        for record in records {
            let record = record.map_err(unreadable)?;
            batch_bytes += record.as_slice().len();
            batch.push(record);
            if (batch.len() + 1) * width > PARAMETERS_MAX || batch_bytes > BATCH_BYTES {
                self.send(session, &batch, width, sent)?;
                sent += batch.len();
                batch.clear();
                batch_bytes = 0;
            }
        }
        self.send(session, &batch, width, sent)?;
        Ok(sent + batch.len())
    }

    fn create_table(
        &self,
        session: &mut Session,
        headers: &StringRecord,
    ) -> Result<(), ClientError> {
        if headers.is_empty() {
            return Err(ShellError::EmptyCsv(self.file.to_owned()).into());
        }
        let columns = headers.iter().map(|header| identifier(header) + " TEXT");
        let columns: Vec<_> = columns.collect();
        let table = identifier(self.table);
        let columns = columns.join(", ");
        session.is_schema_stale = true;
        session
            .query(&format!("CREATE TABLE {table}({columns})"))
            .map(drop)
    }

    /// Sends a batch as one statement, so that the reply is small enough for the nodes to cache. If
    /// that fails, sends one statement per row to find the offending row. In a transaction the
    /// first failure may end the transaction, so the rows are sent separately from the start.
    fn send(
        &self,
        session: &mut Session,
        batch: &[StringRecord],
        width: usize,
        sent: usize,
    ) -> Result<(), ClientError> {
        if batch.is_empty() {
            return Ok(());
        }
        let table = identifier(self.table);
        let row = format!("({})", vec!["?"; width].join(","));
        let insert = |rows: &[StringRecord]| -> Value {
            let placeholders = vec![row.as_str(); rows.len()].join(",");
            let text = json!(format!("INSERT INTO {table} VALUES{placeholders}"));
            let value = |row, column| json!(StringRecord::get(row, column));
            let values = rows
                .iter()
                .flat_map(|row| (0..width).map(move |at| value(row, at)));
            std::iter::once(text).chain(values).collect()
        };
        let is_autocommit = session.state() == State::Autocommit;
        let mut send = |statements| session.request("transaction", statements);
        if is_autocommit && errors(&send(vec![insert(batch)])?).next().is_none() {
            return Ok(());
        }
        let response = send(batch.chunks(1).map(insert).collect())?;
        let Some((number, message)) = errors(&response).next() else {
            return Ok(());
        };
        let line = batch[number].position().map_or(0, csv::Position::line);
        Err(ClientError::Shell(ShellError::CsvRow {
            file: self.file.to_owned(),
            line,
            message: message.to_owned(),
            imported: if is_autocommit { sent } else { sent + number },
        }))
    }
}

/// Returns the number of columns of a table, or 0 if the table does not exist.
fn columns(session: &mut Session, table: &str) -> Result<usize, ClientError> {
    let count = format!("SELECT count(*) FROM pragma_table_info({})", literal(table));
    let rows = session.query(&count)?;
    let count = rows.first().and_then(|row| row[0].as_u64()).unwrap_or(0);
    Ok(usize::try_from(count).unwrap_or(usize::MAX))
}

/// The errors in a response, each with the index of its statement.
fn errors(response: &Value) -> impl Iterator<Item = (usize, &str)> {
    let results = response["results"].as_array().into_iter().flatten();
    let errors = results
        .enumerate()
        .filter_map(|(at, result)| Some((at, result["error"].as_str()?)));
    errors.chain(response["error"].as_str().map(|message| (0, message)))
}

/// SQLite's limit is 32766.
const PARAMETERS_MAX: usize = 30_000;
/// Much larger batches would delay other writers.
const BATCH_BYTES: usize = 1 << 20;
