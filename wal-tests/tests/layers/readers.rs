//! The reader pool, which runs read-only queries concurrently on committed data.

mod drain;
mod fast_path;
mod panics;
mod shared_threads;
mod slow;

use std::sync::{Arc, mpsc};
use std::time::Duration;

use rusqlite::Connection;
use wal_tests::replies::{failed, without_code};
use wallaby_sql::{
    CancelToken, Extensions, Limits, Parameter, Program, QueueFull, ReaderThreads, Readers,
    ReadersOptions, Reply, RequestKind, RqliteProgram, Statement, StatementResult, Value,
};

const WRITE_IN_QUERY: &str = "attempt to change database via query operation";

/// A query that never finishes.
const ENDLESS: &str =
    "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c) SELECT count(*) FROM c";

struct Fixture {
    readers: Readers,
    connection: Connection,
    _directory: wal_tests::scratch::Dir,
}

fn fixture(threads: usize, queue_max: usize) -> Fixture {
    fixture_on(ReaderThreads::start(threads, || ()).unwrap(), queue_max)
}

fn fixture_on(threads: ReaderThreads, queue_max: usize) -> Fixture {
    let directory = wal_tests::scratch::on_disk();
    let path = directory.path().join("db");
    let readers = Readers::open(ReadersOptions {
        path: path.clone(),
        threads,
        queue_max,
        secure_delete: Arc::default(),
        foreign_keys: Arc::default(),
        last_commit: Arc::default(),
        limits: Limits::default(),
        extensions: Extensions::default(),
        statistics: Arc::default(),
    })
    .unwrap();
    let connection = Connection::open(path).unwrap();
    connection
        .execute_batch(
            "PRAGMA journal_mode=WAL; CREATE TABLE t (id INTEGER PRIMARY KEY, x TEXT UNIQUE);
             INSERT INTO t VALUES (1, 'one')",
        )
        .unwrap();
    Fixture {
        readers,
        connection,
        _directory: directory,
    }
}

#[test]
fn integrity_check_agrees_with_a_new_connection() {
    let fixture = fixture(1, 10);
    let write = |sql| fixture.connection.execute_batch(sql).unwrap();
    write("CREATE VIRTUAL TABLE words USING fts5(w); CREATE TABLE checked(n CHECK (n > 0))");
    let insert = "INSERT INTO words VALUES ('one two')";
    let violate = "PRAGMA ignore_check_constraints=ON; INSERT INTO checked VALUES (0)";
    for (change, verdict) in [
        (insert, "ok"),
        (violate, "CHECK constraint failed in checked"),
    ] {
        for check in [
            "PRAGMA integrity_check",
            "PRAGMA quick_check",
            "SELECT * FROM pragma_integrity_check",
            "SELECT * FROM pragma_integrity_check",
        ] {
            // A search leaves the structure of the index in the connection.
            fixture.one("SELECT * FROM words('one')");
            write(change);
            let StatementResult::Rows(rows) = fixture.one(check) else {
                panic!("{:?}", fixture.one(check));
            };
            assert_eq!(
                rows.values.to_vec()[0],
                [Value::Text(verdict.into())],
                "{check}"
            );
        }
    }
}

#[test]
fn r_tree_check_sees_the_current_definition() {
    let fixture = fixture(1, 10);
    for (columns, values) in [("a, b", "1, 2"), ("a, b, c, d", "1, 2, 3, 4")] {
        let create = format!(
            "DROP TABLE IF EXISTS r; CREATE VIRTUAL TABLE r USING rtree(id, {columns});
             INSERT INTO r VALUES (1, {values}), (2, {values})"
        );
        fixture.connection.execute_batch(&create).unwrap();
        let verdict = fixture.one("SELECT rtreecheck('r') = 'ok'");
        let is_ok =
            matches!(&verdict, StatementResult::Rows(it) if it.values == [[Value::Integer(1)]]);
        assert!(is_ok, "{verdict:?}");
    }
}

#[test]
fn rejected_index_changes_no_later_plan() {
    let fixture = fixture(1, 10);
    fixture.connection.execute_batch("ANALYZE").unwrap();
    let plan = "EXPLAIN QUERY PLAN SELECT * FROM t";
    let before = fixture.one(plan);
    fixture.one("CREATE INDEX i ON t(x)");
    assert_eq!(fixture.one(plan), before);
}

