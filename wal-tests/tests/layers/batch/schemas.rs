//! Only real shadow tables are read-only, and no request leaves a schema that cannot be loaded.

use rusqlite::Connection;
use wallaby_sql::{Reply, StatementResult};

use super::fixture::{Fixture, execute, results, transaction};

const READ_ONLY: &str = "may not be modified";
const UNLOADABLE: &str = "a new connection could not load the schema";

/// Every suffix that a built-in module uses.
const SUFFIXES: [&str; 11] = [
    "config", "content", "data", "docsize", "idx", "node", "parent", "rowid", "segdir", "segments",
    "stat",
];

const MODULES: [&str; 17] = [
    "fts5(a)",
    "fts5(content, columnsize)",
    "FTS5(a, CONTENT = 'f_content')",
    "'fts5'(a, content=other, columnsize=0)",
    "fts5(a, cont='', col='0')",
    "fts5(a, columnsize=0, columnsize=1)",
    "fts5(a, tokenize=\"ascii separators ',content='\")",
    "fts5(a, content='', contentless_unindexed=1)",
    "fts5(a, b UNINDEXED, content='', contentless_unindexed=1)",
    "fts4(a)",
    "fts4(a, content=\"f_content\")",
    "fts4(a, content=, matchinfo=fts3)",
    "fts3(a, content=other)",
    "fts3",
    "rtree(id, x0, x1)",
    "geopoly(a)",
    "fts3tokenize(simple)",
];

#[track_caller]
fn succeeds(fixture: &mut Fixture, sql: &str) {
    let result = fixture.one(sql);
    let has_failed = matches!(result, StatementResult::Failed(_));
    assert!(!has_failed, "{sql}: {result:?}");
}

#[track_caller]
fn fails(fixture: &mut Fixture, sql: &str, expected: &str) {
    let reply = fixture.run(&[execute(&[sql])]).remove(0);
    assert!(has_error(&reply, expected), "{sql}: {reply:?}");
}

fn has_error(reply: &Reply, expected: &str) -> bool {
    format!("{reply:?}").contains(expected)
}

/// The statements that change the table `name`, which has the column `column`, and finally drop it.
fn changes(name: &str, column: &str) -> [String; 8] {
    [
        format!("INSERT INTO {name}({column}) VALUES (99)"),
        format!("WITH n AS (SELECT 1) UPDATE \"{name}\" SET {column} = 98"),
        format!("SELECT 1; DELETE FROM {}", name.to_uppercase()),
        format!("ALTER TABLE {name} ADD COLUMN added"),
        format!("CREATE TRIGGER a AFTER INSERT ON {name} BEGIN SELECT 1; END"),
        format!("CREATE TEMP TRIGGER b AFTER INSERT ON {name} BEGIN SELECT 1; END; DROP TRIGGER b"),
        format!("ALTER TABLE {name} RENAME TO moved; ALTER TABLE moved RENAME TO {name}"),
        format!("DROP TABLE main.{name}"),
    ]
}

#[test]
fn exactly_the_tables_that_a_module_creates_are_read_only() {
    for module in MODULES {
        let create = format!("CREATE VIRTUAL TABLE f USING {module}");
        let plain = Connection::open_in_memory().unwrap();
        plain.execute_batch(&create).unwrap();
        let mut fixture = Fixture::plain("");
        succeeds(&mut fixture, &create);
        for suffix in SUFFIXES {
            let name = format!("f_{suffix}");
            let first_column = "SELECT name FROM pragma_table_info(?1)";
            if let Ok(column) = plain.query_row(first_column, [&name], |it| it.get::<_, String>(0))
            {
                for sql in changes(&name, &column) {
                    fails(&mut fixture, &sql, READ_ONLY);
                }
            } else if name == "f_stat" && (module == "fts3" || module.starts_with("fts3(")) {
                // FTS3 creates this table on demand.
                fails(&mut fixture, "CREATE TABLE f_stat(a)", READ_ONLY);
            } else {
                succeeds(&mut fixture, &format!("CREATE TABLE {name}(a)"));
                for sql in changes(&name, "a") {
                    succeeds(&mut fixture, &sql);
                }
            }
        }
        succeeds(&mut fixture, "DROP TABLE f");
    }
}

