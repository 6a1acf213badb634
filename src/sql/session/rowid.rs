//! Guesses who has chosen the rowid of an inserted row. A rowid that a client has seen is compared
//! like any other result, so a wrong guess costs at most a conflict or the write lock.

use rusqlite::Connection;

use crate::schema::prepare;
use crate::tokens::{Token, Tokens};
use crate::values::{Statement, Value};

/// Where the rowid that a statement reports comes from.
pub(super) enum Rowid {
    /// The statement has inserted no row, or the table has no column for the rowid.
    Hidden,
    /// The client has given the INTEGER PRIMARY KEY.
    Given,
    /// SQLite has chosen it.
    Automatic,
}

/// Classifies `last_insert_rowid()` after a statement that has changed rows.
pub(super) fn classify(connection: &Connection, statement: &Statement, rowid: i64) -> Rowid {
    let Some(table) = target(&statement.sql) else {
        return Rowid::Hidden;
    };
    if !has_integer_key(connection, table) {
        Rowid::Hidden
    } else if rowid <= 0 || mentions(statement, rowid) {
        Rowid::Given
    } else {
        Rowid::Automatic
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

/// SQLite names the rowid after the column that stands for it.
fn has_integer_key(connection: &Connection, table: &str) -> bool {
    prepare(connection, format!("SELECT _rowid_, * FROM {table}")).is_ok_and(|query| {
        let key = query.column_name(0);
        (1..query.column_count()).any(|column| query.column_name(column) == key)
    })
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