#[test]
fn like_pragma_does_not_break_later_queries() {
    let fixture = fixture(1, 10);
    let index = "CREATE INDEX i ON t(id) WHERE x LIKE 'o%'; CREATE INDEX n ON t(x COLLATE NOCASE)";
    let like = "SELECT x FROM t WHERE x LIKE 'ON%'";
    for value in ["ON", "OFF"] {
        fixture.one(&format!("PRAGMA case_sensitive_like={value}"));
    }
    fixture.connection.execute_batch(index).unwrap();
    let StatementResult::Rows(rows) = fixture.one(like) else {
        panic!("{:?}", fixture.one(like));
    };
    assert_eq!(rows.values.len(), 1);
    let StatementResult::Rows(plan) = fixture.one(&format!("EXPLAIN QUERY PLAN {like}")) else {
        panic!("no plan");
    };
    let step = &plan.values.to_vec()[0][3];
    assert!(matches!(step, Value::Text(it) if it.starts_with(b"SEARCH")));
}

impl Fixture {
    fn run(&self, request: Program) -> Reply {
        let (send, receive) = mpsc::channel();
        self.readers
            .submit(
                request,
                CancelToken::default(),
                Box::new(move |reply| send.send(reply).unwrap()),
            )
            .unwrap();
        receive.recv().unwrap()
    }

    fn one(&self, sql: &str) -> StatementResult {
        let reply = self.run(query(&[sql]));
        assert_eq!(reply.error, None);
        assert_eq!(reply.outcomes.len(), 1);
        without_code(&reply.outcomes[0].result)
    }

    fn classify(&self, request: &Program) -> bool {
        let (send, receive) = mpsc::channel();
        let done = Box::new(move |is_read_only| send.send(is_read_only).unwrap());
        let (program, cancel_token) = (Arc::new(request.clone()), CancelToken::default());
        self.readers.classify(program, cancel_token, done).unwrap();
        receive.recv().unwrap() && !request.has_write_keyword()
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.readers.close();
    }
}

fn query(texts: &[&str]) -> Program {
    Program::of_sql(RequestKind::Query, texts.iter().copied())
}

