//! Importing database files created by other programs. A file is accepted unless it is corrupt or
//! unsafe, and the response has a remark for each feature that will not work.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use rusqlite::Connection;
use rusqlite::functions::FunctionFlags;
use serde_json::{Value, json};
use wal_tests::client::{Client, Response};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::process::{binary, run};
use wal_tests::scratch;
use wal_tests::third_party::are_installed;

fn load(cluster: &ProcessCluster, path: &str, body: &[u8]) -> Response {
    let kind = "application/octet-stream";
    let client = Client::new(Duration::from_secs(60));
    client.post(cluster.address(0), path, kind, body).unwrap()
}

/// Loads a file and returns the remarks in the response.
#[track_caller]
fn remarks(cluster: &ProcessCluster, file: &Path) -> Vec<String> {
    let response = load(cluster, "/db/load", &std::fs::read(file).unwrap());
    assert_eq!(response.status, 200, "{}", response.body);
    let response: Value = serde_json::from_str(&response.body).unwrap();
    assert!(!response.to_string().contains("\"error\""), "{response}");
    let rows = response["results"][0]["values"].as_array().cloned();
    let text = |row: Value| row[0].as_str().unwrap().to_owned();
    rows.unwrap_or_default().into_iter().map(text).collect()
}

fn rows(cluster: &ProcessCluster, sql: &str) -> Value {
    let client = Client::new(Duration::from_secs(60));
    json!(client.query(cluster.address(0), "strong", sql).unwrap())
}

fn create_file(dir: &Path, name: &str, statements: &str) -> PathBuf {
    let path = dir.join(name);
    let database = Connection::open(&path).unwrap();
    database
        .create_scalar_function("f", 1, FunctionFlags::SQLITE_DETERMINISTIC, |call| {
            call.get::<i64>(0)
        })
        .unwrap();
    database.execute_batch(statements).unwrap();
    database.close().unwrap();
    path
}

#[test]
fn every_entrance_includes_the_commits_in_the_wal() {
    let dir = scratch::on_disk();
    let setup = "PRAGMA journal_mode = WAL; CREATE TABLE t(v); INSERT INTO t VALUES(100); \
                 CREATE TABLE last(v)";
    let file = create_file(dir.path(), "app.db", setup);
    let program = Connection::open(&file).unwrap();
    program.execute_batch("INSERT INTO t VALUES(400)").unwrap();
    let contents =
        || ["app.db", "app.db-wal"].map(|name| std::fs::read(dir.path().join(name)).unwrap());
    let before = contents();
    let config = dir.path().join("restore.json");
    let location = json!({ "dir": dir.path(), "name": "app.db" });
    let text = json!({ "version": 1, "type": "file", "sub": location }).to_string();
    std::fs::write(&config, text).unwrap();

    for (source, command) in [
        (&file, ["import", "-replace"]),
        (&config, ["restore", "-yes"]),
    ] {
        let flags = ["-auto-restore", source.to_str().unwrap()];
        let cluster = ProcessCluster::start(1, &Formation::Join, &flags);
        assert_eq!(rows(&cluster, "SELECT sum(v) FROM t"), json!([[500]]));
        let address = cluster.address(0);
        let _ = cluster
            .client()
            .execute_sql(address, "DROP TABLE t")
            .expect_success();
        let loaded = run(&[&command[..], &["-host", address, file.to_str().unwrap()]].concat());
        assert!(loaded.status.success(), "{loaded:?}");
        assert_eq!(rows(&cluster, "SELECT sum(v) FROM t"), json!([[500]]));
    }
    assert!(contents() == before);

    // This defect shows only during the upload.
    std::fs::write(&file, &before[0][..9000]).unwrap();
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let failed = run(&[
        "import",
        "-host",
        cluster.address(0),
        file.to_str().unwrap(),
    ]);
    let printed = String::from_utf8_lossy(&failed.stderr);
    assert!(
        printed.contains("lacks pages") && !printed.contains("unknown"),
        "{printed}"
    );
    assert_eq!(
        rows(&cluster, "SELECT count(*) FROM sqlite_schema"),
        json!([[0]])
    );
}

