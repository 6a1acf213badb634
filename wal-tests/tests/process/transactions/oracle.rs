//! Plain SQLite as the model of a stream, and a common form for its results and the server's.

use std::cell::Cell;
use std::path::Path;

use rusqlite::types::ValueRef;
use rusqlite::{Connection, ErrorCode};
use serde_json::{Value, json};
use wal_tests::hrana::{Error, Rows, batch_results};

/// One SQLite connection.
pub(super) struct Oracle {
    connection: Connection,
    /// Whether the open transaction began in an earlier request.
    is_interactive: Cell<bool>,
    has_failed: Cell<bool>,
}

impl Oracle {
    pub(super) fn open(path: &Path) -> Self {
        let connection = Connection::open(path).unwrap();
        let settings = "PRAGMA foreign_keys = ON; PRAGMA synchronous = OFF";
        connection.execute_batch(settings).unwrap();
        Self {
            connection,
            is_interactive: Cell::new(false),
            has_failed: Cell::new(false),
        }
    }

    pub(super) fn begin_request(&self) {
        self.refresh_schema();
        self.is_interactive.set(!self.is_autocommit());
    }

    /// Compiling alone does not always notice a schema change by another connection, or that a
    /// failed one has been undone. After a failed ALTER TABLE, even ROLLBACK TO goes unnoticed, and
    /// a temporary trigger that it has removed would still fire.
    fn refresh_schema(&self) {
        let both = "SELECT count(*) FROM main.sqlite_schema, temp.sqlite_schema";
        self.query(both).unwrap();
    }

    /// Returns whether a statement has failed since the last call.
    pub(super) fn take_failure(&self) -> bool {
        self.has_failed.take()
    }

    pub(super) fn is_interactive(&self) -> bool {
        self.is_interactive.get()
    }

    pub(super) fn violates_foreign_keys(&self) -> bool {
        let violations = self.query("PRAGMA foreign_key_check").unwrap();
        !violations.rows.is_empty()
    }

    /// A statement that drops a temporary object with which a transaction cannot commit.
    pub(super) fn required_drop(&self) -> Option<String> {
        let drops = "SELECT format('DROP %s temp.%s', type, name) FROM temp.sqlite_schema \
            WHERE name IN ('watch', 'checked', 'names')";
        let row = self.query(drops).unwrap().rows.pop()?;
        row[0].as_str().map(str::to_owned)
    }

    pub(super) fn is_autocommit(&self) -> bool {
        self.connection.is_autocommit()
    }

    /// Runs a statement.
    pub(super) fn execute(&self, sql: &str) -> Result<Rows, Error> {
        let result = self.query(sql).map_err(step_error);
        if result.is_err() {
            self.has_failed.set(true);
        }
        if result.is_err() || sql.starts_with("ROLLBACK") {
            self.refresh_schema();
        }
        if self.is_autocommit() {
            self.is_interactive.set(false);
            // The one deliberate difference: temporary objects end with their transaction.
            let cleanup = "DROP TABLE IF EXISTS temp.scratch";
            self.connection.execute_batch(cleanup).unwrap();
        }
        result
    }

    /// Returns queries that together read the whole database.
    pub(super) fn content_queries(&self) -> Vec<String> {
        // The layout of a full-text index depends on when it was flushed.
        let mut queries = self.strings(
            "SELECT format('SELECT %s* FROM main.%s', iif(wr, '', 'rowid, '), name) \
             FROM pragma_table_list WHERE schema = 'main' AND type != 'view' \
             AND name NOT IN ('sqlite_schema', 'notes_data') AND name NOT GLOB 'words_*' ORDER BY 1",
        );
        let schema = "SELECT name, type, sql FROM main.sqlite_schema WHERE name != 'unrelated' \
            ORDER BY 1";
        queries.splice(..0, [schema, "PRAGMA user_version"].map(str::to_owned));
        queries
    }

    /// Returns a statement for each ordinary table that stores its rows again.
    pub(super) fn rewrites(&self) -> Vec<String> {
        self.strings(
            "SELECT format('UPDATE %s SET %s = %s', t.name, c.name, c.name) \
             FROM pragma_table_list AS t, pragma_table_info(t.name) AS c \
             WHERE t.type = 'table' AND t.name NOT GLOB 'sqlite_*' AND c.cid = 0 ORDER BY 1",
        )
    }