fn single(result: StatementResult) -> Value {
    match result {
        StatementResult::Rows(rows) => rows.values.to_vec()[0][0].clone(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn query_sees_commits_and_schema_changes() {
    let fixture = fixture(1, 10);
    assert_eq!(
        single(fixture.one("SELECT max(id) FROM t")),
        Value::Integer(1)
    );
    fixture
        .connection
        .execute_batch("INSERT INTO t VALUES (2, 'two')")
        .unwrap();
    assert_eq!(
        single(fixture.one("SELECT max(id) FROM t")),
        Value::Integer(2)
    );
    let columns = |result| match result {
        StatementResult::Rows(rows) => rows.columns,
        other => panic!("{other:?}"),
    };
    assert_eq!(columns(fixture.one("SELECT * FROM t")), ["id", "x"]);
    fixture
        .connection
        .execute_batch("ALTER TABLE t ADD COLUMN y")
        .unwrap();
    assert_eq!(columns(fixture.one("SELECT * FROM t")), ["id", "x", "y"]);
}

#[test]
fn all_writes_are_rejected() {
    let fixture = fixture(1, 10);
    let writes = [
        "INSERT INTO t VALUES (5, 'x')",
        "INSERT INTO t VALUES (5, 'x') RETURNING id",
        "UPDATE t SET x = 'y' WHERE 0",
        "DELETE FROM t",
        "CREATE TABLE u (x)",
        "CREATE INDEX i ON t(x)",
        "CREATE VIRTUAL TABLE f USING fts5(x)",
        "DROP TABLE t",
        "ALTER TABLE t ADD COLUMN y",
        "ANALYZE",
        "VACUUM",
        "REINDEX",
        "PRAGMA user_version=7",
        "PRAGMA application_id=7",
        "PRAGMA incremental_vacuum",
        "PRAGMA optimize",
        "SELECT 1; DELETE FROM t",
    ];
    for sql in writes {
        assert_eq!(fixture.one(sql), failed(WRITE_IN_QUERY), "{sql}");
    }
    let rejected = [
        "ATTACH ':memory:' AS a",
        "VACUUM INTO '/nowhere/x'",
        "CREATE TEMP TABLE s (x)",
    ];
    for sql in rejected {
        assert!(
            matches!(fixture.one(sql), StatementResult::Failed(_)),
            "{sql}"
        );
    }
    assert_eq!(
        fixture.one("SELECT load_extension('x')"),
        failed("not authorized")
    );
    let reply = fixture.run(query(&["SELECT 1", "PRAGMA query_only=0"]));
    assert_eq!(reply.error.unwrap().message, "disallowed pragma");
    let count = fixture
        .connection
        .query_row("SELECT count(*) FROM t", [], |row| row.get(0));
    assert_eq!(count, Ok(1));
}

#[test]
fn read_only_statements_return_rows() {
    let fixture = fixture(1, 10);
    let reads = [
        "SELECT 1, x FROM t",
        "EXPLAIN INSERT INTO t VALUES (1, 2)",
        "EXPLAIN QUERY PLAN DELETE FROM t",
        "PRAGMA journal_mode",
        "PRAGMA table_info(t)",
        "PRAGMA integrity_check",
        "SELECT * FROM pragma_table_info('t')",
        "VALUES (1), (2)",
        "WITH c AS (SELECT 1) SELECT * FROM c",
        "SELECT x FROM t ORDER BY x",
        "SELECT 'a string'",
        "BEGIN; SELECT 1; COMMIT; SELECT 2",
    ];
    for sql in reads {
        assert!(
            matches!(fixture.one(sql), StatementResult::Rows(_)),
            "{sql}: {:?}",
            fixture.one(sql)
        );
    }
}

#[test]
fn only_transactional_request_stops_at_failure() {
    let fixture = fixture(1, 10);
    let texts = ["SELECT 1", "SELECT * FROM nope", "SELECT 2"];
    let reply = fixture.run(query(&texts));
    assert_eq!(reply.outcomes.len(), 3);
    assert_eq!(reply.outcomes[1].result, failed("no such table: nope"));
    assert_eq!(single(reply.outcomes[2].result.clone()), Value::Integer(2));
    let reply = fixture.run(Program::Rqlite(RqliteProgram {
        transaction: true,
        ..RqliteProgram::of_sql(RequestKind::Query, texts)
    }));
    assert_eq!(reply.outcomes.len(), 2);
    // The transaction is over: the next query sees new rows.
    fixture
        .connection
        .execute_batch("INSERT INTO t VALUES (9, 'nine')")
        .unwrap();
    assert_eq!(
        single(fixture.one("SELECT max(id) FROM t")),
        Value::Integer(9)
    );
}

#[test]
fn query_times_out() {
    let fixture = fixture(1, 10);
    let time_max = Some(Duration::from_millis(20));
    let reply = fixture.run(Program::Rqlite(RqliteProgram {
        statement_timeout: time_max,
        ..RqliteProgram::of_sql(RequestKind::Query, [ENDLESS, "SELECT 1"])
    }));
    assert_eq!(
        without_code(&reply.outcomes[0].result),
        failed("query timeout")
    );
    assert_eq!(single(reply.outcomes[1].result.clone()), Value::Integer(1));
}

#[test]
fn requests_are_classified_as_read_or_write() {
    let fixture = fixture(1, 10);
    let reads: [&[&str]; 7] = [
        &["SELECT 1"],
        &["SELECT 1", "SELECT 2; SELECT 3"],
        &["EXPLAIN DELETE FROM t"],
        &["WITH c AS (SELECT 1) SELECT * FROM c"],
        &["PRAGMA table_info(t)"],
        &["-- nothing"],
        &[],
    ];
    for texts in reads {
        assert!(fixture.classify(&query(texts)), "{texts:?}");
    }
    let writes: [&[&str]; 10] = [
        &["INSERT INTO t VALUES (2, 'b')"],
        &["SELECT 1", "/* x */ delete from t"],
        &["SELECT 1; INSERT INTO t VALUES (2, 'b')"],
        &["WITH c AS (SELECT 7) INSERT INTO t SELECT 7, 'x' FROM c"],
        &["PRAGMA user_version=7"],
        &["BEGIN; DELETE FROM t; COMMIT"],
        &["VACUUM"],
        // A statement that fails to compile counts as a write, because the leader may have the
        // table.
        &["SELECT * FROM nope"],
        &["WITH c AS (SELECT 7) INSERT INTO nope SELECT * FROM c"],
        &["BEGIN; INSERT INTO nope VALUES (1); COMMIT"],
    ];
    for texts in writes {
        assert!(!fixture.classify(&query(texts)), "{texts:?}");
    }
}

#[test]
fn full_queue_rejects_and_close_interrupts() {
    let fixture = fixture(1, 2);
    let (send, receive) = mpsc::channel();
    let submit = |sql: &str| {
        let send = send.clone();
        let done = Box::new(move |reply: Reply| send.send(reply).unwrap());
        let cancel_token = CancelToken::default();
        fixture.readers.submit(query(&[sql]), cancel_token, done)
    };
    submit("SELECT 1").unwrap();
    receive.recv().unwrap();
    let mut accepted = 0;
    while submit(ENDLESS).is_ok() {
        accepted += 1;
    }
    assert!(
        (2..=3).contains(&accepted),
        "two waiting, perhaps one running: {accepted}"
    );
    fixture.readers.close();
    drop(send);
    // Closing the pool interrupts running queries and drops queued ones.
    for reply in receive {
        assert_eq!(
            without_code(&reply.outcomes[0].result),
            failed("interrupted")
        );
    }
    let done = Box::new(|_| panic!("a closed pool must reject requests"));
    assert_eq!(
        fixture
            .readers
            .submit(query(&["SELECT 1"]), CancelToken::default(), done),
        Err(QueueFull)
    );
}

#[test]
fn missing_database_fails_until_created() {
    let directory = wal_tests::scratch::on_disk();
    let path = directory.path().join("db");
    let readers = Readers::open(ReadersOptions {
        path: path.clone(),
        threads: ReaderThreads::start(2, || ()).unwrap(),
        queue_max: 10,
        secure_delete: Arc::default(),
        foreign_keys: Arc::default(),
        last_commit: Arc::default(),
        limits: Limits::default(),
        extensions: Extensions::default(),
        statistics: Arc::default(),
    })
    .unwrap();
    let ask = || {
        let (send, receive) = mpsc::channel();
        let done = Box::new(move |reply| send.send(reply).unwrap());
        let cancel_token = CancelToken::default();
        readers
            .submit(query(&["SELECT 1"]), cancel_token, done)
            .unwrap();
        receive.recv().unwrap()
    };
    let reply: Reply = ask();
    assert!(
        reply
            .error
            .unwrap()
            .message
            .contains("unable to open database file")
    );
    assert!(!path.exists(), "a reader must not create the database");
    let connection = Connection::open(&path).unwrap();
    connection
        .execute_batch("PRAGMA journal_mode=WAL; CREATE TABLE t (x)")
        .unwrap();
    assert_eq!(single(ask().outcomes[0].result.clone()), Value::Integer(1));
    readers.close();
}

#[test]
fn concurrent_readers_see_whole_transactions() {
    let fixture = fixture(3, 1000);
    fixture
        .connection
        .execute_batch("CREATE TABLE a (n); CREATE TABLE b (n); INSERT INTO a VALUES (0); INSERT INTO b VALUES (0)")
        .unwrap();
    let (send, receive) = mpsc::channel();
    for number in 1..200 {
        fixture
            .connection
            .execute_batch(&format!(
                "BEGIN; UPDATE a SET n = {number}; UPDATE b SET n = {number}; COMMIT"
            ))
            .unwrap();
        let send = send.clone();
        let done = Box::new(move |reply: Reply| send.send(reply).unwrap());
        let request = Program::Rqlite(RqliteProgram {
            transaction: true,
            ..RqliteProgram::of_sql(RequestKind::Query, ["SELECT n FROM a", "SELECT n FROM b"])
        });
        let cancel_token = CancelToken::default();
        fixture.readers.submit(request, cancel_token, done).unwrap();
    }
    drop(send);
    let mut count = 0;
    for reply in receive {
        let [a, b] = [0, 1].map(|index| single(reply.outcomes[index].result.clone()));
        assert_eq!(a, b, "both statements of a transaction see one state");
        count += 1;
    }
    assert_eq!(count, 199);
}

/// Returns a query that counts up to `upto`.
fn counting(upto: i64) -> Program {
    query_with_integer(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?) \
         SELECT max(i) FROM n",
        upto,
    )
}

fn query_with_integer(sql: &str, value: i64) -> Program {
    let statement = Statement {
        sql: sql.to_owned(),
        parameters: vec![Parameter {
            name: None,
            value: Value::Integer(value),
        }],
    };
    Program::new(RequestKind::Query, [statement])
}
