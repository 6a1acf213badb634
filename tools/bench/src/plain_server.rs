//! A minimal implementation of the API on plain SQLite, built on the same libraries as Wallaby.
//!
//! It has no replication, authentication or limits, and runs each statement on the thread that
//! received it. The gap to Wallaby's read throughput is Wallaby's overhead. The gap to the echo
//! server is the cost of the API itself.

use std::cell::RefCell;
use std::io;

use bytes::Bytes;
use rusqlite::types::{Value as Cell, ValueRef};
use rusqlite::{Connection, Rows, params_from_iter};
use serde_json::{Value, json};

/// Prints the listening address and serves a database in the working directory until the process
/// exits.
///
/// # Errors
///
/// Fails if the listener cannot be bound or cannot accept a connection.
pub async fn serve() -> io::Result<()> {
    super::echo::serve_with(|body| {
        let response = DATABASE.with_borrow_mut(|cached| match cached {
            Some(database) => database.execute(&body),
            none => match Database::open() {
                Ok(database) => none.insert(database).execute(&body),
                Err(error) => failed(&error),
            },
        });
        std::future::ready(response)
    })
    .await
}

thread_local! {
    static DATABASE: RefCell<Option<Database>> = const { RefCell::new(None) };
}

/// A connection to the database in the working directory.
pub(super) struct Database(Connection);

impl Database {
    pub(super) fn open() -> rusqlite::Result<Self> {
        let connection = Connection::open("plain.sqlite")?;
        connection.pragma_update(None, "journal_mode", "WAL")?;
        connection.pragma_update(None, "synchronous", "OFF")?;
        Ok(Self(connection))
    }

    /// Runs the statements of a request.
    pub(super) fn execute(&self, body: &[u8]) -> Bytes {
        let statements: Vec<Value> = match serde_json::from_slice(body) {
            Ok(statements) => statements,
            Err(error) => return failed(&error),
        };
        let results = statements.into_iter().map(|statement| {
            let result = run(&self.0, statement);
            result.unwrap_or_else(|error| json!({ "error": error.to_string() }))
        });
        let results: Vec<Value> = results.collect();
        Bytes::from(json!({ "results": results }).to_string())
    }

    /// Runs the statements of these requests, all in one transaction.
    pub(super) fn execute_batch<'a>(
        &self,
        bodies: impl Iterator<Item = &'a [u8]>,
    ) -> rusqlite::Result<Vec<Bytes>> {
        self.0.execute_batch("BEGIN IMMEDIATE")?;
        let responses = bodies.map(|body| self.execute(body)).collect();
        self.0.execute_batch("COMMIT")?;
        Ok(responses)
    }
}

fn failed(error: &dyn std::fmt::Display) -> Bytes {
    Bytes::from(json!({ "error": error.to_string() }).to_string())
}

fn run(connection: &Connection, statement: Value) -> rusqlite::Result<Value> {
    let mut parts = match statement {
        Value::Array(parts) => parts.into_iter(),
        text => vec![text].into_iter(),
    };
    let sql = parts.next().unwrap_or_default();
    let mut prepared = connection.prepare_cached(sql.as_str().unwrap_or_default())?;
    let parameters = parts.map(|part| match part {
        Value::Number(number) => number.as_i64().map_or(Cell::Null, Cell::Integer),
        Value::String(text) => Cell::Text(text),
        _ => Cell::Null,
    });
    let columns: Vec<String> = prepared.column_names().map(str::to_owned).collect();
    let rows = prepared.query(params_from_iter(parameters))?;
    Ok(json!({ "columns": columns, "values": values(rows, columns.len())? }))
}

fn values(mut rows: Rows<'_>, columns: usize) -> rusqlite::Result<Vec<Value>> {
    let mut values = Vec::new();
    while let Some(row) = rows.next()? {
        let cell = |column| {
            Ok(match row.get_ref(column)? {
                ValueRef::Integer(number) => number.into(),
                ValueRef::Real(number) => number.into(),
                ValueRef::Text(text) => String::from_utf8_lossy(text).into(),
                ValueRef::Blob(_) | ValueRef::Null => Value::Null,
            })
        };
        values.push(
            (0..columns)
                .map(cell)
                .collect::<rusqlite::Result<Value>>()?,
        );
    }
    Ok(values)
}
