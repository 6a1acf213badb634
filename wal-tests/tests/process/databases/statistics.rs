//! Statement statistics, through `/statistics` and `wallaby top`.

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{at, client, create, delete, execute, is_open, record, wait_asleep};
use wal_tests::hrana::Stream;
use wal_tests::process::run;

use crate::security::raw::send;
use crate::security::users::{UsersFile, as_user, harness_user, user};

/// Maps each statement to the values of `keys`.
#[track_caller]
fn listed(address: &str, query: &str, keys: &[&str]) -> Value {
    let reply = client()
        .json(address, &format!("/statistics?timeout=10s&{query}"))
        .unwrap();
    assert_eq!(reply["missing_nodes"], json!([]));
    let entry = |it: &Value| {
        let values: Value = keys.iter().map(|key| it[key].clone()).collect();
        (it["sql"].as_str().unwrap().to_owned(), values)
    };
    reply["statements"]
        .as_array()
        .unwrap()
        .iter()
        .map(entry)
        .collect()
}

/// Sends statements through both APIs, to the leader and to the follower.
fn use_every_path(cluster: &ProcessCluster) {
    let (address, client) = (cluster.address(1), client());
    let loaded = client.post(
        address,
        "/db/load",
        "text/plain",
        b"CREATE TABLE t(a UNIQUE, b)",
    );
    assert_eq!(loaded.unwrap().status, 200);
    client.json(address, "/status").unwrap();
    for (path, a) in [
        ("execute", 1),
        ("request", 2),
        ("execute?queue&wait", 3),
        ("execute", 1),
    ] {
        let body = json!([format!("INSERT INTO t VALUES ({a}, \"secret\") -- secret")]);
        let response = client.send("POST", address, &format!("/db/{path}"), &[], &body);
        assert_eq!(response.unwrap().status, 200);
    }
    let (mut stream, select) = (Stream::new(), r#"SELECT a FROM t WHERE "b" = "secret""#);
    for node in [0, 1].repeat(5) {
        stream.execute(cluster.address(node), select).unwrap();
        for level in ["none", "weak", "strong"] {
            client.query(cluster.address(node), level, select).unwrap();
        }
    }
    // This outlasts its first time slice.
    let slow = "WITH n(i) AS (SELECT 1 UNION SELECT i+1 FROM n LIMIT 900000) SELECT max(i) FROM n";
    client.query(address, "none", slow).unwrap();
    client
        .query(address, "none", "SELECT a FROM t WHERE b = secret")
        .unwrap_err();
    // A reader begins this transaction, and the writer repeats it.
    let hidden_write = "WITH c AS (SELECT 1) DELETE FROM t WHERE a = 3";
    stream
        .execute_all(address, &["BEGIN", hidden_write, "END"])
        .unwrap();
    for sql in [
        "BEGIN IMMEDIATE",
        "UPDATE t SET b = 0 WHERE a IN (1, 2)",
        "COMMIT",
        "VACUUM",
    ] {
        stream.execute(address, sql).unwrap();
    }
}

#[test]
fn every_path_counts_once_and_without_values() {
    let flags = [
        "-libsql-double-quoted-strings",
        "-raft-election-timeout=20s",
        "-transaction-idle-timeout=10m",
        "-double-quoted-strings",
    ];
    let cluster = ProcessCluster::start(2, &Formation::Join, &flags);
    use_every_path(&cluster);
    let address = cluster.address(1);
    let (select, update) = (
        r#"SELECT a FROM t WHERE "b" = ?"#,
        "UPDATE t SET b = ? WHERE a IN (...)",
    );
    let expected = json!({
        "INSERT INTO t VALUES (?, ?)": [4, 1, 3],
        select: [40, 0, 120],
        "WITH n(i) AS (SELECT ? UNION SELECT i+? FROM n LIMIT ?) SELECT max(i) FROM n": [1, 0, 1],
        "SELECT a FROM t WHERE b ...": [1, 1, 0],
        "BEGIN": [1, 0, 0],
        "WITH c AS (SELECT ?) DELETE FROM t WHERE a = ?": [1, 0, 1],
        "END": [1, 0, 0],
        "BEGIN IMMEDIATE": [1, 0, 0],
        update: [1, 0, 2],
        "COMMIT": [1, 0, 0],
        "VACUUM": [1, 0, 0],
    });
    for address in cluster.addresses() {
        assert_eq!(listed(&address, "", &["calls", "errors", "rows"]), expected);
    }
    let most_called = listed(address, "sort=calls&limit=1", &["scan_steps", "lock_ms"]);
    assert_eq!(most_called, json!({ select: [80, 0.0] }));
    // The lock is also held while the client pauses, and while the quorum decides.
    let times = listed(address, "", &["lock_ms", "total_ms"]);
    for sql in [update, "COMMIT", "INSERT INTO t VALUES (?, ?)"] {
        assert!(times[sql][0].as_f64() > times[sql][1].as_f64(), "{times}");
    }
}

#[test]
fn top_resets_all_nodes_and_names_a_missing_one() {
    let mut cluster = ProcessCluster::start(2, &Formation::Join, &[]);
    let address = cluster.address(0).to_owned();
    let top = |flag: &str| {
        let output = run(&["top", "-host", &address, flag]);
        assert!(output.status.success(), "{output:?}");
        [output.stdout, output.stderr].map(|it| String::from_utf8(it).unwrap())
    };
    client()
        .query(cluster.address(1), "none", "SELECT 1 AS old")
        .unwrap();
    top("-reset");
    client().query(&address, "none", "SELECT 1").unwrap();
    assert_eq!(listed(&address, "", &["calls"]), json!({ "SELECT ?": [1] }));
    for line in [
        "GET /statistics?sort=x",
        "GET /statistics?limit=0",
        "DELETE /statistics?sql=x",
    ] {
        assert_eq!(send(&address, line, &[]).status, 400, "{line}");
    }
    cluster.kill(1);
    let [table, warning] = top("-all");
    assert!(table.ends_with("  default: SELECT ?\n"), "{table}");
    assert!(warning.contains("node2 did not respond"), "{warning}");
    let reply: Value = serde_json::from_str(&top("-json")[0]).unwrap();
    assert_eq!(reply["missing_nodes"], json!(["node2"]));
    assert!(!run(&["top", "-host", &address, "-reset"]).status.success());
}

#[test]
fn statistics_are_private_and_last_until_deletion() {
    let mut tenant = user("tenant", &["all"]);
    tenant["databases"] = json!(["a", "default"]);
    let users = UsersFile::new(&json!([harness_user(), user("admin", &["all"]), tenant]));
    let flags = ["-auth", users.text(), "-database-sleep-after=300ms"];
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &flags);
    let [admin, tenant] =
        ["admin", "tenant"].map(|it| format!("{it}:{it}-secret@{}", cluster.address(0)));
    for name in ["a", "b"] {
        create(&admin, name);
        execute(&admin, name, &format!("CREATE TABLE {name}(x)"));
    }
    for method in ["GET", "DELETE"] {
        for (path, status) in [
            ("d/b/statistics", 404),
            ("statistics?all", 401),
            ("d/a/statistics?all", 400),
        ] {
            let line = format!("{method} /{path}");
            assert_eq!(
                send(cluster.address(0), &line, &[&as_user("tenant")]).status,
                status
            );
        }
    }
    let a = record(&admin, "a");
    wait_asleep(&mut cluster, &a);
    let own = json!({ "CREATE TABLE a(x)": ["a"] });
    assert_eq!(listed(&at(&tenant, "a"), "", &["database"]), own);
    assert!(!is_open(&cluster, 0, &a));
    let reset = send(
        cluster.address(0),
        "DELETE /d/a/statistics",
        &[&as_user("tenant")],
    );
    assert_eq!(reset.status, 200);
    let all = || listed(&admin, "all", &["database"]);
    assert_eq!(all(), json!({ "CREATE TABLE b(x)": ["b"] }));
    delete(&admin, "b");
    create(&admin, "b");
    assert_eq!(all(), json!({}));
}