#[test]
fn modules_write_their_tables_whenever_they_connect() {
    let mut fixture = Fixture::plain(
        "CREATE VIRTUAL TABLE r USING rtree(id, x0, x1); CREATE VIRTUAL TABLE f USING fts5(a);
         CREATE TABLE t(a); CREATE TRIGGER g AFTER INSERT ON t BEGIN
         INSERT INTO r VALUES (NULL, 1, 2); INSERT INTO f VALUES ('word'); END",
    );
    for round in 0..3 {
        for sql in ["INSERT INTO t VALUES (1)", "UPDATE r SET x1 = 3"] {
            // ALTER TABLE disconnects all virtual tables.
            succeeds(&mut fixture, "ALTER TABLE t RENAME a TO a");
            succeeds(&mut fixture, sql);
        }
        let both = "SELECT count(*) FROM r UNION SELECT count(*) FROM f('word')";
        assert_eq!(fixture.committed(both), [round + 1]);
    }
    succeeds(&mut fixture, "ALTER TABLE r RENAME TO q; VACUUM");
    fails(&mut fixture, "VACUUM; DELETE FROM q_node", READ_ONLY);
}

#[test]
fn triggers_and_cached_statements_cannot_write_shadow_tables() {
    let mut fixture = Fixture::plain(
        "CREATE TABLE f_data(id); CREATE TABLE p(id INTEGER PRIMARY KEY); INSERT INTO p VALUES (1);
         CREATE TABLE c(p REFERENCES p ON DELETE CASCADE); INSERT INTO c VALUES (1);
         CREATE TRIGGER g AFTER DELETE ON c BEGIN DELETE FROM f_data; END",
    );
    let (direct, parent) = ("DELETE FROM f_data", "DELETE FROM p WHERE id = 2");
    succeeds(&mut fixture, direct);
    let replace = "DROP TABLE f_data; CREATE VIRTUAL TABLE f USING fts5(a)";
    succeeds(&mut fixture, replace);
    fails(&mut fixture, direct, READ_ONLY);
    fails(&mut fixture, "DELETE FROM c", READ_ONLY);
    // The cached statement gains the trigger when SQLite recompiles it.
    succeeds(&mut fixture, parent);
    let reply = fixture.run(&[execute(&["PRAGMA request_foreign_keys=ON", parent])]);
    assert!(has_error(&reply[0], READ_ONLY), "{reply:?}");
    for body in [direct, "UPDATE OR FAIL 'F_DATA' SET id = 1"] {
        let trigger = format!("CREATE TRIGGER h AFTER INSERT ON p BEGIN {body}; END");
        fails(&mut fixture, &trigger, READ_ONLY);
    }
    let temporary = "CREATE VIRTUAL TABLE temp.v USING fts5(a); DELETE FROM v_data";
    fails(&mut fixture, temporary, READ_ONLY);
    succeeds(&mut fixture, "CREATE TABLE v_data(a); DELETE FROM v_data");
    assert_eq!(fixture.committed("SELECT count(*) FROM f_data"), [2]);
}

#[test]
fn nothing_may_depend_on_a_shadow_table_but_its_content() {
    let mut fixture = Fixture::plain(
        "CREATE VIRTUAL TABLE f USING fts5(a); CREATE VIRTUAL TABLE r USING rtree(id, x0, x1);
         CREATE TABLE early(a REFERENCES g_data)",
    );
    for sql in [
        "CREATE INDEX i ON f_data(block)",
        "CREATE UNIQUE INDEX i ON r_rowid(nodeno)",
        "CREATE UNIQUE INDEX i ON f_content(c0)",
        "CREATE TABLE c(a, FOREIGN KEY (a) REFERENCES \"F_DATA\")",
        "ALTER TABLE early ADD b REFERENCES f_idx",
        "ALTER TABLE early ALTER a TO a REFERENCES f_data",
        "CREATE VIRTUAL TABLE g USING fts5(a)",
        "ALTER TABLE f RENAME TO g",
        "CREATE VIRTUAL TABLE temp.v USING fts5(a); CREATE INDEX temp.i ON v_data(block)",
    ] {
        fails(&mut fixture, sql, "may not depend on");
    }
    // Within a transaction, the shadow tables are read again only if they may have changed.
    for earlier in [
        "CREATE TABLE d(a); DROP TABLE d",
        "SAVEPOINT s; DROP TABLE f; CREATE TABLE d(a); ROLLBACK TO s",
        "SAVEPOINT s; ALTER TABLE f RENAME TO h; CREATE TABLE d(a); ROLLBACK TO s",
    ] {
        let last = "CREATE TABLE c(a UNIQUE REFERENCES f_data)";
        let sql = format!("BEGIN; {earlier}; CREATE TABLE e(a); {last}; COMMIT");
        fails(&mut fixture, &sql, "may not depend on");
    }
    succeeds(&mut fixture, "CREATE INDEX i ON f_content(c0)");
    succeeds(&mut fixture, "CREATE TABLE c(a REFERENCES f_content)");
    let insert = "INSERT INTO f VALUES ('word')";
    fixture.run(&[execute(&["PRAGMA request_foreign_keys=ON", insert, insert])]);
    assert_eq!(fixture.committed("SELECT count(*) FROM f('word')"), [2]);
}

