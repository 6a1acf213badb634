//! `.import FILE TABLE`: imports a CSV file in batches. Outside an explicit transaction, each
//! batch commits on its own.
//!
//! As in `sqlite3`, a missing table is created with TEXT columns named by the first line. If the
//! table exists, the first line is imported as data. Each row must have one field for each
//! column. A regular file is checked first, so that a malformed one imports nothing.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek};
use std::path::Path;

use csv::{ByteRecord, ReaderBuilder, StringRecord};

use super::hrana::Statement;
use super::session::Session;
use super::syntax::identifier;
use super::transaction::State;
use crate::error::{ClientError, CsvError, ShellError};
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

/// The fields of a row, and the number of its first line.
struct Row {
    line: u64,
    fields: StringRecord,
}

/// Gives the CSV parser one line at a time. The parser itself reports no unterminated quote, and
/// its line numbers are wrong after CRLF or a blank line.
struct Lines<R> {
    file: R,
    /// The number of the line that was read last.
    line: u64,
    is_in_line: bool,
    has_ended: bool,
    /// Whether the current row has an odd number of quotes so far.
    has_odd_quotes: bool,
}

impl<R: BufRead> Read for Lines<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut lines = self.file.fill_buf()?.split_inclusive(|byte| *byte == b'\n');
        let length = lines.next().unwrap_or_default().read(buffer)?;
        self.file.consume(length);
        self.line += u64::from(!self.is_in_line);
        self.is_in_line = !buffer[..length].ends_with(b"\n");
        self.has_ended = length == 0;
        let quotes = buffer[..length].iter().filter(|byte| **byte == b'"');
        self.has_odd_quotes ^= quotes.count() % 2 == 1;
        Ok(length)
    }
}

