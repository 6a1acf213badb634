//! Table rebuilds and ALTER COLUMN, as migration tools send them.

use serde_json::{Value, json};
use wal_tests::cluster::ProcessCluster;
use wal_tests::{databases, hrana, process};

use super::{Connection, client, rqlite, start};
use crate::security::users::{UsersFile, user};

/// `c` cascades at once, and `d` is checked at COMMIT.
const FAMILY: &str = "DROP TABLE IF EXISTS c; DROP TABLE IF EXISTS d; DROP TABLE IF EXISTS p;
    DROP TABLE IF EXISTS e;
    CREATE TABLE p(id INTEGER PRIMARY KEY);
    CREATE TABLE c(p REFERENCES p ON DELETE CASCADE);
    CREATE TABLE d(p REFERENCES p DEFERRABLE INITIALLY DEFERRED);
    INSERT INTO p VALUES(1), (2); INSERT INTO c VALUES(1), (2); INSERT INTO d VALUES(1), (2)";
const REBUILD: &str = "CREATE TABLE new(id INTEGER PRIMARY KEY, v);
    INSERT INTO new(id) SELECT id FROM p; DROP TABLE p; ALTER TABLE new RENAME TO p";
const RENAME_FIRST: &str = "ALTER TABLE p RENAME TO old; CREATE TABLE p(id INTEGER PRIMARY KEY, v);
    INSERT INTO p(id) SELECT id FROM old; DROP TABLE old";
const RECREATE: &str = " \x0bdrop table if exists main.[P]; CREATE TABLE p(id INTEGER PRIMARY KEY)";
const STATE: &str = "SELECT (SELECT group_concat(p) FROM c), (SELECT group_concat(p) FROM d),
    (SELECT group_concat(sql) FROM (SELECT sql FROM sqlite_schema ORDER BY name))";

fn split(script: &str) -> Vec<&str> {
    script.split(';').collect()
}

/// The state after running `script` on a local database with foreign keys off.
fn local_state(script: &str) -> Value {
    let local = rusqlite::Connection::open_in_memory().unwrap();
    let script = script.replace("foreign_keys = ON", "foreign_keys = OFF");
    let script = format!("PRAGMA foreign_keys = OFF; {FAMILY}; {script}");
    local.execute_batch(&script).unwrap();
    let columns = |row: &rusqlite::Row<'_>| (0..3).map(|at| row.get(at)).collect();
    let row: Vec<Option<String>> = local.query_row(STATE, (), columns).unwrap();
    json!([row])
}

const VIOLATE: &str = "INSERT INTO d VALUES(9)";
const REPAIR: &str = "DELETE FROM d WHERE p = 9";
const REFILL: &str = "INSERT INTO p VALUES(1), (2)";
const ORPHAN: &str = "PRAGMA foreign_keys = OFF; INSERT INTO d VALUES(7); PRAGMA foreign_keys = ON";
const LEGACY: &str = "PRAGMA legacy_alter_table = ON";
const RENAMED: &str = "ALTER TABLE d RENAME TO e; CREATE TABLE d(p)";
const REPAIR_RENAMED: &str = "DELETE FROM e WHERE p = 9";

