//! Non-deterministic SQL, which makes replicas diverge under statement-based replication.
//!
//! Each statement is sent through a random node and executed once. Every node must then hold the
//! same bytes and return the same rows. `WAL_SEED=n` replays the order and the choice of nodes;
//! SQLite's own random values deliberately differ on every run.

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::seed::{Random, seed};

const ROUNDS: usize = 3;

/// The table `stored` collects the non-deterministic values.
const SCHEMA: [&str; 9] = [
    "CREATE TABLE stored (id INTEGER PRIMARY KEY, kind TEXT NOT NULL, value)",
    "CREATE TABLE source (id INTEGER PRIMARY KEY, v)",
    "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < 50)
        INSERT INTO source SELECT i, random() FROM n",
    "CREATE TABLE defaults (id INTEGER PRIMARY KEY, n, drawn DEFAULT (random()),
        at DEFAULT CURRENT_TIMESTAMP, day DEFAULT CURRENT_DATE, time DEFAULT CURRENT_TIME,
        instant DEFAULT (julianday('now')), bytes DEFAULT (randomblob(8)))",
    "CREATE TABLE triggered (n)",
    "CREATE TRIGGER draw AFTER INSERT ON triggered BEGIN
        INSERT INTO stored(kind, value) VALUES ('trigger', random());
        INSERT INTO stored(kind, value) SELECT 'trigger', hex(randomblob(4)) || strftime('%f')
            FROM source ORDER BY random() LIMIT 3; END",
    "CREATE TABLE shuffled (id INTEGER PRIMARY KEY, v)",
    "CREATE VIRTUAL TABLE words USING fts5(word)",
    "CREATE VIEW dice AS SELECT random() AS drawn, unixepoch('subsec') AS at",
];

/// The `kind` and `value` expressions of rows to insert into `stored`.
const EXPRESSIONS: [&str; 11] = [
    "'random', random()",
    "'upper', RANDOM ( )",
    "'fraction', strftime('%f')",
    "'subsecond', unixepoch('subsec')",
    "'time', strftime('%Y-%m-%d %H:%M:%f', 'now', 'subsec')",
    "'current', CURRENT_TIMESTAMP || datetime('now', 'subsec')",
    "'difference', timediff('now', '2020-01-01')",
    "'subquery', (SELECT randomblob(4))",
    "'sum', randomblob(4+4)",
    "'nested', hex(randomblob(abs(random() % 8) + 1))",
    "'counters', changes() || '/' || total_changes()",
];

/// Statements with the number of rows that each adds to `stored`.
const STATEMENTS: [(&str, usize); 12] = [
    (
        "WITH x AS (SELECT random() AS r) INSERT INTO stored(kind, value) SELECT 'with', r FROM x",
        1,
    ),
    (
        "INSERT INTO stored(kind, value) SELECT 'order', v FROM source ORDER BY random() LIMIT 5",
        5,
    ),
    (
        "INSERT INTO stored(kind, value) VALUES ('two', random());
         INSERT INTO stored(kind, value) VALUES ('two', random())",
        2,
    ),
    (
        "INSERT INTO stored(kind, value) SELECT 'view', drawn FROM dice",
        1,
    ),
    ("INSERT INTO triggered VALUES (random())", 4),
    ("INSERT INTO defaults(n) VALUES (1), (2)", 0),
    (
        "INSERT INTO shuffled(v) SELECT v FROM source ORDER BY random()",
        0,
    ),
    ("INSERT INTO words SELECT hex(randomblob(6)) FROM source", 0),
    (
        "UPDATE source SET v = random()
         WHERE id IN (SELECT id FROM source ORDER BY random() LIMIT 10)",
        0,
    ),
    (
        "DELETE FROM shuffled WHERE id IN (SELECT id FROM shuffled ORDER BY random() LIMIT 3)",
        0,
    ),
    (
        "CREATE TABLE IF NOT EXISTS made AS SELECT random() AS r, v FROM source",
        0,
    ),
    ("SELECT random()", 0),
];

/// Returns all statements in random order.
fn statements(random: &mut Random) -> Vec<(Value, usize)> {
    let insert = "INSERT INTO stored(kind, value)";
    let bound = format!("{insert} VALUES ('bound', randomblob(?))");
    let mut all = vec![(json!([bound, 1 + random.below(40)]), 1)];
    let stores = EXPRESSIONS.iter();
    all.extend(stores.map(|values| (json!(format!("{insert} VALUES ({values})")), 1)));
    all.extend(STATEMENTS.iter().map(|(sql, adds)| (json!(sql), *adds)));
    for last in (1..all.len()).rev() {
        all.swap(last, random.below(last + 1));
    }
    all
}

