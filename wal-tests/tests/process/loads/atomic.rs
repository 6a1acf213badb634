//! SQL text is loaded completely or not at all.

use std::io::Write as _;

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::json;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::scratch;

use super::{FAMILY, Node, assert_contains};

#[test]
fn failed_sql_load_changes_nothing() {
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[]);
    let follower = (cluster.wait_leader() + 1) % 3;
    let node = Node::of(&cluster, follower);
    node.load("", FAMILY).unwrap();
    let before = node.dump();
    let start = "PRAGMA user_version=4; CREATE TABLE t(a UNIQUE); INSERT INTO t VALUES(1);";
    let endings = [
        ("INSERT INTO missing VALUES(1);", "no such table"),
        (
            "BEGIN; DELETE FROM t; COMMIT; BEGIN; nonsense; COMMIT;",
            "syntax error",
        ),
        (
            "PRAGMA foreign_keys=OFF; BEGIN; INSERT INTO t VALUES(2);",
            "truncated",
        ),
        ("SAVEPOINT s; INSERT INTO t VALUES(2);", "truncated"),
        ("INSERT INTO t VALUES('cut", "unrecognized token"),
        (
            "CREATE TRIGGER g AFTER INSERT ON t BEGIN SELECT 1;",
            "incomplete",
        ),
        ("INSERT OR ROLLBACK INTO t VALUES(1);", "UNIQUE"),
        ("INSERT OR FAIL INTO t VALUES(2), (1);", "UNIQUE"),
        ("VACUUM; INSERT INTO t VALUES(1);", "UNIQUE"),
        ("COMMIT; INSERT INTO t VALUES(2);", "transaction"),
        (
            "BEGIN; DELETE FROM t;\nROLLBACK; -- due to errors\n",
            "sqlite3",
        ),
        (
            "CREATE TABLE u(a REFERENCES t(a)); INSERT INTO u VALUES(5);",
            "FOREIGN KEY",
        ),
    ];
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    gzip.write_all(start.as_bytes()).unwrap();
    let gzip = gzip.finish().unwrap();
    for query in ["", "replace", "tables=t"] {
        for (ending, error) in endings {
            assert_contains(
                &node.load(query, format!("{start}{ending}")).unwrap_err(),
                error,
            );
            assert_eq!(node.dump(), before, "{query}: {ending}");
        }
        assert_contains(
            &node.load(query, &gzip[..gzip.len() - 4]).unwrap_err(),
            "gzip",
        );
    }
    for nothing in ["", "PRAGMA foreign_keys=OFF;\n", "-- comment"] {
        node.load("replace", nothing).unwrap_err();
    }
    assert_eq!(node.dump(), before);
    assert!(node.enforces_foreign_keys());

    let ending = "BEGIN; INSERT INTO t VALUES(2); ROLLBACK; /*/ ; ' */ -- ; \"
        CREATE TRIGGER [g;] AFTER INSERT ON t BEGIN SELECT CASE WHEN 1 THEN ';' END; /**/ end;;
        BEGIN; INSERT INTO t VALUES(8/2-1); COMMIT; VACUUM";
    assert_contains(
        &node.load("", format!("{start}{ending}")).unwrap(),
        "VACUUM was skipped",
    );
    assert_eq!(node.rows("SELECT a FROM t"), json!([[1], [3]]));
    cluster.assert_identical();
}

#[test]
fn mistyped_column_in_double_quotes_loads_nothing() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let node = Node::of(&cluster, 0);
    let old = r#"CREATE TABLE s(title UNIQUE DEFAULT "new" CHECK(title != "none"),
            parent REFERENCES s(title) ON DELETE CASCADE, label AS (title || "!"));
        CREATE INDEX i ON s(title) WHERE title != "old";
        CREATE VIEW v AS SELECT rowid AS id, title || "?" AS question FROM s;
        CREATE VIRTUAL TABLE words USING fts5(question, content="v", content_rowid="id");
        CREATE TABLE log(a);
        CREATE TRIGGER g AFTER INSERT ON s BEGIN INSERT INTO log SELECT "added"; END;
        INSERT INTO "s"(title) VALUES("keep");
        INSERT INTO s(title) SELECT question FROM v;
        INSERT INTO "words"("words") VALUES('rebuild');
        UPDATE "log" SET "a" = "a" || '.';
        ALTER TABLE "log" RENAME TO "history";"#;
    node.load("", old).unwrap();
    let dump = node.dump();
    for query in ["", "replace", "tables=s"] {
        let start = if query.is_empty() { "" } else { &dump };
        for mistyped in [
            r#"DELETE FROM s WHERE "titel" != 'keep'"#,
            r#"UPDATE s SET title = "titel" || rowid"#,
            r#"WITH c AS (VALUES(1)) DELETE FROM s WHERE "titel" NOT IN c"#,
            r#"INSERT INTO history SELECT "titel" FROM s"#,
            r#"INSERT INTO history VALUES((SELECT "titel" FROM s))"#,
            r#"INSERT INTO s(title) VALUES('keep') ON CONFLICT DO UPDATE SET title = "titel""#,
            r#"CREATE TEMP TABLE copy AS SELECT "titel" FROM s"#,
        ] {
            let script = format!("{start} DROP TRIGGER g; {mistyped};");
            let error = node.load(query, script).unwrap_err();
            assert_contains(&error, "is the column's name mistyped?");
            assert_eq!(node.dump(), dump, "{query}: {mistyped}");
        }
    }
    node.execute("DROP TABLE words; DROP VIEW v; DROP TABLE s; DROP TABLE history");
    for query in ["", "replace"] {
        node.load(query, &dump).unwrap();
        assert_eq!(node.dump(), dump);
    }
}