/// What precedes a transaction, the transaction, and whether it is valid.
const TRANSACTIONS: [(&str, &[&str], bool); 25] = [
    // One statement makes a violation and repairs another.
    (
        "SELECT 1",
        &[
            RECREATE,
            "INSERT INTO p VALUES(1)",
            "UPDATE d SET p = iif(p = 1, 9, 1)",
            "INSERT INTO p VALUES(2)",
        ],
        false,
    ),
    (
        "DELETE FROM c",
        &[RECREATE, "INSERT INTO p VALUES(1)", "UPDATE p SET id = 2"],
        false,
    ),
    (ORPHAN, &[RECREATE, REFILL], true),
    // Without a rebuild, writing an old orphan again is a violation, as in SQLite.
    (
        ORPHAN,
        &[
            "CREATE TABLE x(a); DROP TABLE x",
            "DELETE FROM d WHERE p = 7",
            "INSERT INTO d VALUES(7)",
        ],
        false,
    ),
    (ORPHAN, &[REBUILD], true),
    (REBUILD, &[REBUILD], true),
    (LEGACY, &[RENAME_FIRST], true),
    ("SELECT 1", &[RENAME_FIRST], true),
    ("SELECT 1", &[RECREATE], true),
    ("SELECT 1", &[VIOLATE, REBUILD], false),
    ("SELECT 1", &[REBUILD, VIOLATE], false),
    ("SELECT 1", &[VIOLATE, RENAME_FIRST], false),
    (LEGACY, &[VIOLATE, RENAME_FIRST], false),
    (ORPHAN, &[VIOLATE, REBUILD, REPAIR], true),
    (ORPHAN, &[VIOLATE, REBUILD], false),
    // Old orphans neither hide a new one, nor count as new under another name.
    (
        ORPHAN,
        &["INSERT INTO p VALUES(7)", VIOLATE, REBUILD],
        false,
    ),
    (ORPHAN, &[VIOLATE, RENAMED, REPAIR_RENAMED], true),
    ("DROP TABLE p", &[RECREATE, VIOLATE, REFILL], false),
    (
        ORPHAN,
        &[VIOLATE, RENAME_FIRST, "DROP TABLE d; CREATE TABLE d(p)"],
        true,
    ),
    ("SELECT 1", &[VIOLATE, RECREATE, REFILL, REPAIR], true),
    (
        "SELECT 1",
        &[VIOLATE, "DROP TABLE p; CREATE TABLE p(id)"],
        false,
    ),
    // SQLite's count falls when the old children find their parents again.
    ("SELECT 1", &[RECREATE, VIOLATE, REFILL], false),
    (
        "SELECT 1",
        &[VIOLATE, "DROP TABLE d; CREATE TABLE d(p)"],
        true,
    ),
    (
        "SELECT 1",
        &["SAVEPOINT s", VIOLATE, REBUILD, "ROLLBACK TO s"],
        true,
    ),
    (
        "SELECT 1",
        &[VIOLATE, "SAVEPOINT s", REPAIR, REBUILD, "ROLLBACK TO s"],
        false,
    ),
];

#[test]
fn rebuild_keeps_children_and_commit_checks_deferred_keys() {
    let cluster = start(2, &[]);
    for (before, transaction, is_valid) in TRANSACTIONS {
        let transaction = format!("BEGIN; {}", transaction.join(";"));
        let end = if is_valid { "COMMIT" } else { "ROLLBACK" };
        let expected = local_state(&format!("{before}; {transaction}; {end}"));
        for is_interactive in [true, false] {
            let mut stream = Connection::new(&cluster, usize::from(is_interactive));
            stream.run_together(&split(&format!("{FAMILY}; {before}")));
            let mut steps = split(&transaction);
            if is_interactive {
                stream.run(&std::mem::take(&mut steps));
            }
            steps.extend(["COMMIT", "ROLLBACK"]);
            let codes = stream.codes(&steps);
            let commit = if is_valid { "ok" } else { "SQLITE_CONSTRAINT" };
            assert_eq!(codes[codes.len() - 2], commit, "{transaction}: {codes:?}");
            assert_eq!(stream.rows(STATE), expected, "{before}; {transaction}");
            assert_eq!(stream.rows("PRAGMA foreign_keys"), json!([[1]]));
        }
    }
    cluster.assert_healthy_logs();
}

/// The new parent repairs two violations that SQLite has not counted, so its count is negative.
#[test]
fn parent_of_old_orphans_hides_no_violation() {
    let cluster = start(2, &[]);
    let adopt = "INSERT INTO p VALUES(7)";
    let before = format!("{FAMILY}; {ORPHAN}; {ORPHAN}");
    let local = rusqlite::Connection::open_in_memory().unwrap();
    let script = format!("{before}; BEGIN; {VIOLATE}; {adopt}");
    local.execute_batch(&script).unwrap();
    local.execute_batch("COMMIT").unwrap_err();
    assert!(!local.is_autocommit());
    for is_interactive in [true, false] {
        let mut stream = Connection::new(&cluster, usize::from(is_interactive));
        stream.run_together(&split(&before));
        let mut steps = vec!["BEGIN", VIOLATE];
        if is_interactive {
            stream.run(&std::mem::take(&mut steps));
        }
        steps.extend([adopt, "COMMIT", "ROLLBACK"]);
        let codes = stream.codes(&steps);
        assert_eq!(codes[codes.len() - 3..], ["ok", "SQLITE_CONSTRAINT", "ok"]);
        let children = stream.rows("SELECT group_concat(p) FROM d");
        assert_eq!(children, json!([["1,2,7,7"]]));
    }
    cluster.assert_healthy_logs();
}