/// Queries for the tables whose contents are compared.
const TABLES: [&str; 6] = [
    "SELECT * FROM stored ORDER BY id",
    "SELECT * FROM source ORDER BY id",
    "SELECT * FROM defaults ORDER BY id",
    "SELECT * FROM shuffled ORDER BY id",
    "SELECT rowid, word FROM words ORDER BY rowid",
    "SELECT rowid, * FROM made ORDER BY rowid",
];

fn rows(cluster: &ProcessCluster, node: usize, sql: &str) -> Vec<Vec<Value>> {
    let rows = cluster.client().query(cluster.address(node), "none", sql);
    rows.unwrap_or_else(|error| panic!("{sql} on node {node}: {error}"))
}

fn count(cluster: &ProcessCluster, node: usize, sql: &str) -> usize {
    let count = rows(cluster, node, sql)[0][0].as_u64().unwrap();
    usize::try_from(count).unwrap()
}

#[test]
fn nondeterministic_results_are_identical_on_every_node() {
    let mut random = Random::new(seed());
    let mut cluster = ProcessCluster::start(3, &Formation::Join, &[]);
    for sql in SCHEMA {
        let node = random.below(3);
        let response = cluster.client().execute_sql(cluster.address(node), sql);
        let _ = response.expect_success();
    }
    let mut stored = 0;
    for _ in 0..ROUNDS {
        for (statement, adds) in statements(&mut random) {
            let endpoint = random.pick(&["/db/execute", "/db/request"]);
            let flags = random.pick(&["", "?noparse", "?norwrandom&norwtime", "?transaction"]);
            let node = cluster.address(random.below(3));
            let path = format!("{endpoint}{flags}");
            let response = cluster.client().write(node, &path, &json!([statement]));
            let _ = response.expect_success();
            stored += adds;
        }
        let _ = cluster.assert_identical();
    }
    // Identical files could still be read differently if a page cache were stale.
    for sql in TABLES {
        let first = rows(&cluster, 0, sql);
        assert!(first.len() >= ROUNDS, "{sql}: {} rows", first.len());
        for node in 1..3 {
            assert_eq!(rows(&cluster, node, sql), first, "{sql} on node {node}");
        }
    }
    let all = "SELECT count(*) FROM stored";
    assert_eq!(
        count(&cluster, 0, all),
        stored,
        "every statement must be executed"
    );
    // An expression rewritten to a constant would yield fewer distinct values than rows.
    for (what, sql) in [
        (
            "random()",
            "SELECT count(DISTINCT value) FROM stored WHERE kind = 'random'",
        ),
        (
            "a view",
            "SELECT count(DISTINCT value) FROM stored WHERE kind = 'view'",
        ),
        (
            "a CTE",
            "SELECT count(DISTINCT value) FROM stored WHERE kind = 'with'",
        ),
        (
            "a default",
            "SELECT count(DISTINCT drawn) / 2 FROM defaults",
        ),
        (
            "a default BLOB",
            "SELECT count(DISTINCT bytes) / 2 FROM defaults",
        ),
        (
            "a subquery",
            "SELECT count(DISTINCT value) FROM stored WHERE kind = 'subquery'",
        ),
    ] {
        assert_eq!(
            count(&cluster, 1, sql),
            ROUNDS,
            "{what} must be evaluated for every row"
        );
    }
    cluster.assert_healthy_logs();
}

#[test]
fn views_and_defaults_are_stored_verbatim() {
    let mut cluster = ProcessCluster::start(3, &Formation::Join, &[]);
    for (node, sql) in [(2, SCHEMA[3]), (1, SCHEMA[8])] {
        let response = cluster.client().execute_sql(cluster.address(node), sql);
        let _ = response.expect_success();
    }
    let _ = cluster.assert_identical();
    let mut drawn = Vec::new();
    for node in 0..3 {
        let schema = rows(
            &cluster,
            node,
            "SELECT sql FROM sqlite_schema ORDER BY name DESC",
        );
        assert_eq!(schema, [[json!(SCHEMA[8])], [json!(SCHEMA[3])]]);
        for _ in 0..2 {
            drawn.push(rows(&cluster, node, "SELECT drawn FROM dice")[0][0].to_string());
        }
    }
    drawn.sort_unstable();
    drawn.dedup();
    assert_eq!(drawn.len(), 6, "each read must evaluate the view");
    cluster.assert_healthy_logs();
}