#[test]
fn foreign_files_load_with_remarks() {
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let dir = scratch::on_disk();
    let utf16 = "PRAGMA encoding = 'UTF-16be'; PRAGMA page_size = 1024; PRAGMA user_version = 7; \
                CREATE TABLE t(id INTEGER PRIMARY KEY, v TEXT); CREATE INDEX tv ON t(v); \
                INSERT INTO t VALUES(1, 'gr\u{fc}n'), (2, 'a;' || char(10) || 'b'); \
                CREATE VIRTUAL TABLE words USING fts5(w); INSERT INTO words VALUES('some words');";
    assert!(remarks(&cluster, &create_file(dir.path(), "wide", utf16)).is_empty());
    let expected = json!([["gr\u{fc}n"], ["a;\nb"]]);
    assert_eq!(rows(&cluster, "SELECT v FROM t ORDER BY id"), expected);
    assert_eq!(
        rows(&cluster, "SELECT * FROM words('words')"),
        json!([["some words"]])
    );
    assert_eq!(rows(&cluster, "PRAGMA user_version"), json!([[7]]));

    let foreign = "CREATE TABLE t(x); CREATE INDEX i ON t(f(x)); INSERT INTO t VALUES(1), (2); \
                   CREATE TABLE u(y TEXT); CREATE INDEX j ON u(y); \
                   INSERT INTO u VALUES('a'); CREATE TABLE v(z); INSERT INTO v VALUES(3); \
                   PRAGMA writable_schema = ON; UPDATE sqlite_schema \
                   SET sql = 'CREATE TABLE u(y TEXT COLLATE mine)' WHERE name = 'u'";
    let found = remarks(&cluster, &create_file(dir.path(), "foreign", foreign));
    assert_eq!(found.len(), 2, "{found:?}");
    assert!(
        found[0].contains("table t") && found[0].contains("f()"),
        "{found:?}"
    );
    assert!(
        found[1].contains("table u") && found[1].contains("mine"),
        "{found:?}"
    );
    assert_eq!(rows(&cluster, "SELECT x FROM t"), json!([[1], [2]]));
    let _ = cluster
        .client()
        .execute_sql(cluster.address(0), "INSERT INTO v VALUES(4)");
    assert_eq!(rows(&cluster, "SELECT z FROM v"), json!([[3], [4]]));

    let broken = "CREATE TABLE t(x CHECK (x > 0)); PRAGMA ignore_check_constraints = ON; \
                  INSERT INTO t VALUES(-1);";
    let found = remarks(&cluster, &create_file(dir.path(), "broken", broken));
    assert_eq!(found, ["CHECK constraint failed in t"]);
    let _ = cluster.wait_converged();
    cluster.assert_healthy_logs();
}

/// SQLite reads such a table, but the conversion of the page size would drop it.
#[test]
fn table_with_an_edited_type_is_rejected() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let dir = scratch::on_disk();
    let set_type =
        |value| format!("PRAGMA writable_schema = ON; UPDATE sqlite_schema SET type = {value}");
    let table = "PRAGMA page_size = 1024; CREATE TABLE t(a); INSERT INTO t VALUES(1)";
    let file = create_file(dir.path(), "edited", table);
    for value in ["'TABLE'", "CAST('table' AS BLOB)", "'table' || char(0)"] {
        create_file(dir.path(), "edited", &set_type(value));
        let body = load(&cluster, "/db/load", &std::fs::read(&file).unwrap()).body;
        assert!(body.contains("must be exactly 'table'"), "{value}: {body}");
    }
    create_file(dir.path(), "edited", &set_type("'table'"));
    assert!(remarks(&cluster, &file).is_empty());
    assert_eq!(rows(&cluster, "SELECT a FROM t"), json!([[1]]));
}

