//! A dump reproduces its database in Wallaby and in the sqlite3 program, and so does a table load.

use rusqlite::Connection;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::scratch;
use wal_tests::third_party::are_installed;

use super::{Node, client, sqlite3};

/// The scripts that create a database, and a query for what the rows of its tables do not show.
const CASES: &[(&[&str], &str)] = &[
    (&["CREATE TABLE t(a, b AS (a LIKE hex(zeroblob(50))) STORED); INSERT INTO t VALUES('x');
        CREATE INDEX i ON t(a LIKE hex(zeroblob(50)))"], "SELECT 1"),
    (&[
        "CREATE VIEW v AS SELECT 1 -- note",
        "CREATE VIEW w AS SELECT '--' /* open",
        "CREATE TABLE t(a INT) STRICT -- note;",
        "CREATE INDEX i ON t(a) -- note",
        "CREATE INDEX j ON t(a) WHERE a /* open *",
    ], "SELECT * FROM v, w"),
    (&["CREATE TABLE gone(id INTEGER PRIMARY KEY AUTOINCREMENT); INSERT INTO gone VALUES(1);
        DROP TABLE gone; CREATE TABLE sqlitex(a DEFAULT 'AUTOINCREMENT')"], "SELECT 1"),
    (&["CREATE TABLE t(id INTEGER PRIMARY KEY AUTOINCREMENT); INSERT INTO t VALUES(9); DELETE FROM t;
        PRAGMA user_version=-7; PRAGMA application_id=1234"], "SELECT * FROM sqlite_sequence"),
    (&["CREATE TABLE t(a CHECK (a > 0)); PRAGMA ignore_check_constraints=ON; INSERT INTO t VALUES(-1)"], "SELECT 1"),
    (&["CREATE TABLE a(k TEXT PRIMARY KEY); CREATE TABLE b(rowid, x INTEGER PRIMARY KEY DESC);
        CREATE TABLE c(x INTEGER, y, PRIMARY KEY(x, y)); CREATE TABLE d(x UNIQUE, y AS (x) STORED);
        INSERT INTO a(oid, k) VALUES(5, 'z'); INSERT INTO b(oid, x) VALUES(-3, 1);
        INSERT INTO c(oid, x) VALUES(8, 1); INSERT INTO d VALUES('z'), ('a')"], "SELECT 1"),
    (&["CREATE TABLE t(v); INSERT INTO t VALUES('a' || char(13, 10) || 'b'), (-0.0), (9e999), (0.1 + 0.2),
        (1e15), (-9223372036854775808), (char(0)), (CAST(x'ff' AS TEXT)), (x''), (';\n.quit\ngo\n');
        ALTER TABLE t ADD w DEFAULT \"x\"; CREATE VIEW broken AS SELECT * FROM missing; ANALYZE"], "SELECT 1"),
    (&["CREATE VIRTUAL TABLE t USING fts5(a, b); INSERT INTO t VALUES('x', 'y'), ('y', 'x');
        INSERT INTO t(t, rank) VALUES('rank', 'bm25(1.0, 9.0)'), ('automerge', 8), ('pgsz', 500);
        CREATE VIRTUAL TABLE terms USING fts5vocab(t, row)"], "SELECT t.rowid, rank, k, v FROM t('x'), t_config"),
    (&["CREATE VIRTUAL TABLE t USING fts4(a); INSERT INTO t(docid, a) VALUES(4, 'x');
        INSERT INTO t(t) VALUES('automerge=4')"], "SELECT * FROM t_stat"),
    (&["CREATE VIRTUAL TABLE t USING fts4(a, languageid=l); INSERT INTO t(a, l) VALUES('x', 3)"],
        "SELECT a, l FROM t WHERE t MATCH 'x' AND l = 3"),
    (&["CREATE TABLE z(a); INSERT INTO z VALUES('x'); CREATE VIRTUAL TABLE t USING fts4(content=z);
        INSERT INTO t(t) VALUES('rebuild')"], "SELECT a FROM t WHERE t MATCH 'x'"),
    (&["CREATE TABLE z(a); INSERT INTO z VALUES('x'), ('x'); CREATE VIRTUAL TABLE t USING fts5(a, content=z);
        INSERT INTO t(rowid, a) VALUES(2, 'x')"], "SELECT rowid FROM t('x')"),
    (&["CREATE TABLE t_content(a); INSERT INTO t_content VALUES('x');
        CREATE VIRTUAL TABLE t USING fts5(a, content=t_content); INSERT INTO t(t) VALUES('rebuild')"], "SELECT a FROM t('x')"),
    (&["CREATE VIRTUAL TABLE t USING fts5(a, content=''); INSERT INTO t(rowid, a) VALUES(7, 'x')"], "SELECT rowid FROM t('x')"),
    (&["PRAGMA page_size=512; CREATE VIRTUAL TABLE t USING rtree(id, x, y, +z); INSERT INTO t VALUES(4, 0.1, 0.7, 'z')"],
        "SELECT *, rtreecheck('t') FROM t WHERE x < 1"),
    (&["CREATE VIRTUAL TABLE t USING geopoly(a);
        INSERT INTO t(rowid, _shape, a) VALUES(6, '[[0,0],[1,0],[1,1],[0,0]]', 'x')"], "SELECT 1"),
];

fn user_tables(database: &Connection) -> Vec<String> {
    let sql = "SELECT name FROM pragma_table_list WHERE name NOT GLOB 'sqlite_*' AND (type IN ('table', 'virtual')
               OR EXISTS (SELECT 1 FROM sqlite_schema WHERE sql LIKE '%content=' || pragma_table_list.name || ')'))
               ORDER BY name";
    let mut statement = database.prepare(sql).unwrap();
    let names = statement.query_map((), |row| row.get(0)).unwrap();
    names.map(Result::unwrap).collect()
}

fn content(path: &str, query: &str) -> Vec<String> {
    let database = Connection::open(path).unwrap();
    let schema = "SELECT name, rtrim(sql, '*/ ' || char(10)) FROM sqlite_schema
                  WHERE name NOT GLOB 'sqlite_*' ORDER BY name";
    let fixed = [
        query,
        schema,
        "PRAGMA user_version",
        "PRAGMA application_id",
        "PRAGMA integrity_check",
    ];
    let tables = user_tables(&database).into_iter().map(|table| {
        // A table of fts5vocab has no rowid.
        let has_rowid = database
            .prepare(&format!("SELECT oid FROM {table}"))
            .is_ok();
        let columns = if has_rowid { "oid, *" } else { "*" };
        format!("SELECT {columns} FROM {table} ORDER BY 1")
    });
    let mut content = Vec::new();
    for sql in tables.chain(fixed.map(str::to_owned)) {
        let mut statement = database.prepare(&sql).unwrap();
        let columns = statement.column_count();
        let mut rows = statement.query(()).unwrap();
        while let Some(row) = rows.next().unwrap() {
            content.extend((0..columns).map(|column| format!("{:?}", row.get_ref_unwrap(column))));
        }
    }
    content
}

#[test]
fn dumps_and_table_loads_reproduce_the_database() {
    if !are_installed(&["sqlite3"]) {
        return;
    }
    let cluster = ProcessCluster::start(1, &Formation::Join, &["-fk"]);
    let node = Node::of(&cluster, 0);
    let empty = node.backup("");
    for (scripts, query) in CASES {
        println!("{scripts:?}");
        let dir = scratch::in_memory();
        let path = |name| dir.path().join(name).display().to_string();
        let database = Connection::open(path("original")).unwrap();
        for script in *scripts {
            database.execute_batch(script).unwrap();
        }
        let expected = content(&path("original"), query);
        let file = std::fs::read(path("original")).unwrap();
        node.load("", &file).unwrap();
        let (dump, rows) = (node.dump(), node.rows(query));
        // Not every build of the sqlite3 program has geopoly.
        if !dump.contains("geopoly") {
            assert_eq!(
                content(&sqlite3(dir.path(), "copy", &dump), query),
                expected,
                "{dump}"
            );
        }
        node.load("", &empty).unwrap();
        let tables = format!("tables={}", user_tables(&database).join(","));
        for (options, body) in [
            ("", dump.as_bytes()),
            ("replace", dump.as_bytes()),
            (&tables, &file),
        ] {
            node.load(options, body).unwrap();
            std::fs::write(path("loaded"), node.backup("fmt=delete")).unwrap();
            assert_eq!(
                content(&path("loaded"), query),
                expected,
                "{options}: {dump}"
            );
            // The write makes the query run on the connection that performed the load.
            let statements = serde_json::json!([query, "CREATE TABLE x(a); DROP TABLE x"]);
            let response = client().write(&node.0, "/db/request", &statements);
            assert_eq!(
                serde_json::json!(response.expect_success().rows(0)),
                rows,
                "{options}"
            );
        }
    }
}

#[test]
fn dumps_leave_other_counters_and_constraints_intact() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let node = Node::of(&cluster, 0);
    // An earlier version wrote this after the last AUTOINCREMENT table had been dropped.
    node.load("", "BEGIN;\nDELETE FROM \"sqlite_sequence\";\nCOMMIT;\n")
        .unwrap();
    node.execute(
        "CREATE TABLE t(id INTEGER PRIMARY KEY AUTOINCREMENT CHECK (id < 5));
         PRAGMA ignore_check_constraints=ON; INSERT INTO t VALUES(9)",
    );
    let dump = node.dump();
    node.execute("ALTER TABLE t RENAME TO u");
    node.load("", dump).unwrap();
    let counters = node.rows("SELECT * FROM sqlite_sequence ORDER BY name");
    assert_eq!(counters, serde_json::json!([["t", 9], ["u", 9]]));
    node.load("", "INSERT INTO t VALUES(10)").unwrap_err();
}

#[test]
fn readers_use_the_loaded_schema() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let node = Node::of(&cluster, 0);
    for (schema, query) in [
        ("CREATE TABLE t(a)", "SELECT a FROM t"),
        ("CREATE TABLE t(a, b)", "SELECT * FROM t ORDER BY 2"),
        (
            "CREATE VIRTUAL TABLE t USING fts5(a)",
            "SELECT a FROM t('x')",
        ),
    ] {
        node.load("replace", schema).unwrap();
        // Each read connection caches the schema.
        for _ in 0..10 {
            assert_eq!(node.rows(query), serde_json::json!([]));
        }
    }
}

#[test]
fn long_blob_literal_loads_beside_a_long_pattern() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let node = Node::of(&cluster, 0);
    let (pattern, digits) = ("*".repeat(20_000), "ab".repeat(200_000));
    let sql = format!(
        "CREATE TABLE t(k CHECK (k GLOB '{pattern}'), v); INSERT INTO t VALUES('k', X'{digits}')"
    );
    for options in ["", "replace", "tables=t"] {
        node.load(options, &sql).unwrap();
        assert_eq!(
            node.rows("SELECT length(v) FROM t"),
            serde_json::json!([[200_000]])
        );
    }
}

#[test]
fn dump_with_long_values_loads_with_little_memory() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &["-memory-limit=256MiB"]);
    wal_tests::databases::create(cluster.address(0), "copy");
    let node = Node::of(&cluster, 0);
    node.execute("CREATE TABLE t(v); INSERT INTO t VALUES(randomblob(12000000))");
    let dump = node.dump();
    let copy = Node(wal_tests::databases::at(&node.0, "copy"));
    for (target, query) in [(&copy, ""), (&node, "replace")] {
        target.load(query, &dump).unwrap();
        assert!(target.dump() == dump);
    }
}
