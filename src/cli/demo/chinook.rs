//! The Chinook sample database, as an SQL script split into transactions.

use std::io::Read as _;

use flate2::read::GzDecoder;
use wallaby_http::CHINOOK;

/// Returns the script: DROP, CREATE TABLE, CREATE INDEX, and INSERTs of up to 1000 rows each.
pub(super) fn script() -> String {
    let mut script = String::new();
    let read = GzDecoder::new(CHINOOK).read_to_string(&mut script);
    read.expect("the embedded script is gzip-compressed UTF-8");
    script
}

/// Groups the script's statements, in order, into batches of at least `batch_bytes` of SQL. The
/// last batch may be smaller.
pub(super) fn batches(script: &str, batch_bytes: usize) -> Vec<Vec<String>> {
    let mut batches = Vec::new();
    let mut batch = Vec::new();
    let mut bytes = 0;
    for statement in statements(script) {
        bytes += statement.len();
        batch.push(statement.to_owned());
        if bytes >= batch_bytes {
            batches.push(std::mem::take(&mut batch));
            bytes = 0;
        }
    }
    if !batch.is_empty() {
        batches.push(batch);
    }
    batches
}

/// Splits a script into statements. A comment stays with the statement that follows it. Trigger
/// bodies would be split too, but Chinook has no triggers.
fn statements(script: &str) -> Vec<&str> {
    wallaby_sql::split_at_semicolons(script)
        .map(str::trim)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignores_semicolons_in_quotes_and_comments() {
        let script = "/*/ ; */ SELECT 'it''s; [', \"a;b\", [c;d]; -- e;f\nSELECT 'g\u{e7}';";
        let expected = [
            "/*/ ; */ SELECT 'it''s; [', \"a;b\", [c;d];",
            "-- e;f\nSELECT 'g\u{e7}';",
        ];
        assert_eq!(statements(script), expected);
    }

    #[test]
    fn batches_load_the_same_rows_as_the_script() {
        let plain = rusqlite::Connection::open_in_memory().unwrap();
        let script = script();
        plain.execute_batch(&script).unwrap();
        let cut = rusqlite::Connection::open_in_memory().unwrap();
        for statement in batches(&script, 10_000).into_iter().flatten() {
            cut.execute(&statement, []).unwrap();
        }
        for table in [
            "Album",
            "Artist",
            "Customer",
            "InvoiceLine",
            "PlaylistTrack",
            "Track",
        ] {
            let count = format!("SELECT count(*) FROM {table}");
            let of =
                |db: &rusqlite::Connection| db.query_row(&count, [], |row| row.get::<_, i64>(0));
            assert_eq!(of(&cut).unwrap(), of(&plain).unwrap(), "{table}");
        }
    }
}
