//! Single tables are imported and restored into a running cluster.

use serde_json::json;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::scratch;
use wal_tests::third_party::are_installed;

use super::{FAMILY, Node, assert_contains, client, sqlite3};

#[test]
fn table_import_requires_replace_and_never_cascades() {
    if !are_installed(&["sqlite3"]) {
        return;
    }
    let dir = scratch::on_disk();
    let complete = sqlite3(dir.path(), "complete", FAMILY);
    let old = sqlite3(dir.path(), "old", &FAMILY.replace(", (2)", ""));
    for flags in [&["-fk"][..], &[]] {
        let cluster = ProcessCluster::start(1, &Formation::Join, flags);
        let node = Node::of(&cluster, 0);
        node.command(&["import", "-tables", "c, p", &complete])
            .unwrap();
        let before = node.dump();
        assert_contains(
            &node.command(&["import", "-tables", "P", &old]).unwrap_err(),
            "-replace",
        );
        for query in ["replace=false", "replace=false&tables=P"] {
            let loaded = node.load(query, std::fs::read(&old).unwrap());
            assert_contains(&loaded.unwrap_err(), "not requested");
        }
        node.command(&["import", "-replace", "-tables", "p", &complete])
            .unwrap();
        assert_eq!(node.dump(), before);

        let imported = node.command(&["import", "-replace", "-tables", "p", &old]);
        assert_eq!(imported.is_ok(), flags.is_empty(), "{imported:?}");
        assert_eq!(node.dump() == before, imported.is_err());
        assert_contains(
            &format!("{imported:?}"),
            "1 row in table c without a parent row in table p",
        );
        assert_eq!(node.rows("SELECT p FROM c"), json!([[1], [2]]));
        assert_eq!(node.enforces_foreign_keys(), !flags.is_empty());
    }
}

#[test]
fn restore_brings_back_a_dropped_table() {
    let dir = scratch::on_disk();
    let url = format!("file://{}/archive", dir.path().display());
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &["-archive", &url]);
    let node = Node::of(&cluster, 0);
    node.execute(
        "CREATE TABLE t(id INTEGER PRIMARY KEY AUTOINCREMENT, v); CREATE INDEX i ON t(v);
         CREATE VIRTUAL TABLE words USING fts5(v, content=t); CREATE TABLE log(v);
         CREATE TRIGGER g AFTER INSERT ON T BEGIN INSERT INTO log VALUES(new.v);
           INSERT INTO words(rowid, v) VALUES(new.id, new.v); END;
         INSERT INTO t(v) VALUES('old')",
    );
    let expected = node.backup("fmt=sql&tables=t");
    let index = client().snapshot(&node.0).unwrap().data_index.to_string();
    cluster.wait("the table to be archived", |_| {
        node.command(&[
            "restore",
            "--index",
            &index,
            &url,
            dir.path().to_str().unwrap(),
        ])
    });
    let file = dir.path().join("restored.db");
    let now = wallaby_archive::timestamp::text(wallaby_archive::timestamp::now());
    node.execute("DROP TABLE t");
    let from_archive = ["restore", &url, "--at", &now, "--tables", "t"];
    node.command(&from_archive).unwrap();
    assert_eq!(node.backup("fmt=sql&tables=t"), expected);

    for restore in [
        &from_archive[..],
        &["restore", file.to_str().unwrap(), "--tables", "t"],
    ] {
        node.execute("INSERT INTO t(v) VALUES('new')");
        assert_contains(&node.command(restore).unwrap_err(), "-yes");
        assert_eq!(
            node.rows("SELECT count(*) FROM t INDEXED BY i"),
            json!([[2]])
        );
        node.command(&[restore, &["--yes"]].concat()).unwrap();
        assert_eq!(node.backup("fmt=sql&tables=t"), expected);
        assert_eq!(
            node.rows("SELECT v FROM words('old OR new')"),
            json!([["old"]])
        );
    }
    assert_eq!(
        node.rows("SELECT v FROM log"),
        json!([["old"], ["new"], ["new"]])
    );

    // The index name is taken, which only shows after the rows have been copied.
    node.execute("ALTER TABLE t RENAME TO renamed");
    let before = node.dump();
    assert_contains(
        &node.command(&from_archive).unwrap_err(),
        "index i already exists",
    );
    assert_eq!(node.dump(), before);
}

#[test]
fn large_table_and_its_dump_load_in_bounded_memory() {
    if !are_installed(&["sqlite3"]) {
        return;
    }
    let dir = scratch::on_disk();
    let sql =
        "CREATE TABLE t(v); INSERT INTO t SELECT randomblob(100000) FROM generate_series(1, 1400);";
    let file = sqlite3(dir.path(), "large", sql);
    let cluster = ProcessCluster::start(
        1,
        &Formation::Join,
        &["-db-max-heap=67108864", "-spool-bytes=4194304"],
    );
    let node = Node::of(&cluster, 0);
    let (size, expected) = ("SELECT sum(length(v)) FROM t", json!([[140_000_000]]));
    for _ in 0..2 {
        node.load("tables=t", std::fs::read(&file).unwrap())
            .unwrap();
        assert_eq!(node.rows(size), expected);
    }
    let dump = node.backup("fmt=sql");
    node.execute("DROP TABLE t");
    node.load("", &dump).unwrap();
    assert_eq!(node.rows(size), expected);
    let status =
        std::fs::read_to_string(format!("/proc/{}/status", cluster.process_id(0))).unwrap();
    let peak = status
        .split_whitespace()
        .skip_while(|word| *word != "VmHWM:")
        .nth(1);
    let peak_bytes = peak.unwrap().parse::<usize>().unwrap() << 10;
    println!("peak memory: {peak_bytes} bytes");
    assert!(peak_bytes < dump.len());
}

#[test]
fn backup_of_an_unknown_table_fails() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let node = Node::of(&cluster, 0);
    node.execute("CREATE TABLE t(a); CREATE INDEX i ON t(a); CREATE VIEW v AS SELECT 1");
    let backup = |tables| node.command(&["backup", "-tables", tables, "-"]);
    assert_contains(&backup("t,typo").unwrap_err(), "no such table: typo");
    assert_contains(&backup("i").unwrap_err(), "no such table: i");
    assert_contains(&backup("T,v").unwrap(), "CREATE VIEW v");
}
