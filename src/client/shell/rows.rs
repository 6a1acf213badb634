//! `.import FILE TABLE`: the rows of a CSV file, in batches that are transactions.
//!
//! As with `sqlite3`, a table that is not there is made, with columns of type TEXT that the first
//! line names; into one that is there the first line goes, too. Lines that are too short are filled
//! with NULL.

use std::fs::File;
use std::io::{self, Read, Write as _};
use std::path::Path;

use csv::{ReaderBuilder, StringRecord};
use serde_json::{Value, json};

use super::session::Session;
use super::words::{identifier, literal};
use crate::{ClientError, transfer};

/// What is to be imported.
pub(super) struct Import<'a> {
    pub(super) file: &'a Path,
    pub(super) table: &'a str,
    pub(super) separator: u8,
    /// Lines at the beginning that are no rows.
    pub(super) skip: usize,
}

impl Import<'_> {
    /// Sends the rows, and says how many there were.
    ///
    /// # Errors
    /// The rows of the batches before the failure are in the table.
    pub(super) fn run(&self, session: &mut Session) -> Result<(), ClientError> {
        let file = File::open(self.file).map_err(ClientError::file(self.file))?;
        let bytes = file.metadata().map_err(ClientError::file(self.file))?.len();
        let bar = transfer::bar(Some(bytes));
        let sent = self.send_all(session, bar.wrap_read(file));
        bar.finish_and_clear();
        // Results are what scripts read, so this is none.
        let _ = writeln!(io::stderr(), "{} rows are in {}", sent?, self.table);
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
            let titles = records.next().unwrap_or_else(|| Ok(StringRecord::new()));
            let titles = titles.map_err(unreadable)?;
            self.make(session, &titles)?;
            width = titles.len();
        }
        let (mut batch, mut sent, mut batch_bytes) = (Vec::new(), 0, 0);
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

    /// Makes the table.
    fn make(&self, session: &mut Session, titles: &StringRecord) -> Result<(), ClientError> {
        if titles.is_empty() {
            let why = format!("{} is empty, so it names no columns", self.file.display());
            return Err(ClientError::Flag(why));
        }
        let columns = titles.iter().map(|title| identifier(title) + " TEXT");
        let columns: Vec<_> = columns.collect();
        let (table, columns) = (identifier(self.table), columns.join(", "));
        session.is_schema_new = true;
        session
            .ask(&format!("CREATE TABLE {table}({columns})"))
            .map(drop)
    }

    /// Sends a batch as one statement, whose answer is short enough for nodes to keep. If it fails
    /// each row becomes a statement, to find out which it was.
    fn send(
        &self,
        session: &Session,
        batch: &[StringRecord],
        width: usize,
        sent: usize,
    ) -> Result<(), ClientError> {
        if batch.is_empty() {
            return Ok(());
        }
        let (table, row) = (
            identifier(self.table),
            format!("({})", vec!["?"; width].join(",")),
        );
        let insert = |rows: &[StringRecord]| -> Value {
            let places = vec![row.as_str(); rows.len()].join(",");
            let text = json!(format!("INSERT INTO {table} VALUES{places}"));
            let value = |row, column| json!(StringRecord::get(row, column));
            let values = rows
                .iter()
                .flat_map(|row| (0..width).map(move |at| value(row, at)));
            std::iter::once(text).chain(values).collect()
        };
        let send = |statements: Value| session.request("transaction", statements);
        if errors(&send(json!([insert(batch)]))?).next().is_none() {
            return Ok(());
        }
        let answer = send(batch.chunks(1).map(insert).collect())?;
        let Some((number, why)) = errors(&answer).next() else {
            return Ok(());
        };
        let line = batch[number].position().map_or(0, csv::Position::line);
        let file = self.file.display();
        let rest = match sent {
            0 => "nothing".to_owned(),
            sent => format!("only the first {sent} rows"),
        };
        let why = format!("{file}, line {line}: {why}; {rest} of it is in the table");
        Err(ClientError::Refused(why))
    }
}

/// How many columns a table has; 0: it is not there.
fn columns(session: &Session, table: &str) -> Result<usize, ClientError> {
    let count = format!("SELECT count(*) FROM pragma_table_info({})", literal(table));
    let rows = session.ask(&count)?;
    let count = rows.first().and_then(|row| row[0].as_u64()).unwrap_or(0);
    Ok(usize::try_from(count).unwrap_or(usize::MAX))
}

/// What failed in an answer, and as which of its statements.
fn errors(answer: &Value) -> impl Iterator<Item = (usize, &str)> {
    let results = answer["results"].as_array().into_iter().flatten();
    let errors = results
        .enumerate()
        .filter_map(|(at, result)| Some((at, result["error"].as_str()?)));
    errors.chain(answer["error"].as_str().map(|why| (0, why)))
}

/// SQLite takes 32766.
const PARAMETERS_MAX: usize = 30_000;
/// Batches much larger than this hold up others that write.
const BATCH_BYTES: usize = 1 << 20;