#[test]
fn protection_follows_rollbacks_and_other_writers() {
    let mut fixture = Fixture::plain("CREATE VIRTUAL TABLE f USING fts5(a)");
    let write = "DELETE FROM f_data";
    let replaced = ["DROP TABLE f", "CREATE TABLE f_data(a)", write];
    let texts = [&["SAVEPOINT s"], &replaced[..], &["ROLLBACK TO s", write]].concat();
    let reply = fixture.run(&[transaction(&texts)]).remove(0);
    let failed = |it: &StatementResult| matches!(it, StatementResult::Failed(_));
    assert_eq!(results(&reply).iter().position(failed), Some(5));
    // Another leader reuses the schema cookie of a transaction that was rolled back.
    let undone = transaction(&["DROP TABLE f", "SELECT 1", "nonsense"]);
    fixture.run(&[undone]);
    let other = Connection::open(fixture.directory.path().join("db")).unwrap();
    let create = "CREATE VIRTUAL TABLE g USING fts5(a)";
    other.execute_batch(create).unwrap();
    fails(&mut fixture, write, READ_ONLY);
    fails(&mut fixture, "DELETE FROM g_data", READ_ONLY);
}

#[test]
fn definitions_may_have_many_arguments() {
    let object = format!("json_object({}'z', 1)", "'k', 0, ".repeat(200));
    let wide = format!("json_set(a{})", ", '$.k', 0".repeat(200));
    let mut fixture = Fixture::plain("CREATE TABLE t(a)");
    for definition in [
        format!("CREATE VIEW v AS SELECT {wide} AS w FROM t"),
        format!("ALTER TABLE t ADD COLUMN b AS ({object})"),
        format!("CREATE TRIGGER g AFTER INSERT ON t BEGIN SELECT {object}; END"),
        "INSERT INTO t VALUES('{}'); CREATE TABLE u AS SELECT w FROM v".to_owned(),
    ] {
        succeeds(&mut fixture, &definition);
    }
    assert_eq!(fixture.committed("SELECT length(w) FROM u"), [7]);
    fails(
        &mut fixture,
        &format!("CREATE TABLE x(trigger, a, b AS ({wide}))"),
        "at most 127 arguments",
    );
    succeeds(
        &mut fixture,
        "INSERT INTO t VALUES(json_array(hex(zeroblob(5000000))))",
    );
    fails(
        &mut fixture,
        "INSERT INTO u SELECT length(w) FROM v",
        "too big",
    );
    fails(
        &mut fixture,
        &format!("INSERT INTO u SELECT length({wide}) FROM t"),
        "too big",
    );
}

#[test]
fn drop_that_leaves_an_orphan_fails_alone() {
    // SQLite loads this schema, but DROP TABLE compares the name exactly, and leaves the index.
    let mut fixture = Fixture::plain(
        "CREATE TABLE log(a); CREATE TABLE t(a); CREATE INDEX i ON t(a); PRAGMA writable_schema=ON;
         UPDATE sqlite_schema SET tbl_name = 'T' WHERE name = 'i'; PRAGMA writable_schema=RESET",
    );
    let insert = execute(&["INSERT INTO log VALUES (1)"]);
    let replies = fixture.run(&[insert.clone(), execute(&["DROP TABLE t"]), insert]);
    let has_failed = replies.iter().map(|reply| has_error(reply, UNLOADABLE));
    assert!(has_failed.eq([false, true, false]), "{replies:?}");
    fails(&mut fixture, "DROP TABLE t; VACUUM", UNLOADABLE);
    assert_eq!(fixture.committed("SELECT count(*) FROM log"), [2]);
    succeeds(&mut fixture, "DROP INDEX i; DROP TABLE t");
}

