//! New statistics change the plans on every node and mount, and pragmas only those of a client.

use std::fs::File;
use std::time::{Duration, SystemTime};

use rusqlite::{Connection, ErrorCode};
use serde_json::json;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{self, execute};
use wal_tests::hrana::Stream;
use wal_tests::mount::{self, Mount};

const READ: &str = "SELECT count(*) FROM t WHERE a = 1 AND b = 1";

/// Leaves statistics that prefer the index `by_a`, and rows for which `by_b` is much better.
fn outgrow_statistics(cluster: &mut ProcessCluster, name: &str) {
    let insert = |rows, values| {
        format!(
            "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n LIMIT {rows}) \
             INSERT INTO t SELECT {values} FROM n"
        )
    };
    let create = "DROP TABLE IF EXISTS t; CREATE TABLE t(a, b); CREATE INDEX by_a ON t(a); \
                  CREATE INDEX by_b ON t(b)";
    let script = format!(
        "{create}; {}; ANALYZE; {}",
        insert(20, "i, 1"),
        insert(5000, "1, i")
    );
    execute(cluster.address(0), name, &script);
    wait_plan(cluster, name, "by_a");
}

fn wait_plan(cluster: &mut ProcessCluster, name: &str, index: &str) {
    for address in cluster.addresses() {
        cluster.wait(index, |cluster| {
            let sql = format!("EXPLAIN QUERY PLAN {READ}");
            let plan =
                cluster
                    .client()
                    .query(&databases::at(&address, name), "linearizable", &sql)?;
            let plan = format!("{plan:?}");
            plan.contains(index).then_some(()).ok_or(plan)
        });
    }
}

#[test]
fn statistics_of_both_apis_reach_every_node() {
    let mut cluster = ProcessCluster::start(2, &Formation::Join, &[]);
    let edit = "UPDATE sqlite_stat1 SET stat = iif(idx = 'by_a', '5000 5000', '5000 1'); \
                DELETE FROM sqlite_stat4";
    for sql in [
        "ANALYZE",
        "PRAGMA optimize",
        "VACUUM; ANALYZE t",
        edit,
        edit,
    ] {
        outgrow_statistics(&mut cluster, "default");
        execute(cluster.address(1), "default", sql);
        wait_plan(&mut cluster, "default", "by_b");
    }
    for statements in [
        &["PRAGMA main.optimize(2)"][..],
        &["BEGIN", "ANALYZE", "COMMIT"],
    ] {
        outgrow_statistics(&mut cluster, "default");
        let mut stream = Stream::new();
        for sql in statements {
            stream.execute(cluster.address(1), sql).unwrap();
        }
        wait_plan(&mut cluster, "default", "by_b");
    }
}

#[test]
fn statistics_of_a_mount_reach_other_connections() {
    if !Mount::is_available() {
        return;
    }
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    outgrow_statistics(&mut cluster, "default");
    let mount = Mount::start(&cluster.addresses(), &[]);
    let reader = mount.connect();
    let uses = |index| {
        reader.query_row(READ, (), |_| Ok(())).unwrap();
        let plan = reader.query_row(&format!("EXPLAIN QUERY PLAN {READ}"), (), |row| {
            row.get::<_, String>(3)
        });
        plan.unwrap().contains(index)
    };
    assert!(uses("by_a"));
    mount.connect().execute_batch("ANALYZE").unwrap();
    wait_plan(&mut cluster, "default", "by_b");
    mount::wait("the new plan", || uses("by_b"));
}

#[test]
fn optimization_is_due_after_a_restart_or_a_sleep() {
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    databases::create(cluster.address(0), "acme");
    let named = databases::replica_dir(&cluster, 0, &databases::record(cluster.address(0), "acme"));
    let replicas = [("default", cluster.data_dir(0).to_owned()), ("acme", named)];
    for (name, _) in &replicas {
        outgrow_statistics(&mut cluster, name);
    }
    assert!(cluster.stop(0).success());
    for (_, dir) in &replicas {
        let created_at = SystemTime::now() - Duration::from_secs(25 * 3600);
        File::open(dir.join("identity"))
            .unwrap()
            .set_modified(created_at)
            .unwrap();
    }
    cluster.start_node(0);
    for (name, _) in &replicas {
        wait_plan(&mut cluster, name, "by_b");
    }
}