/// drizzle-kit selects a renamed column from the old table by its new name.
#[test]
fn unknown_column_in_double_quotes_is_no_string() {
    let cluster = start(2, &["-double-quoted-strings"]);
    let old = [
        r#"CREATE TABLE t(body CHECK(body != "spam"))"#,
        r#"INSERT INTO t VALUES("kept")"#,
        "CREATE TABLE new(content)",
    ];
    rqlite(&cluster, 0, "/db/execute", &old);
    let select = r#"SELECT "content" FROM t"#;
    let copy = &format!("INSERT INTO new {select}");
    for node in 0..2 {
        let mut stream = Connection::new(&cluster, node);
        for (begin, end) in [("SELECT 1", "VACUUM"), ("BEGIN", "COMMIT")] {
            // The other API leaves the same texts in the statement caches.
            rqlite(&cluster, node, "/db/execute", &[copy, "DELETE FROM new"]);
            let results = rqlite(&cluster, node, "/db/request", &[select]);
            assert_eq!(json!(results.rows(0)), json!([["content"]]));
            stream.run(&[begin]);
            for sql in [select, copy, r#"CREATE INDEX i ON t("content")"#] {
                let message = stream.fails(sql, "SQLITE_ERROR");
                assert!(
                    message.contains("-libsql-double-quoted-strings"),
                    "{message}"
                );
            }
            stream.fails("INSERT INTO t VALUES('spam')", "SQLITE_CONSTRAINT");
            stream.run(&[end]);
            let rows = stream.rows(r#"SELECT "body" FROM t UNION ALL SELECT * FROM new"#);
            assert_eq!(rows, json!([["kept"]]));
        }
    }
    let lenient = start(1, &["-libsql-double-quoted-strings"]);
    assert_eq!(
        Connection::new(&lenient, 0).rows(r#"SELECT "a""#),
        json!([["a"]])
    );
}

#[test]
fn credentials_choose_foreign_keys_and_the_timeout() {
    let mut migrator = user("migrator", &[]);
    migrator["libsql_foreign_keys"] = json!(false);
    migrator["libsql_timeout"] = json!("4s");
    let file = UsersFile::new(&json!([{"username": "*", "perms": ["all"]}, migrator]));
    // No database wakes within an election timeout of the start.
    let cluster = start(
        2,
        &["-auth", file.text(), "-raft-election-timeout", "1900ms"],
    );
    let host = cluster.address(0);
    databases::create(host, "a");
    let line = format!("token create a -libsql-foreign-keys=false -libsql-timeout 4s -host {host}");
    let token = String::from_utf8(process::run(&Vec::from_iter(line.split(' '))).stdout).unwrap();
    for token in ["migrator:migrator-secret", token.trim()] {
        let mut stream = Connection::new(&cluster, 1);
        stream.stream = stream.stream.with_token(token);
        stream.run_together(&split(FAMILY));
        let endless = "INSERT INTO p SELECT count(*) FROM generate_series(1, 1e15)";
        let message = stream.fails(endless, "SQLITE_BUSY");
        assert!(
            message.contains("than 4s") && message.contains("libsql_timeout"),
            "{message}"
        );
        let replace = [
            "INSERT OR REPLACE INTO p SELECT * FROM p",
            "SELECT p FROM c",
        ];
        assert_eq!(stream.run_together(&replace), json!([[1], [2]]));
    }
}

#[test]
fn lost_pragma_and_failed_change_appear_in_the_events() {
    const OFF: &str = "PRAGMA foreign_keys = OFF";
    let cluster = start(1, &[]);
    for statements in [
        &[OFF, "PRAGMA busy_timeout = 1"][..],
        &[OFF, "CREATE TABLE new(v)", "INSERT INTO new SELECT gone"],
        &["CREATE TABLE t(v) 'a' 'private'"],
        &["SELECT unrelated"],
    ] {
        let mut stream = Connection::new(&cluster, 0);
        stream.codes(statements);
        stream.stream.close(&stream.address).unwrap();
    }
    // `@libsql/client` closes the stream in the same request.
    let requests = [hrana::execute_request(OFF, &[]), json!({"type": "close"})];
    hrana::Stream::new()
        .pipeline(cluster.address(0), &requests)
        .unwrap();
    let events = client()
        .get(cluster.address(0), "/wallaby/events")
        .unwrap()
        .body;
    for (text, count) in [
        ("had no effect", 2),
        ("failed after CREATE TABLE new: no such column: gone", 1),
        ("failed at CREATE TABLE t", 1),
        ("private", 0),
        ("unrelated", 0),
    ] {
        assert_eq!(events.matches(text).count(), count, "{text}: {events}");
    }
    cluster.wait_log(0, "libsql_foreign_keys=false");
}

fn wait_dangling(cluster: &mut ProcessCluster, is_expected: bool) {
    cluster.wait("the check of dangling keys", |cluster| {
        let health = client().get(cluster.address(0), "/status?key=health");
        let health = health.unwrap().body;
        let is_reported = health.contains("table c refers to table old");
        (is_reported == is_expected).then_some(()).ok_or(health)
    });
}

#[test]
fn dangling_keys_are_reported_until_they_are_corrected() {
    let mut cluster = start(1, &[]);
    let mut stream = Connection::new(&cluster, 0);
    stream.run(&split(&format!("{FAMILY}; DROP TABLE d; {RENAME_FIRST}")));
    wait_dangling(&mut cluster, true);
    stream.run(&["ALTER TABLE c ALTER COLUMN p TO p REFERENCES p"]);
    wait_dangling(&mut cluster, false);
    assert_eq!(stream.rows("SELECT p FROM c"), json!([[1], [2]]));
}

const TABLE: [&str; 9] = [
    "CREATE TABLE \"a \"\"t\"(id INTEGER PRIMARY KEY AUTOINCREMENT, -- key, (of t
        n TEXT DEFAULT 'x,)', u UNIQUE, g AS (n || 'g'), CHECK (id > 0))",
    "CREATE TABLE child(t REFERENCES [a \"t] ON DELETE CASCADE, v)",
    "CREATE INDEX by_n ON [a \"t](n)",
    "CREATE VIEW everything AS SELECT * FROM [a \"t]",
    "INSERT INTO [a \"t](id, n, u) VALUES(1, '10', 1), (2, '010', 2), (3, NULL, 3), (9, '', 9)",
    "DELETE FROM [a \"t] WHERE id = 9",
    "CREATE TRIGGER adopt AFTER INSERT ON [a \"t] BEGIN INSERT INTO child(t) VALUES(new.id); END",
    "INSERT INTO child(rowid, t, v) VALUES(5, 1, 1), (7, 2, 8)",
    "ALTER TABLE child ADD COLUMN late DEFAULT 'old'",
];
const SCHEMA: &str = "SELECT name, sql FROM sqlite_schema ORDER BY name";

#[test]
fn alter_column_converts_rows_and_keeps_everything_else() {
    let mut cluster = start(2, &[]);
    let mut stream = Connection::new(&cluster, 1);
    stream.run(&TABLE);
    let schema = stream.rows(SCHEMA).to_string();
    stream.run(&[
        "BEGIN",
        "alter table main.`A \"t` alter column \"N\" to n INTEGER /* , */ ; -- comment",
        "ALTER TABLE child ALTER late TO late DEFAULT 'new'",
        "COMMIT",
    ]);
    let alter = "ALTER TABLE child ALTER COLUMN v TO v NOT NULL";
    let both = format!("{alter}; INSERT INTO [a \"t](u) VALUES(0)");
    let failed = client().write(cluster.address(1), "/db/execute", &json!([both]));
    assert!(format!("{failed:?}").contains("NOT NULL constraint failed: child.v"));
    let alter = "ALTER TABLE child ALTER COLUMN v TO v";
    rqlite(
        &cluster,
        1,
        "/db/execute",
        &[alter, alter, "INSERT INTO [a \"t](u) VALUES(0)"],
    );

    let schema = schema.replace("n TEXT DEFAULT 'x,)'", "n INTEGER");
    assert_eq!(
        stream.rows(SCHEMA).to_string(),
        schema.replace("'old'", "'new'")
    );
    let rows = json!([
        [1, 10, 1, "10g"],
        [2, 10, 2, "10g"],
        [3, null, 3, null],
        [10, null, 0, null]
    ]);
    assert_eq!(stream.rows("SELECT * FROM everything"), rows);
    let children = json!([[5, 1, 1, "old"], [7, 2, 8, "old"], [8, 10, null, "new"]]);
    assert_eq!(stream.rows("SELECT rowid, * FROM child"), children);
    assert_eq!(stream.rows("PRAGMA integrity_check"), json!([["ok"]]));
    let log = cluster.log_text(0);
    assert!(log.contains("ALTER TABLE child ALTER COLUMN v") && !log.contains("DROP TABLE"));
    let _ = cluster.assert_identical();
}

#[test]
fn new_default_copies_no_row() {
    let mut cluster = start(2, &[]);
    let mut stream = Connection::new(&cluster, 1);
    let insert = "INSERT INTO t DEFAULT VALUES";
    let alter = "ALTER TABLE t ALTER v TO \"v\" integer NOT NULL DEFAULT";
    stream.run(&[
        "CREATE TABLE t(v INTEGER DEFAULT -1.5 NOT NULL)",
        "INSERT INTO t SELECT 0 FROM generate_series(1, 1000)",
        "BEGIN",
        &format!("{alter} 9"),
        insert,
        "ROLLBACK",
        insert,
        &format!("{alter} (1 + 1)"),
        insert,
    ]);
    stream.fails(&format!("{alter} (v)"), ERROR);
    assert_eq!(stream.rows("SELECT v FROM t WHERE v"), json!([[-1.5], [2]]));
    let default = "SELECT dflt_value, total_changes() < 2000 FROM pragma_table_info('t')";
    assert_eq!(stream.rows(default), json!([["1 + 1", 1]]));
    let _ = cluster.assert_identical();
}

const CONSTRAINT: &str = "SQLITE_CONSTRAINT";
const ERROR: &str = "SQLITE_ERROR";

/// An alteration, its error code, and a part of its message.
const REJECTED: [(&str, &str, &str); 20] = [
    ("f_content ALTER c0 TO c0 DEFAULT 1", ERROR, "f_content"),
    (
        "[a \"t] ALTER n TO n NOT NULL ON CONFLICT IGNORE",
        CONSTRAINT,
        "NOT NULL",
    ),
    (
        "[a \"t] ALTER n TO n INT UNIQUE ON CONFLICT REPLACE",
        CONSTRAINT,
        "UNIQUE",
    ),
    (
        "child ALTER v TO v CHECK (child.v < 5)",
        CONSTRAINT,
        "CHECK",
    ),
    (
        "child ALTER v TO v REFERENCES [a \"t]",
        CONSTRAINT,
        "1 row in table child",
    ),
    (
        "child ALTER v TO v REFERENCES [a \"t](n)",
        CONSTRAINT,
        "2 rows",
    ),
    (
        "odd ALTER a TO a REFERENCES [a \"t]",
        CONSTRAINT,
        "1 row in table odd",
    ),
    (
        "odd ALTER id TO id INTEGER PRIMARY KEY",
        CONSTRAINT,
        "NOT NULL",
    ),
    ("[a \"t] ALTER id TO id INTEGER", ERROR, "PRIMARY KEY"),
    ("[a \"t] ALTER u TO u", ERROR, "UNIQUE cannot"),
    ("child ALTER v TO v AS (1)", ERROR, "GENERATED"),
    ("child ALTER v TO w", ERROR, "RENAME COLUMN"),
    ("child ALTER v TO v, w", ERROR, "one column"),
    ("child ALTER v TO v) STRICT --", ERROR, "one column"),
    ("child ALTER w TO w", ERROR, "no such column"),
    ("missing ALTER v TO v", ERROR, "no such table"),
    ("everything ALTER n TO n", ERROR, "may not be altered"),
    ("f ALTER v TO v INT", ERROR, "may not be altered"),
    ("f_content ALTER c0 TO c0 INT", ERROR, "f_content"),
    (
        "child ALTER v TO v INT; SELECT 1",
        "SQL_MANY_STATEMENTS",
        "more than one",
    ),
];

#[test]
fn rejected_alter_column_changes_nothing() {
    let cluster = start(1, &[]);
    let mut stream = Connection::new(&cluster, 0);
    stream.run(&TABLE);
    stream.run(&[
        "CREATE VIRTUAL TABLE f USING fts5(v)",
        "PRAGMA foreign_keys = OFF",
        "CREATE TABLE odd(id INT PRIMARY KEY, a REFERENCES gone, mismatched REFERENCES child(v))",
        "INSERT INTO odd VALUES(NULL, 77, NULL)",
        "PRAGMA foreign_keys = ON",
    ]);
    let state = |stream: &mut Connection| {
        [SCHEMA, "SELECT * FROM everything", "SELECT * FROM child"].map(|sql| stream.rows(sql))
    };
    let before = state(&mut stream);
    for begin in ["SELECT 1", "BEGIN"] {
        stream.run(&[begin]);
        for (alteration, code, reason) in REJECTED {
            let message = stream.fails(&format!("ALTER TABLE {alteration}"), code);
            assert!(message.contains(reason), "{alteration}: {message}");
            assert_eq!(state(&mut stream), before, "{alteration}");
        }
    }
    stream.run(&["COMMIT"]);
    stream.fails("INSERT INTO child(t) VALUES(99)", CONSTRAINT);
    let sql = json!(["ALTER TABLE child ALTER v TO v INT"]);
    let query = client().write(cluster.address(0), "/db/query", &sql);
    assert!(format!("{query:?}").contains("via query operation"));
    assert_eq!(state(&mut stream), before);
}