#[test]
fn like_pragma_does_not_break_later_writes() {
    let mut fixture = Fixture::plain("CREATE TABLE t(a); CREATE TABLE u(a)");
    succeeds(&mut fixture, "PRAGMA case_sensitive_like=ON; SELECT 1");
    succeeds(&mut fixture, "CREATE INDEX i ON t(a) WHERE a LIKE 'x%'");
    succeeds(&mut fixture, "PRAGMA case_sensitive_like=ON; DROP TABLE u");
    succeeds(
        &mut fixture,
        "ALTER TABLE t ADD b AS (a LIKE 'x!_' ESCAPE '!')",
    );
    succeeds(&mut fixture, "INSERT INTO t SELECT 'X_' WHERE 'a' LIKE 'A'");
    assert_eq!(fixture.committed("SELECT b FROM t WHERE a LIKE 'x%'"), [1]);
}

#[test]
fn like_pragma_works_beside_an_r_tree() {
    let mut fixture = Fixture::plain("CREATE VIRTUAL TABLE r USING rtree(id, x0, x1)");
    let insert = "INSERT INTO r SELECT NULL, 1, 2 WHERE 'a' NOT LIKE 'A'";
    let sensitive = execute(&["PRAGMA case_sensitive_like=ON", insert]);
    // An R-tree that has been written keeps a statement active until the transaction ends.
    let before = execute(&["INSERT INTO r VALUES (NULL, 1, 2)"]);
    let replies = fixture.run(&[before, sensitive.clone(), sensitive, execute(&[insert])]);
    let errors: Vec<_> = replies.iter().flat_map(Reply::errors).collect();
    assert!(errors.is_empty(), "{errors:?}");
    assert_eq!(fixture.committed("SELECT count(*) FROM r"), [3]);
}

#[test]
fn cascades_and_triggers_nest_as_deeply_as_in_sqlite() {
    // The writer's thread has this stack, on which SQLite compiles a chain of triggers.
    let thread = std::thread::Builder::new().stack_size(wallaby_sql::STACK_BYTES);
    let nest = || {
        let mut schema = "CREATE TABLE chain(id INTEGER PRIMARY KEY, \
            previous REFERENCES chain ON DELETE CASCADE); CREATE INDEX i ON chain(previous);
            INSERT INTO chain WITH RECURSIVE n(id) AS (SELECT 1 UNION SELECT id + 1 FROM n \
            WHERE id < 999) SELECT id, nullif(id - 1, 0) FROM n; BEGIN; CREATE TABLE t999(x);"
            .to_owned();
        for level in 0..999 {
            let next = level + 1;
            schema += &format!(
                "CREATE TABLE t{level}(x); CREATE TRIGGER a{level} AFTER INSERT ON t{level} \
                 BEGIN INSERT INTO t{next} VALUES (new.x + 1); END;"
            );
        }
        let mut fixture = Fixture::with_foreign_keys(&(schema + "COMMIT"));
        succeeds(&mut fixture, "DELETE FROM chain WHERE id = 1");
        assert_eq!(fixture.committed("SELECT count(*) FROM chain"), [0]);
        succeeds(&mut fixture, "INSERT INTO t0 VALUES (0)");
        assert_eq!(fixture.committed("SELECT x FROM t999"), [999]);
        for (view, next) in [("a", "t0"), ("b", "a"), ("c", "b")] {
            let create = format!(
                "CREATE VIEW {view} AS SELECT 0 AS x; CREATE TRIGGER to_{next} INSTEAD OF INSERT \
                 ON {view} BEGIN INSERT INTO {next} VALUES (new.x); END"
            );
            succeeds(&mut fixture, &create);
        }
        fails(&mut fixture, "INSERT INTO c VALUES (0)", "nested too deep");
    };
    thread.spawn(nest).unwrap().join().unwrap();
}