#[test]
fn like_pragma_of_one_client_changes_nothing_for_others() {
    let mut cluster = ProcessCluster::start(2, &Formation::Join, &[]);
    let leader = cluster.wait_leader();
    let address = &cluster.address(leader).to_owned();
    let schema = "CREATE TABLE t(name TEXT, n); CREATE INDEX exact ON t(name); \
        CREATE INDEX folded ON t(name COLLATE NOCASE); CREATE TABLE u(a CHECK (a LIKE 'x')); \
        INSERT INTO t VALUES ('xa', 0), ('Xb', 0)";
    execute(address, "default", schema);
    let update = "UPDATE t SET n = n + 1 WHERE name LIKE 'x%'";
    let explain = format!("EXPLAIN QUERY PLAN {update}");
    for round in 0..6 {
        let mut sensitive = Stream::new();
        let mut run = |sql| sensitive.execute(address, sql).unwrap();
        run("PRAGMA case_sensitive_like=ON");
        // A short query that repeats takes the fast path.
        (0..10).for_each(|_| assert_eq!(run("SELECT 7").integer(), 7));
        assert_eq!(run(update).affected_row_count, 1);
        // Both a batch and an interactive transaction get the usual LIKE.
        let mut other = Stream::new();
        if round % 2 == 0 {
            other.execute(address, "BEGIN IMMEDIATE").unwrap();
        }
        let results = other.execute_all(address, &[update, &explain]).unwrap();
        let [updated, plan] = [0, 1].map(|step| results[step].as_ref().unwrap());
        assert_eq!(updated.affected_row_count, 2);
        assert!(format!("{plan:?}").contains("INDEX folded"), "{plan:?}");
        if round % 2 == 0 {
            other.execute(address, "COMMIT").unwrap();
        }
    }
    // The node must still keep other writers out.
    let outsider = Connection::open(cluster.data_dir(leader).join("db.sqlite")).unwrap();
    outsider.busy_timeout(Duration::ZERO).unwrap();
    let error = outsider.execute_batch("DELETE FROM t").unwrap_err();
    assert_eq!(error.sqlite_error_code(), Some(ErrorCode::DatabaseBusy));
    drop(outsider);
    let sum = Stream::new().execute(address, "SELECT sum(n) FROM t");
    assert_eq!(sum.unwrap().integer(), 18);
    cluster.assert_identical();
    cluster.assert_healthy_logs();
}

/// SQLite 3.54.1 gave a wrong answer to each of these queries.
#[test]
fn answers_that_sqlite_has_corrected_stay_correct() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let mut stream = Stream::new();
    let mut rows = |sql: &str| stream.execute(cluster.address(0), sql).unwrap().rows;
    for sql in [
        "CREATE TABLE names AS SELECT column1 AS v FROM (VALUES ('a'), ('B'))",
        "CREATE TABLE pairs(a, b)",
        "CREATE INDEX descending ON pairs(a DESC, b)",
        "INSERT INTO pairs VALUES (1, 1), (2, NULL), (3, 3)",
        "CREATE VIRTUAL TABLE words USING fts5(v, detail=none)",
        "INSERT INTO words VALUES ('a'), ('a')",
        "UPDATE words SET v = 'a b'",
        "INSERT INTO words(words, rank) VALUES ('secure-delete', 1)",
        "DELETE FROM words WHERE rowid = 1",
    ] {
        rows(sql);
    }
    let answers = [
        "SELECT v FROM (SELECT v FROM names ORDER BY 1 COLLATE nocase LIMIT 9) ORDER BY v",
        "SELECT count(*) FROM (SELECT 2 x, 5 y) WHERE (x, y) NOT IN (SELECT a, b FROM pairs)",
        "SELECT rowid FROM words('a')",
        "PRAGMA integrity_check",
    ];
    let expected = json!([[["B"], ["a"]], [[0]], [[2]], [["ok"]]]);
    assert_eq!(json!(answers.map(rows)), expected);
}
