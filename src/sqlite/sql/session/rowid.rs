//! Guesses who has chosen the rowid of an inserted row. A rowid that a client has seen is compared
//! like any other result, so a wrong guess costs at most a conflict or the write lock.

use rusqlite::Connection;

use crate::failure::Failure;
use crate::schema::{each_row, identifier, prepare};
use crate::text::tokens::{Token, Tokens};
use crate::values::{Statement, Value};

/// Where the rowid that a statement reports comes from.
pub(super) enum Rowid {
    /// The statement has inserted no row with a rowid, and repeats that of an earlier one.
    Unchanged,
    /// The table has another primary key, by which its clients know the row.
    Hidden,
    /// The client has given it.
    Given,
    /// SQLite has chosen it, and it is all that identifies the row.
    Automatic,
}

/// Classifies `last_insert_rowid()` after a statement that has changed rows.
pub(super) fn classify(connection: &Connection, statement: &Statement, rowid: i64) -> Rowid {
    match target(&statement.sql).and_then(|table| has_other_key(connection, table).ok()) {
        None => Rowid::Unchanged,
        Some(true) => Rowid::Hidden,
        Some(false) if rowid <= 0 || mentions(statement, rowid) => Rowid::Given,
        Some(false) => Rowid::Automatic,
    }
}

/// The table of an INSERT, as it is written.
fn target(sql: &str) -> Option<&str> {
    let mut tokens = Tokens::new(sql);
    tokens.find(|token| token.is_word("INTO"))?;
    let start = tokens.offset();
    tokens.next()?;
    loop {
        let end = tokens.offset();
        match tokens.next() {
            Some(Token::Symbol(b'.')) => drop(tokens.next()),
            // A doubled quote divides a name into two tokens.
            Some(Token::Quoted(_)) => {}
            _ => return sql.get(start..end),
        }
    }
}

/// Whether the primary key has an index, and so is not the rowid. Fails for a table without rowids.
fn has_other_key(connection: &Connection, table: &str) -> Result<bool, Failure> {
    let query = prepare(connection, format!("SELECT _rowid_ FROM {table}"))?;
    let (name, _) = query.column_origin(0).unwrap_or_default();
    let indexes = format!("PRAGMA main.index_list({})", identifier(&name));
    let mut has_key = false;
    each_row(connection, indexes, |index| {
        has_key |= matches!(index.value(3), Value::Text(origin) if origin == b"pk");
        Ok::<_, Failure>(())
    })?;
    Ok(has_key)
}

fn mentions(statement: &Statement, rowid: i64) -> bool {
    let digits = rowid.to_string();
    let mut values = statement
        .parameters
        .iter()
        .map(|parameter| &parameter.value);
    Tokens::new(&statement.sql).any(|token| token.is_word(&digits))
        || values.any(|value| match value {
            Value::Integer(number) => *number == rowid,
            // JavaScript's clients send every number as a real.
            Value::Real(number) => number.to_string() == digits,
            Value::Text(text) => text == digits.as_bytes(),
            Value::Blob(_) | Value::Null => false,
        })
}