/// Kinds of database file to create with the system's `sqlite3`, as (name, setup statements,
/// modification, verification query).
const KINDS: [(&str, &str, &str, &str); 10] = [
    (
        "fts3",
        "CREATE VIRTUAL TABLE t USING fts3(a, b); INSERT INTO t VALUES('one two', 'three');",
        "INSERT INTO t VALUES('two', 'four')",
        "SELECT rowid, a, b FROM t WHERE t MATCH 'two' ORDER BY rowid",
    ),
    (
        "fts4",
        "CREATE VIRTUAL TABLE t USING fts4(a, tokenize=porter); INSERT INTO t VALUES('walking');",
        "INSERT INTO t VALUES('walked')",
        "SELECT a, matchinfo(t) IS NOT NULL FROM t WHERE t MATCH 'walks' ORDER BY rowid",
    ),
    (
        "fts5",
        "CREATE TABLE c(id INTEGER PRIMARY KEY, body); INSERT INTO c VALUES(1, 'a wallaby'); \
         CREATE VIRTUAL TABLE t USING fts5(body, content='c', content_rowid='id'); \
         INSERT INTO t(t) VALUES('rebuild');",
        "INSERT INTO c VALUES(2, 'two wallabies'); INSERT INTO t(rowid, body) VALUES(2, 'two wallabies')",
        "SELECT rowid, highlight(t, 0, '<', '>') FROM t('walla*') ORDER BY rowid",
    ),
    (
        "rtree",
        "CREATE VIRTUAL TABLE t USING rtree(id, x0, x1, y0, y1, +name); \
         INSERT INTO t VALUES(1, 0, 1, 0, 1, 'a'), (2, 5, 6, 5, 6, 'b');",
        "INSERT INTO t VALUES(3, 0.5, 2, 0.5, 2, 'c')",
        "SELECT id, name, rtreecheck('t') FROM t WHERE x0 < 3 ORDER BY id",
    ),
    (
        "without rowid",
        "CREATE TABLE t(a TEXT, b INT, c, PRIMARY KEY(b, a)) WITHOUT ROWID; \
         INSERT INTO t VALUES('x', 2, 1.5), ('y', 1, x'00ff');",
        "UPDATE t SET b = b + 1",
        "SELECT b, a, quote(c) FROM t",
    ),
    (
        "generated columns",
        "CREATE TABLE t(a INT, b AS (a * 2), c TEXT AS ('n' || a) STORED); \
         CREATE INDEX i ON t(b); INSERT INTO t VALUES(1), (2);",
        "INSERT INTO t(a) VALUES(30)",
        "SELECT a, b, c FROM t WHERE b > 2 ORDER BY b",
    ),
    (
        "utf-16",
        "PRAGMA encoding = 'UTF-16le'; CREATE TABLE t(a UNIQUE); \
         INSERT INTO t VALUES('gr\u{fc}n'), ('\u{1f998}');",
        "INSERT INTO t VALUES('\u{5f53}')",
        "SELECT a, length(a) FROM t ORDER BY rowid",
    ),
    (
        "pages of 512 bytes",
        "PRAGMA page_size = 512; CREATE TABLE t(a, b); WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 \
         FROM n WHERE i < 2000) INSERT INTO t SELECT i, printf('%.*c', i % 1000, 'x') FROM n;",
        "DELETE FROM t WHERE a % 2",
        "SELECT count(*), sum(length(b)) FROM t",
    ),
    (
        "pages of 64 KiB",
        "PRAGMA page_size = 65536; PRAGMA auto_vacuum = FULL; CREATE TABLE t(a); \
         INSERT INTO t VALUES(zeroblob(300000)), ('short');",
        "INSERT INTO t VALUES('more')",
        "SELECT length(a) FROM t",
    ),
    (
        "views, triggers and collations",
        "CREATE TABLE t(a TEXT COLLATE NOCASE, n DEFAULT 0); CREATE VIEW v AS SELECT upper(a) u, n FROM t; \
         CREATE TRIGGER g AFTER INSERT ON t BEGIN UPDATE t SET n = n + 1; END; \
         INSERT INTO t(a) VALUES('b'); INSERT INTO t(a) VALUES('A');",
        "INSERT INTO t(a) VALUES('c')",
        "SELECT * FROM v WHERE u = 'A' OR n > 0 ORDER BY u",
    ),
];

