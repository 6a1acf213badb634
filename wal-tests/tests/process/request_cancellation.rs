//! Cancellation of endless statements by timeout or client disconnect. The node must keep serving,
//! and each response must report the outcome.

use std::io::Write;
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use wal_tests::client::Outcome;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::raw_socket;

/// A query that never finishes.
const ENDLESS_READ: &str =
    "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c) SELECT count(*) FROM c";

/// An INSERT that counts forever before it writes its only row, so it uses constant memory.
const ENDLESS_WRITE: &str = "INSERT INTO t WITH RECURSIVE c(x) AS \
     (SELECT 1 UNION ALL SELECT x + 1 FROM c) SELECT count(*) FROM c";

fn node(nodes: usize, flags: &[&str]) -> ProcessCluster {
    let mut cluster = ProcessCluster::start(nodes, &Formation::Join, flags);
    let leader = cluster.wait_leader();
    let create = cluster
        .client()
        .execute_sql(cluster.address(leader), "CREATE TABLE t(v)");
    let _ = create.expect_success();
    cluster
}

/// Sends a request and leaves the connection open.
fn begin(address: &str, path: &str, sql: &str) -> TcpStream {
    let mut stream = raw_socket::connect(address, Duration::from_secs(60));
    let body = json!([sql]).to_string();
    stream
        .write_all(&raw_socket::post_bytes(address, path, &body))
        .unwrap();
    stream
}

/// Sleeps long enough for the requests just sent to start executing.
fn wait_for_start() {
    std::thread::sleep(Duration::from_millis(500));
}

/// Asserts that a write and reads complete well before the endless requests would reach the default
/// timeout of 30 seconds.
#[track_caller]
fn assert_responsive(cluster: &ProcessCluster, address: &str) {
    let start = Instant::now();
    let inserted = cluster
        .client()
        .execute(address, &json!(["INSERT INTO t VALUES('after')"]));
    let _ = inserted.expect_success();
    for level in ["none", "weak", "linearizable"] {
        let rows = cluster.client().query(address, level, "SELECT 1").unwrap();
        assert_eq!(rows, [[json!(1)]]);
    }
    println!("served after {:?}", start.elapsed());
    assert!(start.elapsed() < Duration::from_secs(8));
}

#[track_caller]
fn count(cluster: &ProcessCluster, address: &str, condition: &str) -> i64 {
    let sql = format!("SELECT count(*) FROM t WHERE {condition}");
    let rows = cluster.client().query(address, "linearizable", &sql);
    rows.unwrap()[0][0].as_i64().unwrap()
}

#[test]
fn client_disconnect_cancels_endless_queries() {
    // With only two read connections, two endless queries occupy the whole pool.
    let cluster = node(1, &["-db-max-ro-conns", "2"]);
    let address = cluster.address(0);
    let paths = [
        "/db/query?level=none",
        "/db/query?level=weak",
        "/db/query?level=linearizable",
        "/db/query?level=strong",
        "/db/request?level=none",
        "/db/request?level=weak",
        "/db/query?level=none&transaction",
        "/db/query?level=weak&associative",
    ];
    let clients = paths.map(|path| begin(address, path, ENDLESS_READ));
    wait_for_start();
    drop(clients);
    assert_responsive(&cluster, address);
    cluster.assert_healthy_logs();
}

#[test]
fn endless_queries_do_not_block_other_clients() {
    let cluster = node(1, &[]);
    let address = cluster.address(0);
    let clients: Vec<TcpStream> = (0..8)
        .map(|_| begin(address, "/db/query?level=none", ENDLESS_READ))
        .collect();
    wait_for_start();
    assert_responsive(&cluster, address);
    drop(clients);
}

#[test]
fn query_timeout_returns_504() {
    let cluster = node(1, &["-http-max-timeout", "700ms"]);
    let address = cluster.address(0);
    // `--http-max-timeout` also applies when the request's timeout is longer or absent.
    for query in ["timeout=300ms", "timeout=100h", ""] {
        for level in ["none", "weak", "strong"] {
            let path = format!("/db/query?level={level}&{query}");
            let mut stream = begin(address, &path, ENDLESS_READ);
            let response = raw_socket::read_response(&mut stream);
            assert_eq!(response.status, Some(504), "{path}: {}", response.body);
            assert!(response.body.contains("timed out"), "{}", response.body);
            assert!(response.body.contains("`timeout`"), "{}", response.body);
        }
    }
    assert_responsive(&cluster, address);
}

#[test]
fn linearizable_timeout_does_not_limit_execution() {
    let cluster = node(1, &[]);
    let path = "/db/query?level=linearizable&linearizable_timeout=1s&db_timeout=2s";
    let response = raw_socket::read_response(&mut begin(cluster.address(0), path, ENDLESS_READ));
    assert_eq!(response.status, Some(200), "{}", response.body);
    assert!(response.body.contains("query timeout"), "{}", response.body);
}

#[test]
fn client_disconnect_cancels_endless_write() {
    let cluster = node(1, &[]);
    let address = cluster.address(0);
    for path in [
        "/db/execute",
        "/db/execute?transaction",
        "/db/request",
        "/db/request?transaction",
    ] {
        drop(begin(address, path, ENDLESS_WRITE));
        let client = begin(address, path, ENDLESS_WRITE);
        wait_for_start();
        drop(client);
        assert_responsive(&cluster, address);
    }
    assert_eq!(count(&cluster, address, "v <> 'after'"), 0);
    cluster.assert_healthy_logs();
}

