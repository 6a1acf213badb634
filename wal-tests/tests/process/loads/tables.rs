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
    for foreign_keys in ["-foreign-keys", "-foreign-keys=false"] {
        let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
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

        let imported = node.command(&["import", "-replace", foreign_keys, "-tables", "p", &old]);
        assert_eq!(
            imported.is_ok(),
            foreign_keys.ends_with("false"),
            "{imported:?}"
        );
        assert_eq!(node.dump() == before, imported.is_err());
        assert_contains(
            &format!("{imported:?}"),
            "1 row in table c without a parent row in table p",
        );
        assert_eq!(node.rows("SELECT p FROM c"), json!([[1], [2]]));
        assert!(node.enforces_foreign_keys());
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
        // Only the counter keeps its later value.
        let [dump, expected] = [&node.backup("fmt=sql&tables=t"), &expected].map(|dump| {
            let lines = std::str::from_utf8(dump).unwrap().lines();
            Vec::from_iter(
                lines
                    .filter(|it| !it.contains("sqlite_sequence"))
                    .map(str::to_owned),
            )
        });
        assert_eq!(dump, expected);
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

/// Each table needs something that a plain copy of its rows would lose.
const UNUSUAL_TABLES: &str = "
    CREATE TABLE gaps(v CHECK(v > 0), twice AS (v * 2) STORED, p REFERENCES other);
    PRAGMA foreign_keys=OFF; PRAGMA ignore_check_constraints=ON;
    INSERT INTO gaps(rowid, v) VALUES(5, -1), (9, CAST(x'ff00' AS TEXT));
    CREATE UNIQUE INDEX partial ON gaps(abs(v)) WHERE v < 0;
    CREATE TABLE counted(id INTEGER PRIMARY KEY AUTOINCREMENT); INSERT INTO counted VALUES(70);
    DELETE FROM counted; CREATE TRIGGER g AFTER INSERT ON counted BEGIN DELETE FROM other; END;
    CREATE TABLE keyed(k TEXT COLLATE NOCASE PRIMARY KEY) WITHOUT ROWID, STRICT;
    INSERT INTO keyed VALUES('b'), ('A');
    CREATE VIRTUAL TABLE boxes USING rtree(id, low, high); INSERT INTO boxes VALUES(1, 2, 3);
    CREATE VIRTUAL TABLE bare USING fts5(v, content=''); INSERT INTO bare VALUES('one');
    CREATE TABLE texts(v); INSERT INTO texts VALUES('one two');
    CREATE VIRTUAL TABLE five USING fts5(v, content=texts); INSERT INTO five(five) VALUES('rebuild');
    CREATE VIRTUAL TABLE four USING fts4(content=texts); INSERT INTO four(four) VALUES('rebuild');
    CREATE TABLE other(id INTEGER PRIMARY KEY);";

#[test]
fn extracted_tables_load_like_those_of_the_whole_file() {
    let dir = scratch::on_disk();
    let [file, copy] = ["source.db", "copy.db"].map(|name| dir.path().join(name));
    let source = rusqlite::Connection::open(&file).unwrap();
    // The open connection keeps all commits in the WAL.
    source.execute_batch("PRAGMA journal_mode=WAL").unwrap();
    source.execute_batch(UNUSUAL_TABLES).unwrap();
    source.execute("VACUUM INTO ?", [copy.to_str()]).unwrap();
    let whole = std::fs::read(&copy).unwrap();
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let node = Node::of(&cluster, 0);
    node.load("tables=texts,other", &whole).unwrap();
    let drop_all = |tables: &str| {
        let dump = node.dump();
        for table in tables.split(',') {
            node.execute(&format!("DROP TABLE {table}"));
        }
        dump
    };
    for tables in ["gaps,COUNTED,keyed", "boxes,bare", "five,four"] {
        node.load(&format!("tables={tables}"), &whole).unwrap();
        let expected = drop_all(tables);
        for file in [&file, &copy] {
            let output = node.command(&["import", "-tables", tables, file.to_str().unwrap()]);
            let output = output.unwrap();
            assert!(!output.contains("warning"), "{output}");
            assert!(!output.contains("--extensions-path"), "{output}");
            assert_eq!(drop_all(tables), expected);
        }
    }
    assert_eq!(std::fs::read(&copy).unwrap(), whole);
}

#[test]
fn extraction_rejects_bad_tables_and_leaves_extensions_to_the_node() {
    let dir = scratch::on_disk();
    let file = dir.path().join("source.db");
    let source = rusqlite::Connection::open(&file).unwrap();
    let sql = "CREATE TABLE broken(v); INSERT INTO broken VALUES(1), (2);
        CREATE TABLE fine(v); CREATE TABLE special(v TEXT COLLATE NOCASE);
        PRAGMA writable_schema=ON; UPDATE sqlite_schema SET sql = replace(sql, 'NOCASE', 'local')";
    source.execute_batch(sql).unwrap();
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let node = Node::of(&cluster, 0);
    let import = |tables| node.command(&["import", "-tables", tables, file.to_str().unwrap()]);
    assert_contains(&import("typo").unwrap_err(), "it has broken, fine, special");
    let special = import("special").unwrap_err();
    assert_contains(&special, "uploading the whole database");
    assert_contains(&special, "wallaby: no such collation sequence: local");

    // The page claims to have one row less, which a scan does not notice.
    let mut bytes = std::fs::read(&file).unwrap();
    bytes[4096 + 4] -= 1;
    std::fs::write(&file, bytes).unwrap();
    assert_contains(&import("broken").unwrap_err(), "corrupt");
    import("fine").unwrap();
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
