//! The SQLite version and connection settings, for status reporting.

use rusqlite::Connection;
use rusqlite::types::ValueRef;

/// The pragmas that `/status` reports for each kind of connection, as in rqlite.
pub const PRAGMAS_SHOWN: [&str; 5] = [
    "busy_timeout",
    "foreign_keys",
    "journal_mode",
    "synchronous",
    "wal_autocheckpoint",
];

/// Returns the version of the linked SQLite library.
#[must_use]
pub fn library_version() -> &'static str {
    rusqlite::version()
}

/// Returns the values of [`PRAGMAS_SHOWN`] on a connection, omitting any that cannot be read.
#[must_use]
pub fn pragmas(connection: &Connection) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for name in PRAGMAS_SHOWN {
        let value = connection.pragma_query_value(None, name, |row| {
            Ok(match row.get_ref(0)? {
                ValueRef::Integer(value) => value.to_string(),
                ValueRef::Text(bytes) => String::from_utf8_lossy(bytes).into_owned(),
                _ => String::new(),
            })
        });
        found.extend(value.ok().map(|value| (name.to_owned(), value)));
    }
    found
}