/// Runs SQL on a file with the system's `sqlite3`, an independent build, and returns the output.
#[track_caller]
fn system_sqlite(file: &Path, sql: &str) -> String {
    let output = Command::new("sqlite3").arg(file).arg(sql).output().unwrap();
    assert!(output.status.success(), "{sql}: {}", output_text(&output));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn system_sqlite_files_round_trip() {
    if !are_installed(&["sqlite3"]) {
        return;
    }
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let dir = scratch::on_disk();
    for (kind, setup, change, query) in KINDS {
        let file = dir.path().join(kind);
        system_sqlite(&file, setup);
        assert_eq!(remarks(&cluster, &file), [""; 0], "{kind}");
        system_sqlite(&file, change);
        for statement in change.split("; ") {
            let done = cluster.client().execute_sql(cluster.address(0), statement);
            let _ = done.expect_success();
        }
        let returned = dir.path().join("returned");
        let backup = cluster.client().download(cluster.address(0), "/db/backup");
        std::fs::write(&returned, backup.unwrap().bytes).unwrap();
        assert_eq!(
            system_sqlite(&returned, query),
            system_sqlite(&file, query),
            "{kind}"
        );
        assert_eq!(
            system_sqlite(&returned, "PRAGMA integrity_check"),
            "ok\n",
            "{kind}"
        );
    }
}

#[test]
fn dump_with_virtual_tables_loads_into_empty_database() {
    if !are_installed(&["sqlite3"]) {
        return;
    }
    let cluster =
        ProcessCluster::start(1, &Formation::Join, &["-max-transaction-bytes", "4194304"]);
    let dir = scratch::on_disk();
    let setup = "CREATE VIRTUAL TABLE words USING fts5(w); INSERT INTO words VALUES('some words'); \
                CREATE VIRTUAL TABLE boxes USING rtree(id, x0, x1); \
                INSERT INTO boxes VALUES(1, 2, 3); CREATE TABLE t(a); INSERT INTO t VALUES(5);";
    let file = create_file(dir.path(), "made", setup);
    let dump = Command::new("sqlite3")
        .arg(&file)
        .arg(".dump")
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&dump.stdout).into_owned();
    assert!(text.contains("writable_schema"), "{text}");
    let response = load(&cluster, "/db/load", &dump.stdout);
    assert_eq!(
        (response.status, response.body.as_str()),
        (200, "{\"results\":[]}")
    );
    assert_eq!(
        rows(&cluster, "SELECT * FROM words('words')"),
        json!([["some words"]])
    );
    assert_eq!(
        rows(&cluster, "SELECT id FROM boxes WHERE x0 > 1"),
        json!([[1]])
    );
    // The database is no longer empty, and such a dump cannot be merged into existing data.
    let response = load(&cluster, "/db/load", &dump.stdout);
    assert_eq!(response.status, 400);
    assert!(
        response.body.contains("/db/load?tables=a,b"),
        "{}",
        response.body
    );
    let text = b"INSERT INTO t VALUES('PRAGMA writable_schema=ON;')";
    let response = load(&cluster, "/db/load", text);
    assert!(!response.body.contains("error"), "{}", response.body);
    let endless = "PRAGMA writable_schema=ON; CREATE TABLE t(a); INSERT INTO t \
                   WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) \
                   SELECT randomblob(1000) FROM n;";
    let response = load(&cluster, "/db/load?tables=t", endless.as_bytes());
    assert!(response.body.contains("is full"), "{}", response.body);
    let attack = "PRAGMA writable_schema=ON; ATTACH '/tmp/other.db' AS other;";
    let response = load(&cluster, "/db/load?tables=t", attack.as_bytes());
    assert!(
        response.body.contains("not authorized"),
        "{}",
        response.body
    );
}

#[test]
fn single_tables_restore_from_backup() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let (client, address) = (cluster.client(), cluster.address(0));
    let schema = json!([
        "CREATE TABLE kept(a)",
        "INSERT INTO kept VALUES(1)",
        "CREATE TABLE lost(id INTEGER PRIMARY KEY, v)",
        "CREATE INDEX lv ON lost(v)",
        "INSERT INTO lost VALUES(1, 'one'), (2, 'two')",
        "CREATE TABLE loose(a)",
        "INSERT INTO loose(rowid, a) VALUES(10, 'ten'), (20, 'twenty')",
        "CREATE TABLE counted(id INTEGER PRIMARY KEY AUTOINCREMENT)",
        "INSERT INTO counted VALUES(7)",
        "DELETE FROM counted",
    ]);
    let _ = client.execute(address, &schema).expect_success();
    let backup = client.download(address, "/db/backup").unwrap().bytes;
    let mistake = json!(["DELETE FROM lost", "UPDATE kept SET a = 2"]);
    let _ = client.execute(address, &mistake).expect_success();
    let unknown = load(&cluster, "/db/load?tables=lots", &backup);
    assert_eq!(unknown.status, 400);
    assert!(
        unknown.body.contains("it has counted, kept, loose, lost"),
        "{}",
        unknown.body
    );
    let response = load(&cluster, "/db/load?tables=lost", &backup);
    assert_eq!(response.status, 200, "{}", response.body);
    assert!(!response.body.contains("error"), "{}", response.body);
    assert_eq!(
        rows(&cluster, "SELECT v FROM lost"),
        json!([["one"], ["two"]])
    );
    assert_eq!(rows(&cluster, "SELECT a FROM kept"), json!([[2]]));
    // Rowids and AUTOINCREMENT counters are preserved, because other tables may refer to them.
    let response = load(&cluster, "/db/load?tables=loose,counted", &backup);
    assert!(!response.body.contains("error"), "{}", response.body);
    let rowids = rows(&cluster, "SELECT rowid FROM loose");
    assert_eq!(rowids, json!([[10], [20]]));
    let next = client.execute_sql(address, "INSERT INTO counted DEFAULT VALUES");
    assert_eq!(next.expect_success().results[0]["last_insert_id"], 8);
    let nothing = load(&cluster, "/db/load?tables=", &backup);
    assert_eq!(nothing.status, 400, "{}", nothing.body);
}

