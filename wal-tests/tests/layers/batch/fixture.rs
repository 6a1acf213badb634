//! A writer on a temporary database, and shorthands for building requests and expected results.

use std::sync::Arc;
use std::time::Duration;

use rusqlite::Connection;
pub(crate) use wal_tests::replies::{failed, results};
use wal_tests::scratch;
use wallaby_sql::{
    Program, Reply, RequestKind, Rows, RqliteProgram, SqlCommit, Statement, StatementResult, Value,
    Writer, WriterOptions,
};

/// A writer on a temporary database. Field order matters: the writer's statements must be dropped
/// before the connection.
pub(crate) struct Fixture {
    pub(crate) writer: Writer,
    pub(crate) connection: Connection,
    pub(crate) directory: scratch::Dir,
    /// Number of SQLite transactions that the batches have needed so far.
    pub(crate) runs: usize,
}

/// Returns options whose batch time limit is not reached even on a slow machine.
pub(crate) fn relaxed_options() -> WriterOptions {
    WriterOptions {
        batch_time_max: LONG_BATCH_TIME,
        ..WriterOptions::default()
    }
}

impl Fixture {
    pub(crate) fn new(options: &WriterOptions, schema: &str) -> Self {
        let directory = scratch::in_memory();
        let connection = Connection::open(directory.path().join("db")).unwrap();
        connection.execute_batch("PRAGMA journal_mode=WAL").unwrap();
        connection.execute_batch(schema).unwrap();
        let writer = Writer::new(&connection, options).unwrap();
        Self {
            writer,
            connection,
            directory,
            runs: 0,
        }
    }

    pub(crate) fn plain(schema: &str) -> Self {
        Self::with_batch_time(LONG_BATCH_TIME, schema)
    }

    /// Sets the batch time limit. Prefer [`Self::plain`], which is independent of machine speed.
    pub(crate) fn with_batch_time(batch_time_max: Duration, schema: &str) -> Self {
        let options = WriterOptions {
            batch_time_max,
            ..WriterOptions::default()
        };
        Self::new(&options, schema)
    }

    pub(crate) fn with_foreign_keys(schema: &str) -> Self {
        Self::new(
            &WriterOptions {
                foreign_keys: Arc::new(true.into()),
                ..relaxed_options()
            },
            schema,
        )
    }

    /// Makes SQLite report a full disk beyond this many pages.
    pub(crate) fn limit_pages(&self, pages: u32) {
        self.connection
            .query_row(&format!("PRAGMA max_page_count={pages}"), [], |_| Ok(()))
            .unwrap();
    }

    pub(crate) fn run(&mut self, batch: &[RqliteProgram]) -> Vec<Reply> {
        let mut replies = Vec::new();
        while replies.len() < batch.len() {
            let end = self
                .writer
                .run(&self.connection, &programs(&batch[replies.len()..]));
            assert_eq!(end.sql_commit, SqlCommit::Done);
            assert!(
                !end.replies.is_empty(),
                "each run must complete at least one request"
            );
            assert!(
                self.connection.is_autocommit(),
                "a batch must not leave a transaction open"
            );
            replies.extend(end.replies);
            self.runs += 1;
        }
        assert_eq!(replies.len(), batch.len());
        replies
    }

    /// Runs one SQL text as a separate request.
    pub(crate) fn one(&mut self, sql: &str) -> StatementResult {
        only(&self.run(&[execute(&[sql])])[0])
    }

    /// Runs one SQL text and returns its rows.
    pub(crate) fn rows(&mut self, sql: &str) -> Rows {
        let request = RqliteProgram {
            kind: RequestKind::Unified,
            ..execute(&[sql])
        };
        match only(&self.run(&[request])[0]) {
            StatementResult::Rows(rows) => rows,
            other => panic!("{sql}: {other:?}"),
        }
    }

    /// Runs a query on a second connection and returns the first column of each row.
    pub(crate) fn committed(&self, sql: &str) -> Vec<i64> {
        let other = Connection::open(self.directory.path().join("db")).unwrap();
        let mut statement = other.prepare(sql).unwrap();
        let rows = statement.query_map([], |row| row.get(0)).unwrap();
        rows.map(Result::unwrap).collect()
    }
}

pub(crate) fn statement(sql: &str) -> Statement {
    Statement {
        sql: sql.to_owned(),
        parameters: Vec::new(),
    }
}

pub(crate) fn execute(texts: &[&str]) -> RqliteProgram {
    RqliteProgram::new(RequestKind::Execute, texts.iter().map(|sql| statement(sql)))
}

pub(crate) fn transaction(texts: &[&str]) -> RqliteProgram {
    RqliteProgram {
        transaction: true,
        ..execute(texts)
    }
}

pub(crate) fn only(reply: &Reply) -> StatementResult {
    let mut results = results(reply);
    assert_eq!(results.len(), 1, "{results:?}");
    results.remove(0)
}

pub(crate) fn written(last_insert_id: i64, rows_affected: i64) -> StatementResult {
    StatementResult::Written {
        last_insert_id,
        rows_affected,
    }
}

pub(crate) fn text(text: &str) -> Value {
    Value::Text(text.as_bytes().to_vec())
}

pub(crate) const FOO: &str = "CREATE TABLE foo (id INTEGER PRIMARY KEY, name TEXT UNIQUE)";

/// Creates table `foo` with the row 'taken', table `big`, and table `trap` whose trigger rolls
/// back.
pub(crate) fn with_abort_triggers() -> Fixture {
    Fixture::plain(&format!(
        "{FOO}; INSERT INTO foo VALUES (1, 'taken');
         CREATE TABLE big (data BLOB);
         CREATE TABLE trap (x);
         CREATE TRIGGER spring BEFORE INSERT ON trap BEGIN SELECT RAISE(ROLLBACK, 'sprung'); END;"
    ))
}

/// Longer than any batch in these tests.
const LONG_BATCH_TIME: Duration = Duration::from_secs(60);

pub(crate) fn programs(batch: &[RqliteProgram]) -> Vec<Program> {
    batch.iter().cloned().map(Program::from).collect()
}

/// Pairs writes with tokens. Those beyond the last token cannot be cancelled.
pub(crate) fn members<'a>(
    writes: &'a [Program],
    cancel_tokens: &'a [wallaby_sql::CancelToken],
) -> Vec<wallaby_sql::Member<'a>> {
    let member = |(number, write)| wallaby_sql::Member::new(write, cancel_tokens.get(number));
    writes.iter().enumerate().map(member).collect()
}