impl Import<'_> {
    /// Imports the rows, and prints their count.
    ///
    /// # Errors
    /// The file cannot be read or is malformed, or a batch failed. Earlier batches remain
    /// committed.
    pub(super) fn run(&self, session: &mut Session) -> Result<(), ClientError> {
        let mut file = File::open(self.file).map_err(ClientError::file(self.file))?;
        let metadata = file.metadata().map_err(ClientError::file(self.file))?;
        let width = Some(session.count_columns(self.table)?).filter(|count| *count > 0);
        if metadata.is_file() {
            for row in self.rows(&file, width) {
                row.map_err(|(line, error)| self.error(line, error, 0))?;
            }
            file.rewind().map_err(ClientError::file(self.file))?;
        }
        let bar = transfer::bar(Some(metadata.len()));
        let sent = self.send_all(session, bar.wrap_read(file), width);
        bar.finish_and_clear();
        // Printed on stderr, because scripts parse stdout as query results.
        note(format!("Imported {} rows into {}", sent?, self.table));
        Ok(())
    }

    /// Parses rows of `width` fields, or of as many as the first has. An error comes with its line.
    fn rows(
        &self,
        file: impl Read,
        mut width: Option<usize>,
    ) -> impl Iterator<Item = Result<Row, (u64, CsvError)>> {
        let mut reader = ReaderBuilder::new()
            .delimiter(self.separator)
            .has_headers(false)
            .flexible(true)
            .from_reader(Lines {
                // With this newline, only an open quote makes a row reach the end of the input.
                file: BufReader::new(file.chain(&b"\n"[..])),
                line: 0,
                is_in_line: false,
                has_ended: false,
                has_odd_quotes: false,
            });
        let records = std::iter::from_fn(move || {
            let mut record = ByteRecord::new();
            let read = reader.read_byte_record(&mut record);
            let lines = reader.get_mut();
            let newlines = record.as_slice().split(|byte| *byte == b'\n').count() - 1;
            let line = lines.line.saturating_sub(newlines as u64);
            // The opening quote of a later row can close a field that lacks its own.
            let has_merged_rows = std::mem::take(&mut lines.has_odd_quotes) && newlines > 0;
            match read {
                Ok(false) => None,
                Ok(true) if lines.has_ended || has_merged_rows => {
                    Some(Err((line, CsvError::Unterminated)))
                }
                Ok(true) => Some(Ok((line, record))),
                Err(error) => Some(Err((line, CsvError::Read(error.into())))),
            }
        });
        records.skip(self.skip).map(move |record| {
            let (line, record) = record?;
            let (expected, found) = (*width.get_or_insert(record.len()), record.len());
            if found != expected {
                return Err((line, CsvError::FieldCount { expected, found }));
            }
            let fields = StringRecord::from_byte_record(record);
            let fields = fields.map_err(|_| (line, CsvError::NotUtf8))?;
            Ok(Row { line, fields })
        })
    }

    fn error(&self, line: u64, error: CsvError, imported: usize) -> ClientError {
        ClientError::Shell(ShellError::CsvRow {
            file: self.file.to_owned(),
            line,
            error,
            imported,
        })
    }

    fn send_all(
        &self,
        session: &mut Session,
        file: impl Read,
        width: Option<usize>,
    ) -> Result<usize, ClientError> {
        let mut rows = self.rows(file, width);
        let width = if let Some(width) = width {
            width
        } else {
            let empty = || ShellError::EmptyCsv(self.file.to_owned());
            let headers = rows.next().ok_or_else(empty)?;
            let headers = headers.map_err(|(line, error)| self.error(line, error, 0))?;
            self.create_table(session, &headers.fields)?;
            headers.fields.len()
        };
        let mut batch = Vec::new();
        let mut sent = 0;
        let mut batch_bytes = 0;
        for row in rows {
            let row = row.map_err(|(line, error)| self.error(line, error, sent))?;
            batch_bytes += row.fields.as_slice().len();
            batch.push(row);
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
        if headers.len() == 1
            && let Some(found) = headers[0].matches([';', '\t', '|']).next()
        {
            let (file, found) = (self.file.to_owned(), found.to_owned());
            return Err(ShellError::ImportOtherSeparator { file, found }.into());
        }
        let columns = headers.iter().map(|header| identifier(header) + " TEXT");
        let columns: Vec<_> = columns.collect();
        let table = identifier(self.table);
        let columns = columns.join(", ");
        session.is_schema_stale = true;
        let create = format!("CREATE TABLE {table}({columns})");
        let reply = session.write(vec![create.as_str().into()])?;
        reply.into_results().map(drop)
    }

    /// Sends a batch as one statement, so that the reply is small enough for the nodes to cache. If
    /// that fails, sends one statement per row to find the offending row. In a transaction the
    /// first failure may end the transaction, so the rows are sent separately from the start.
    fn send(
        &self,
        session: &mut Session,
        batch: &[Row],
        width: usize,
        sent: usize,
    ) -> Result<(), ClientError> {
        if batch.is_empty() {
            return Ok(());
        }
        let table = identifier(self.table);
        let row = format!("({})", vec!["?"; width].join(","));
        let insert = |rows: usize| {
            let placeholders = vec![row.as_str(); rows].join(",");
            format!("INSERT INTO {table} VALUES{placeholders}")
        };
        let is_autocommit = session.state() == State::Autocommit;
        if is_autocommit {
            let reply = session.write(vec![bind(&insert(batch.len()), batch)])?;
            // No row is at fault then, and a second attempt could insert the rows twice.
            if reply.error.is_none() || reply.is_outcome_unknown() || reply.is_busy() {
                return reply.into_results().map(drop);
            }
        }
        let sql = insert(1);
        let reply = session.write(batch.chunks(1).map(|row| bind(&sql, row)).collect())?;
        let Some(error) = reply.error else {
            return Ok(());
        };
        // A deferred foreign key fails only at the end of the batch.
        let number = reply.results.len().min(batch.len() - 1);
        let imported = if is_autocommit { sent } else { sent + number };
        let error = CsvError::Rejected(error.message);
        Err(self.error(batch[number].line, error, imported))
    }
}

/// Binds all fields of `rows` to `sql`, as texts.
fn bind<'a>(sql: &'a str, rows: &'a [Row]) -> Statement<'a> {
    let arguments = rows.iter().flat_map(|row| &row.fields).collect();
    Statement { sql, arguments }
}

/// SQLite's limit is 32766.
const PARAMETERS_MAX: usize = 30_000;
/// Much larger batches would delay other writers.
const BATCH_BYTES: usize = 1 << 20;