fn output_text(output: &Output) -> String {
    let text = [&output.stdout[..], &output.stderr].concat();
    String::from_utf8(text).unwrap()
}

#[test]
fn import_command_requires_replace_to_overwrite() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let dir = scratch::on_disk();
    let file = create_file(
        dir.path(),
        "my.db",
        "CREATE TABLE t(a); INSERT INTO t VALUES(5);",
    );
    let file = file.to_str().unwrap();
    let url = format!("http://{}", cluster.address(0));
    let first = run(&["import", "-to", &url, file]);
    assert!(first.status.success(), "{}", output_text(&first));
    assert!(
        output_text(&first).contains("/console/"),
        "{}",
        output_text(&first)
    );
    assert_eq!(rows(&cluster, "SELECT a FROM t"), json!([[5]]));
    let second = run(&["import", "-to", &url, file]);
    assert!(
        !second.status.success() && output_text(&second).contains("-replace"),
        "{}",
        output_text(&second)
    );
    let unconfirmed = output_text(&run(&["restore", "-host", &url, file]));
    assert!(unconfirmed.contains("such as \"t\""), "{unconfirmed}");
    let replaced = run(&["import", "-to", &url, "-replace", file]);
    assert!(replaced.status.success(), "{}", output_text(&replaced));
    let output = run(&["import", "-to", "http://localhost:1", file]);
    assert!(
        output_text(&output).contains("start a node"),
        "{}",
        output_text(&output)
    );
    let mistaken = Command::new(binary()).arg(file).output().unwrap();
    assert_eq!(mistaken.status.code(), Some(2));
    assert!(
        output_text(&mistaken).contains("wallaby import"),
        "{}",
        output_text(&mistaken)
    );
}

#[test]
fn import_command_authenticates_and_hides_password() {
    let dir = scratch::on_disk();
    let users = dir.path().join("users.json");
    let fiona = r#"[{"username": "fiona", "password": "secret", "perms": ["all"]}]"#;
    std::fs::write(&users, fiona).unwrap();
    let flags = ["-auth", users.to_str().unwrap()];
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &flags);
    cluster.start_node(0);
    let file = create_file(dir.path(), "my.db", "CREATE TABLE t(a);");
    let file = file.to_str().unwrap();
    let address = cluster.address(0).to_owned();
    let import = |to: String| run(&["import", "-to", &to, file]);
    cluster.wait("the node to serve", |_| {
        let output = output_text(&import(format!("http://{address}")));
        let has_hint = output.contains("-user NAME");
        has_hint.then_some(()).ok_or(output)
    });
    cluster.wait("the import to succeed", |_| {
        let done = import(format!("http://fiona:secret@{address}"));
        assert!(
            !output_text(&done).contains("secret"),
            "{}",
            output_text(&done)
        );
        done.status
            .success()
            .then_some(())
            .ok_or(output_text(&done))
    });
}

#[test]
fn large_value_survives_load_update_and_dump() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let dir = scratch::on_disk();
    let setup =
        "CREATE TABLE t(id INTEGER PRIMARY KEY, v); INSERT INTO t VALUES(1, zeroblob(70000000))";
    assert!(remarks(&cluster, &create_file(dir.path(), "long", setup)).is_empty());
    assert_eq!(
        rows(&cluster, "SELECT length(v) FROM t"),
        json!([[70_000_000]])
    );
    let (client, address) = (Client::new(Duration::from_secs(120)), cluster.address(0));
    let copied = "UPDATE t SET v = v || 'end', id = 2";
    let _ = client.execute_sql(address, copied).expect_success();
    assert_eq!(rows(&cluster, "SELECT id FROM t WHERE v > 'e'"), json!([]));
    let dump = client.download(address, "/db/backup?fmt=sql").unwrap();
    assert!(dump.bytes.len() > 140_000_000 && dump.bytes.ends_with(b"COMMIT;\n"));
    let _ = client.execute_sql(address, "DROP TABLE t").expect_success();
    let loaded = client
        .post(address, "/db/load", "text/plain", &dump.bytes)
        .unwrap();
    assert!(!loaded.body.contains("error"), "{}", loaded.body);
    assert_eq!(
        rows(&cluster, "SELECT octet_length(v) FROM t"),
        json!([[70_000_003]])
    );
}
