//! Builds database files for load tests, with a marker in every row that identifies the file.

use std::path::Path;

use rusqlite::Connection;

/// Returns a database with two tables, `a` and `b`, of `rows` rows each. Every row holds `mark` and
/// 4000 random bytes.
///
/// # Panics
///
/// If the file cannot be created in `dir`.
#[must_use]
pub fn file(dir: &Path, mark: u64, rows: u64) -> Vec<u8> {
    let path = dir.join(format!("{mark}.db"));
    let database = Connection::open(&path).expect("failed to create the file");
    let tables = ["a", "b"].map(|table| {
        format!(
            "CREATE TABLE {table}(mark INTEGER, pad BLOB); \
             WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i+1 FROM n WHERE i < {rows}) \
             INSERT INTO {table} SELECT {mark}, randomblob(4000) FROM n;"
        )
    });
    database
        .execute_batch(&tables.concat())
        .expect("invalid SQL");
    database.close().expect("failed to close the database");
    std::fs::read(path).expect("failed to read the database file")
}