#[test]
fn foreign_keys_are_checked_at_the_end() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let node = Node::of(&cluster, 0);
    let children_first =
        "CREATE TABLE c(p REFERENCES p ON DELETE CASCADE); INSERT INTO c VALUES(1);
        CREATE TABLE p(id INTEGER PRIMARY KEY); BEGIN; INSERT INTO c VALUES(2); COMMIT;
        INSERT INTO c VALUES(3); INSERT INTO p VALUES(1), (2), (3); DELETE FROM p WHERE id = 3;";
    let new_parent = "DROP TABLE p; CREATE TABLE p(id PRIMARY KEY); INSERT INTO p VALUES(1), (2);";
    for (query, sql) in [
        ("", children_first),
        ("replace", children_first),
        ("", new_parent),
    ] {
        assert!(!node.load(query, sql).unwrap().contains("remark"));
        assert_eq!(node.rows("SELECT p FROM c"), json!([[1], [2]]));
    }
    node.execute(
        "CREATE TABLE t(a); CREATE TRIGGER g AFTER INSERT ON t BEGIN INSERT INTO c VALUES(7); END",
    );
    // The second INSERT comes from the statement cache.
    for sql in [
        "UPDATE p SET id = id + 2",
        "INSERT INTO t VALUES(1)",
        "INSERT INTO t VALUES(1)",
    ] {
        assert_contains(
            &node.load("", sql).unwrap_err(),
            "in table c without a parent",
        );
    }
    let unenforced = node.load("", "PRAGMA foreign_keys=OFF; INSERT INTO c VALUES(8);");
    assert_contains(&unenforced.unwrap(), "1 row in table c");
    // The existing violation neither blocks a valid load nor excuses another one.
    node.load("", "INSERT INTO c VALUES(2)").unwrap();
    node.load("", "INSERT INTO c VALUES(9)").unwrap_err();
    assert_eq!(node.rows("SELECT p FROM c"), json!([[1], [2], [8], [2]]));
    // As everywhere, child rows do not block the drop of their parent table.
    assert_contains(&node.load("", "DROP TABLE p").unwrap(), "4 rows in table c");
}

#[test]
fn loads_do_not_change_settings_for_other_clients() {
    for (flags, value) in [(&[][..], "OFF"), (&["-fk=false"], "ON")] {
        let cluster = ProcessCluster::start(1, &Formation::Join, flags);
        let node = Node::of(&cluster, 0);
        node.execute(FAMILY);
        for rest in [
            "",
            "INSERT INTO c VALUES(1);",
            "PRAGMA defer_foreign_keys=ON; nonsense",
        ] {
            let loaded = node.load("", format!("PRAGMA foreign_keys={value};{rest}"));
            assert_eq!(loaded.is_err(), rest.ends_with("nonsense"));
            assert_eq!(node.enforces_foreign_keys(), flags.is_empty(), "{rest}");
        }
    }
}

#[test]
fn import_replace_swaps_the_database_for_a_dump() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let (node, dir) = (Node::of(&cluster, 0), scratch::on_disk());
    node.execute(FAMILY);
    let (dump, file) = (node.dump(), dir.path().join("dump.sql"));
    std::fs::write(&file, &dump).unwrap();
    let file = file.to_str().unwrap();
    for (command, flag) in [("import", "-replace"), ("restore", "-yes")] {
        node.execute("DELETE FROM p; CREATE TABLE later(a)");
        let changed = node.dump();
        assert_contains(&node.command(&[command, file]).unwrap_err(), flag);
        assert_eq!(node.dump(), changed);
        node.command(&[command, flag, file]).unwrap();
        assert_eq!(node.dump(), dump);
        assert!(node.enforces_foreign_keys());
    }
}