    /// Asserts that a copy of the server's database has the same content and the same integrity.
    pub(super) fn assert_equal(&self, server: &Self) {
        let integrity = "SELECT * FROM pragma_integrity_check ORDER BY 1".to_owned();
        for sql in [integrity].into_iter().chain(self.content_queries()) {
            let [expected, observed] = [self, server].map(|it| json!(it.query(&sql).unwrap().rows));
            let is_equal = observed == expected;
            assert!(
                is_equal,
                "{sql}\n    {observed}\nSQLite has\n    {expected}"
            );
        }
    }

    fn strings(&self, sql: &str) -> Vec<String> {
        let rows = self.query(sql).unwrap().rows;
        let text = |row: &Vec<Value>| row[0].as_str().unwrap().to_owned();
        rows.iter().map(text).collect()
    }

    fn query(&self, sql: &str) -> rusqlite::Result<Rows> {
        let mut statement = self.connection.prepare(sql)?;
        let mut result = Rows {
            columns: statement.column_names().map(str::to_owned).collect(),
            ..Rows::default()
        };
        let mut rows = statement.raw_query();
        while let Some(row) = rows.next()? {
            let values = (0..result.columns.len()).map(|index| plain(row.get_ref_unwrap(index)));
            result.rows.push(values.collect());
        }
        let keywords = ["INSERT", "REPLACE", "UPDATE", "DELETE", "WITH"];
        if keywords.iter().any(|keyword| sql.starts_with(keyword)) {
            result.affected_row_count = self.connection.changes();
            result.last_insert_rowid = Some(self.connection.last_insert_rowid());
        }
        Ok(result)
    }

    /// Compiles a statement, and returns what [`observed`] returns for a `describe` request.
    pub(super) fn describe(&self, sql: &str) -> Value {
        match self.connection.prepare(sql) {
            Ok(statement) => {
                let columns: Vec<_> = statement.column_names().collect();
                json!([columns, statement.readonly()])
            }
            Err(error) => comparable(Err(step_error(error))),
        }
    }
}

/// Converts a response of the server to the form in which the oracle's results are expressed.
pub(super) fn observed(response: Result<Value, Error>) -> Value {
    let response = match response {
        Ok(response) => response,
        Err(error) => return comparable(Err(error)),
    };
    let result = &response["result"];
    match response["type"].as_str().unwrap() {
        "execute" => comparable(Ok(Rows::from_json(result))),
        "batch" => {
            let steps = batch_results(result).into_iter();
            steps.map(|step| json!(step.map(comparable))).collect()
        }
        "describe" => json!([Rows::from_json(result).columns, result["is_readonly"]]),
        "get_autocommit" => response["is_autocommit"].clone(),
        _ => Value::Null,
    }
}

/// Converts the result of a statement to JSON.
pub(super) fn comparable(result: Result<Rows, Error>) -> Value {
    match result {
        Ok(result) => json!({
            "columns": result.columns,
            "rows": result.rows,
            "changes": result.affected_row_count,
            "rowid": result.last_insert_rowid,
        }),
        Err(Error::Step { code, message }) => json!({"code": code, "message": message}),
        Err(other) => panic!("{other:?}"),
    }
}

fn plain(value: ValueRef<'_>) -> Value {
    match value {
        ValueRef::Null => Value::Null,
        ValueRef::Integer(number) => json!(number),
        ValueRef::Real(number) => json!(number),
        ValueRef::Text(text) => json!(String::from_utf8_lossy(text)),
        ValueRef::Blob(_) => panic!("the workload stores no blobs"),
    }
}

fn step_error(error: rusqlite::Error) -> Error {
    let (error, message) = match error {
        rusqlite::Error::SqliteFailure(error, Some(message))
        | rusqlite::Error::SqlInputError {
            error,
            msg: message,
            ..
        } => (error, message),
        other => panic!("{other:?}"),
    };
    let code = match error.code {
        ErrorCode::ConstraintViolation => "SQLITE_CONSTRAINT",
        ErrorCode::TypeMismatch => "SQLITE_MISMATCH",
        ErrorCode::Unknown => "SQLITE_ERROR",
        other => panic!("{other:?}: {message}"),
    };
    let code = code.to_owned();
    Error::Step { code, message }
}