#[test]
fn timed_out_write_is_not_committed() {
    let cluster = node(1, &[]);
    let address = cluster.address(0);
    let statements = json!(["INSERT INTO t VALUES('mine')", ENDLESS_WRITE]).to_string();
    for path in ["/db/execute", "/db/execute?transaction", "/db/request"] {
        let separator = if path.contains('?') { '&' } else { '?' };
        let path = format!("{path}{separator}timeout=400ms");
        let bytes = raw_socket::post_bytes(address, &path, &statements);
        let response = raw_socket::exchange(address, &bytes, Duration::from_secs(60));
        assert_eq!(response.status, Some(503), "{}", response.body);
        let safe = "safe to send the request again";
        assert!(response.body.contains(safe), "{}", response.body);
        assert_responsive(&cluster, address);
    }
    assert_eq!(count(&cluster, address, "v = 'mine'"), 0);
}

#[test]
fn cancelled_write_does_not_affect_its_batch() {
    let cluster = node(1, &[]);
    let address = cluster.address(0);
    let ended = AtomicBool::new(false);
    let acknowledged: usize = std::thread::scope(|scope| {
        let writers: Vec<_> = (0..6)
            .map(|writer| {
                let (cluster, ended) = (&cluster, &ended);
                scope.spawn(move || {
                    let mut inserted = 0;
                    while !ended.load(Ordering::Relaxed) {
                        let text = format!("{writer}/{inserted}");
                        let sql = json!([["INSERT INTO t VALUES(?)", text]]);
                        let response = cluster.client().execute(address, &sql);
                        let _ = response.expect_success();
                        inserted += 1;
                    }
                    inserted
                })
            })
            .collect();
        for _ in 0..20 {
            let client = begin(address, "/db/execute", ENDLESS_WRITE);
            std::thread::sleep(Duration::from_millis(60));
            drop(client);
        }
        ended.store(true, Ordering::Relaxed);
        writers
            .into_iter()
            .map(|writer| writer.join().unwrap())
            .sum()
    });
    println!("{acknowledged} inserts acknowledged alongside 20 endless writes");
    let found = count(&cluster, address, "v LIKE '%/%'");
    assert_eq!(usize::try_from(found).unwrap(), acknowledged);
    assert_eq!(count(&cluster, address, "v NOT LIKE '%/%'"), 0);
    cluster.assert_healthy_logs();
}

#[test]
fn forwarded_request_is_cancelled_on_leader() {
    let mut cluster = node(3, &["-db-max-ro-conns=2", "-raft-election-timeout=5s"]);
    let leader = cluster.wait_leader();
    let follower = (leader + 1) % 3;
    let (address, follower_address) = (cluster.address(leader), cluster.address(follower));
    let clients = [
        begin(follower_address, "/db/query?level=weak", ENDLESS_READ),
        begin(follower_address, "/db/query?level=strong", ENDLESS_READ),
        begin(follower_address, "/db/request?level=weak", ENDLESS_READ),
        begin(follower_address, "/db/execute", ENDLESS_WRITE),
        begin(follower_address, "/db/request", ENDLESS_WRITE),
    ];
    wait_for_start();
    drop(clients);
    assert_responsive(&cluster, address);
    assert_responsive(&cluster, follower_address);
    // A timeout also cancels a forwarded request, and the follower returns the leader's response.
    for (path, sql, status) in [
        ("/db/query?timeout=400ms", ENDLESS_READ, 504),
        ("/db/execute?timeout=400ms", ENDLESS_WRITE, 503),
    ] {
        let response = raw_socket::read_response(&mut begin(follower_address, path, sql));
        assert_eq!(response.status, Some(status), "{path}: {}", response.body);
    }
    assert_responsive(&cluster, follower_address);
    assert_eq!(count(&cluster, address, "v <> 'after'"), 0);
    cluster.assert_identical();
    cluster.assert_healthy_logs();
}

#[test]
fn oversized_response_error_names_the_flag() {
    let cluster = node(1, &["-http-max-response", "1000000"]);
    let address = cluster.address(0);
    let rows = "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c) SELECT x FROM c";
    let send = |path: &str, sql: &str| {
        let body = json!([sql]).to_string();
        let response = cluster
            .client()
            .post(address, path, "application/json", body.as_bytes())
            .unwrap();
        let parsed: Value = serde_json::from_str(&response.body).unwrap_or_default();
        let error = parsed["results"][0]["error"].as_str();
        (response.status, error.unwrap_or(&response.body).to_owned())
    };
    for path in ["/db/query", "/db/query?level=none", "/db/request"] {
        let (status, error) = send(path, rows);
        assert_eq!(status, 200, "{error}");
        assert!(error.contains("-http-max-response"), "{error}");
    }
    // The limit applies to the rows, and not to JSON that repeats the column name in every row.
    let name = "n".repeat(1000);
    let wide = format!(
        "{} LIMIT 3000",
        rows.replace("x FROM c", &format!("x AS {name} FROM c"))
    );
    let (status, body) = send("/db/query?associative", &wide);
    assert_eq!(status, 200);
    assert!(body.len() > 3_000_000 && body.ends_with(":3000}]}]}"));
    let Outcome::Completed(_) = cluster.client().execute_sql(address, "DELETE FROM t") else {
        panic!("the node stopped serving writes");
    };
}
