//! A node's memory is bounded while it serves large requests, and is returned afterwards.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::thread;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use wal_tests::client::Client;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::hrana::Stream;
use wal_tests::usage::Usage;
use wal_tests::webhook::{Mode, Receiver};
use wal_tests::{process, scratch};

const MIB: u64 = 1 << 20;

/// What an idle node may hold after reads, and after writes have also filled the caches of the log
/// and of the writer. The writer's has 25 MiB under the memory limit of [`pair`].
const AFTER_READS_BYTES_MAX: u64 = 32 * MIB;
const AFTER_WRITES_BYTES_MAX: u64 = (64 + 25) * MIB;

/// Large requests must not cause an election on a busy machine.
const PATIENT: [&str; 2] = ["-raft-election-timeout", "5s"];

fn client() -> Client {
    Client::new(Duration::from_secs(120))
}

/// A query that returns `columns` for each `n` from 1 to `rows`.
fn series(rows: u64, columns: &str) -> String {
    format!(
        "WITH RECURSIVE s(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s WHERE n < {rows}) \
         SELECT {columns} FROM s"
    )
}

/// Runs a statement, and returns the response body without parsing it.
fn post(address: &str, path: &str, sql: &str) -> String {
    let (path, body) = (format!("{path}&timeout=120s"), json!([sql]).to_string());
    let response = client().post(address, &path, "application/json", body.as_bytes());
    let response = response.unwrap();
    assert_eq!(response.status, 200, "{path}: {}", response.body);
    response.body
}

/// Like [`post`], for a statement that must return rows. Returns the size of the response.
fn result_bytes(address: &str, path: &str, sql: &str) -> u64 {
    let body = post(address, path, sql);
    let end = body[body.len().saturating_sub(300)..].replace([' ', '\n'], "");
    assert!(end.ends_with("]]}]}"), "{path}: {end}");
    body.len() as u64
}

fn usage(cluster: &ProcessCluster, node: usize) -> Usage {
    Usage::of(cluster.process_id(node))
}

fn wait_until_below(cluster: &mut ProcessCluster, bytes_max: u64) {
    let mib = cluster.wait("the nodes to release memory", |cluster| {
        let nodes = (0..cluster.size()).map(|node| usage(cluster, node).anonymous_bytes / MIB);
        let mib: Vec<u64> = nodes.collect();
        if mib.iter().all(|mib| *mib < bytes_max / MIB) {
            Ok(mib)
        } else {
            Err(format!("the nodes hold {mib:?} MiB"))
        }
    });
    println!("the nodes hold {mib:?} MiB");
}

/// Returns a cluster of two nodes, and the addresses of its leader and its follower.
fn pair() -> (ProcessCluster, [String; 2]) {
    let flags = [&PATIENT[..], &["-memory-limit=1280MiB"]].concat();
    let mut cluster = ProcessCluster::start(2, &Formation::Join, &flags);
    let leader = cluster.wait_leader();
    let addresses = [leader, 1 - leader].map(|node| cluster.address(node).to_owned());
    (cluster, addresses)
}

#[test]
fn memory_returns_after_large_results() {
    let (mut cluster, [leader, follower]) = pair();
    // The sort takes as much of SQLite's memory as the result takes of the server's.
    let sorted = series(30_000, "n, printf('%.1000c', 'x')") + " ORDER BY -n";
    thread::scope(|scope| {
        for (address, path) in [
            (&leader, "/db/query?level=weak"),
            (&leader, "/db/request?pretty"),
            (&follower, "/db/query?level=weak"),
            (&follower, "/db/query?level=none"),
        ] {
            let sorted = &sorted;
            scope.spawn(move || assert!(result_bytes(address, path, sorted) > 30_000_000));
        }
    });
    for node in 0..2 {
        assert!(usage(&cluster, node).peak_bytes > 2 * AFTER_READS_BYTES_MAX);
    }
    wait_until_below(&mut cluster, AFTER_READS_BYTES_MAX);
    cluster.assert_healthy_logs();
}

#[test]
fn memory_returns_after_large_writes_backups_and_loads() {
    let (mut cluster, [leader, follower]) = pair();
    let execute = |statement| drop(client().execute(&follower, &statement).expect_success());
    execute(json!(["CREATE TABLE t(v)"]));
    execute(json!([["INSERT INTO t VALUES(?)", "x".repeat(24 << 20)]]));
    let rows = series(12_000, "randomblob(4000)");
    execute(json!([format!("INSERT INTO t {rows}")]));
    let backup = client().download(&leader, "/db/backup").unwrap();
    assert!(backup.bytes.len() > 70_000_000, "{}", backup.status);
    execute(json!(["DELETE FROM t"]));
    let (path, kind) = ("/db/load?timeout=120s", "application/octet-stream");
    let loaded = client().post(&follower, path, kind, &backup.bytes).unwrap();
    assert_eq!(loaded.status, 200, "{}", loaded.body);
    // A scan would leave the table in the readers' cache.
    let last = client().query(&follower, "linearizable", "SELECT max(rowid) FROM t");
    assert_eq!(last, Ok(vec![vec![json!(12_001)]]));
    wait_until_below(&mut cluster, AFTER_WRITES_BYTES_MAX);
    cluster.assert_healthy_logs();
}

#[test]
fn result_limit_matches_the_size_of_the_response() {
    const LIMIT: u64 = 16 * MIB;
    let flags = ["-http-max-response", &LIMIT.to_string()];
    let cluster = ProcessCluster::start(1, &Formation::Join, &flags);
    let (address, before) = (cluster.address(0), usage(&cluster, 0).peak_bytes);
    // Small values have the highest overhead. Each row takes 32 bytes as JSON, and 31 in memory.
    let columns = "1, 2, 3, 4, 5, 6, 7, 8, 9, 0, 1, 2, 'abcd'";
    let fitting = series(LIMIT / 33, columns);
    let bytes = result_bytes(address, "/db/query?level=none", &fitting);
    assert!(
        (LIMIT * 95 / 100..=LIMIT + 1024).contains(&bytes),
        "{bytes}"
    );
    let excessive = post(
        address,
        "/db/query?level=none",
        &series(LIMIT / 29, columns),
    );
    assert!(excessive.len() < 1000 && excessive.contains("-http-max-response"));
    // Indentation is added while the response is sent.
    let indented = series(LIMIT / 33 / 3, columns);
    assert!(result_bytes(address, "/db/query?pretty", &indented) > 3 * LIMIT);
    let growth = usage(&cluster, 0).peak_bytes - before;
    assert!(growth < 3 * LIMIT, "the peak grew by {} MiB", growth / MIB);
}

/// The smallest limit, whose share for SQLite is 21 MiB.
const SMALL: [&str; 2] = ["-memory-limit=128MiB", "-raft-election-timeout=5s"];

#[track_caller]
fn assert_within_small_limit(cluster: &ProcessCluster) {
    for node in 0..cluster.size() {
        let peak_mib = usage(cluster, node).peak_bytes / MIB;
        assert!(peak_mib < 128, "node {node} reached {peak_mib} MiB");
    }
    cluster.assert_healthy_logs();
}

#[test]
fn follower_returns_results_larger_than_memory() {
    let mut cluster = ProcessCluster::start(2, &Formation::Join, &SMALL);
    let follower = 1 - cluster.wait_leader();
    let follower = cluster.address(follower).to_owned();
    let wide = |rows| series(rows, "n, printf('%.100000c', char(97 + n % 26))");
    let check = |rows: &[Vec<Value>], count: usize| {
        assert_eq!(rows.len(), count);
        for (row, (n, letter)) in rows.iter().zip((1..).zip(('a'..='z').cycle().skip(1))) {
            assert!(
                row[0] == n && row[1] == letter.to_string().repeat(100_000),
                "row {n}"
            );
        }
    };
    let values = |body: &str, result: usize| {
        let mut parsed: Value = serde_json::from_str(body).unwrap();
        serde_json::from_value::<Vec<Vec<_>>>(parsed["results"][result]["values"].take()).unwrap()
    };
    check(
        &values(&post(&follower, "/db/query?level=weak", &wide(1400)), 0),
        1400,
    );
    // A write cannot be run again. Its large results surround a small one and an empty one.
    let insert = format!("INSERT INTO t {} RETURNING *", wide(30));
    let statements = json!([
        "CREATE TABLE t(n, v)",
        insert,
        wide(0),
        "SELECT 7",
        wide(20)
    ]);
    let body = statements.to_string();
    let written = client().post(
        &follower,
        "/db/request",
        "application/json",
        body.as_bytes(),
    );
    let body = written.unwrap().body;
    check(&values(&body, 1), 30);
    assert_eq!(values(&body, 3), [[json!(7)]]);
    check(&values(&body, 4), 20);
    // A transaction runs on the leader.
    let mut stream = Stream::new();
    stream.execute(&follower, "BEGIN IMMEDIATE").unwrap();
    check(
        &stream.execute(&follower, "SELECT * FROM t").unwrap().rows,
        30,
    );
    stream.execute(&follower, "COMMIT").unwrap();
    assert_within_small_limit(&cluster);
}

#[test]
fn result_that_a_follower_cannot_store_is_never_run_again() {
    let mut cluster = ProcessCluster::prepare(2, &Formation::Join, &SMALL);
    cluster
        .arguments(1)
        .insert(0, "-max-spill-bytes=0".to_owned());
    cluster.start_all(&Formation::Join);
    let follower = cluster.address(1);
    let rows = series(100, "printf('%.100000c', 'x')");
    let send = |sql: &str| {
        let body = json!([sql]).to_string();
        let path = "/db/request?level=weak";
        let response = client().post(follower, path, "application/json", body.as_bytes());
        response.map(|it| (it.status, it.body)).unwrap()
    };
    let (status, body) = send(&rows);
    assert!(
        status == 503 && body.contains("-max-spill-bytes"),
        "{status} {body:.300}"
    );
    let (status, body) = send(&format!(
        "CREATE TABLE t(v); INSERT INTO t {rows} RETURNING v"
    ));
    assert!(
        status == 409 && body.contains("was committed"),
        "{status} {body:.300}"
    );
    // The transaction survives its failed query.
    let mut stream = Stream::new();
    stream.execute(follower, "BEGIN IMMEDIATE").unwrap();
    let error = stream
        .execute(follower, "SELECT * FROM t")
        .map(drop)
        .unwrap_err();
    assert_eq!(error.code(), Some("RESPONSE_TOO_LARGE"), "{error:?}");
    stream.execute(follower, "INSERT INTO t VALUES(1)").unwrap();
    stream.execute(follower, "COMMIT").unwrap();
    let count = client().query(follower, "weak", "SELECT count(*) FROM t");
    assert_eq!(count, Ok(vec![vec![json!(101)]]));
}

#[test]
fn dumps_of_large_values_stay_within_the_limit() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &SMALL);
    let address = cluster.address(0);
    let fill = "CREATE TABLE t(v); INSERT INTO t VALUES(zeroblob(10000000))";
    assert!(!post(address, "/db/execute?transaction", fill).contains("error"));
    let before = usage(&cluster, 0).peak_bytes;
    let dump = client().get(address, "/db/backup?fmt=sql").unwrap().body;
    let row = format!("VALUES(X'{}');\nCOMMIT;\n", "00".repeat(10_000_000));
    assert!(dump.ends_with(&row));
    let grown = usage(&cluster, 0).peak_bytes.saturating_sub(before);
    assert!(grown < 25 * MIB, "the peak grew by {grown} bytes");
}

/// A view that SQLite parses into more than 100 KiB.
fn large_view(number: usize) -> String {
    let list = ["1"; 2200].join(",");
    format!("CREATE VIEW v{number} AS SELECT 1 WHERE 1 IN ({list})")
}

#[test]
fn schema_is_bounded_and_queries_succeed_at_its_limit() {
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &SMALL);
    let address = &cluster.address(0).to_owned();
    let execute = |sql: &str| post(address, "/db/execute?", sql);
    let is_rejected = |response: String| response.contains("the schema would need more than");
    assert!(!execute("CREATE TABLE t(v)").contains("error"));
    let views = (0..100).take_while(|view| !is_rejected(execute(&large_view(*view))));
    let views = views.count();
    assert!((5..30).contains(&views), "{views} views");

    let view = large_view(views);
    assert!(is_rejected(execute(&format!("{view}; VACUUM"))));
    assert!(is_rejected(execute(&format!("BEGIN; {view}; COMMIT"))));
    // After a few refusals, a request gets no more attempts until it drops something.
    let small = "CREATE TABLE IF NOT EXISTS t(v)";
    let absent = "DROP TABLE IF EXISTS absent";
    let (present, again) = ("DROP VIEW v0", large_view(0));
    let texts = json!([view, small, view, view, absent, small, present, again]);
    let body = texts.to_string();
    let response = client().post(address, "/db/execute", "application/json", body.as_bytes());
    let response: Value = serde_json::from_str(&response.unwrap().body).unwrap();
    let results = response["results"].as_array().unwrap().iter();
    let rejected = Vec::from_iter(results.map(|result| is_rejected(result.to_string())));
    assert_eq!(
        rejected,
        [true, false, true, true, false, true, false, false]
    );
    let column = format!(
        "ALTER TABLE t ADD COLUMN c DEFAULT '{}'",
        "x".repeat(200_000)
    );
    assert!(is_rejected(execute(&column)));
    let script: String = (100..300).map(|view| large_view(view) + ";\n").collect();
    let load = |path, body: &[u8]| client().post(address, path, "text/plain", body).unwrap();
    assert!(is_rejected(load("/db/load", script.as_bytes()).body));
    let replaced = load("/db/load?replace=true", script.as_bytes());
    assert_eq!(replaced.status, 400, "{}", replaced.body);
    let directory = scratch::in_memory();
    for views in [30, 200] {
        let path = directory.path().join(format!("{views}.db"));
        let file = rusqlite::Connection::open(&path).unwrap();
        (0..views).for_each(|view| file.execute_batch(&large_view(view)).unwrap());
        let file = std::fs::read(path).unwrap();
        assert!(is_rejected(load("/db/load", &file).body), "{views}");
    }

    let query = series(200_000, "count(*), (SELECT count(*) FROM sqlite_schema)");
    let expected = Ok(vec![vec![json!(200_000), json!(views + 1)]]);
    thread::scope(|scope| {
        for _ in 0..12 {
            scope.spawn(|| assert_eq!(client().query(address, "weak", &query), expected));
        }
    });
    cluster.wait("a warning about the schema", |_| {
        let health = client().get(address, "/status?key=health").unwrap().body;
        health
            .contains("The schema needs")
            .then_some(())
            .ok_or(health)
    });
    assert!(!execute(&format!("DROP VIEW v0; {view}")).contains("error"));
}

#[test]
fn sorts_and_statement_journals_spill() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &SMALL);
    let address = cluster.address(0);
    let rows = series(40_000, "n, printf('%.1000d', n % 39000)");
    let fill = format!("CREATE TABLE t(k NOT NULL, v); INSERT INTO t {rows}");
    assert!(!post(address, "/db/execute?transaction", &fill).contains("error"));
    let groups = "SELECT count(*) FROM (SELECT v FROM t GROUP BY v)";
    let distinct = "SELECT count(DISTINCT v) FROM t";
    for (path, sql) in [
        ("/db/query?level=none", groups),
        ("/db/query?level=none", distinct),
    ] {
        assert!(post(address, path, sql).contains("[[39000]]"), "{sql}");
    }
    // SQLite cannot undo this much within its memory, so the whole batch is rolled back.
    let failing = json!([
        "UPDATE t SET k = k + 1",
        "UPDATE t SET v = v || 'x'",
        "SELECT nothing()"
    ]);
    let failing = failing.to_string();
    let failed = client().post(
        address,
        "/db/request?transaction",
        "text/json",
        failing.as_bytes(),
    );
    assert!(failed.unwrap().body.contains(r#"near \"nothing\""#));
    // This statement is undone from a journal on disk.
    let failing = "UPDATE t SET k = nullif(k, 4000) + 1";
    assert!(post(address, "/db/execute?transaction", failing).contains("NOT NULL"));
    let halved = post(address, "/db/execute?transaction", "UPDATE t SET k = k / 2");
    assert!(halved.contains(r#""rows_affected":40000"#), "{halved}");
    let sum = client().query(address, "weak", "SELECT sum(k) FROM t");
    assert_eq!(sum, Ok(vec![vec![json!(400_000_000)]]));
    assert_within_small_limit(&cluster);
}

#[test]
fn unread_cursors_do_not_fail_writes() {
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &SMALL);
    let address = cluster.address(0).to_owned();
    // Each cursor holds its constant, and the buffers of its sort.
    let sql = series(6000, "randomblob(1000)") + " WHERE n > instr(zeroblob(3e6), 'a') ORDER BY 1";
    let body = json!({"batch": {"steps": [{"stmt": {"sql": sql}}]}}).to_string();
    let stall = |_| {
        let mut cursor = TcpStream::connect(&address).unwrap();
        let request = wal_tests::raw_socket::post_bytes(&address, "/v3/cursor", &body);
        cursor.write_all(&request).unwrap();
        cursor.read_exact(&mut [0]).unwrap();
        cursor
    };
    let _cursors: Vec<TcpStream> = (0..20).map(stall).collect();
    let insert = json!([
        "CREATE TABLE t(v)",
        ["INSERT INTO t VALUES(?)", "x".repeat(1 << 20)]
    ]);
    let _ = client().execute(&address, &insert).expect_success();
    assert_within_small_limit(&cluster);
    // A statement that needs too much gets an error, which is no failure of the node.
    let excessive = post(
        &address,
        "/db/query?level=none",
        "SELECT length(randomblob(2e7))",
    );
    assert!(excessive.contains("out of memory") && excessive.contains("-memory-limit"));
    crate::health::wait_problems(&mut cluster, &[]);
}

#[test]
fn stalled_feeds_share_the_response_budget() {
    let flags = ["-memory-limit=128MiB"];
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &flags);
    let address = cluster.address(0).to_owned();
    let enabled = client().post(&address, "/db/changes/enable", "application/json", b"");
    assert_eq!(enabled.unwrap().status, 200);
    let insert = format!("INSERT INTO t {}", series(1200, "randomblob(10000)"));
    let statements = json!(["CREATE TABLE t(v)", insert]);
    let _ = client().execute(&address, &statements).expect_success();
    let stall = |_| {
        let mut feed = TcpStream::connect(&address).unwrap();
        let request = format!("GET /db/changes?from=start HTTP/1.1\r\nHost: {address}\r\n\r\n");
        feed.write_all(request.as_bytes()).unwrap();
        feed.read_exact(&mut [0]).unwrap();
        feed
    };
    let feeds: Vec<TcpStream> = (0..32).map(stall).collect();
    // Each feed would hold about 5 MiB.
    wait_until_below(&mut cluster, 96 * MIB);
    drop(feeds);
    // The budget is available again.
    cluster.wait("a complete feed", |_| {
        let feed = client().get(&address, "/db/changes?from=start").unwrap();
        let last = feed.body.lines().last().unwrap_or_default();
        let is_complete = feed.body.len() > 12_000_000 && last.contains(r#""op":"end""#);
        is_complete.then_some(()).ok_or_else(|| last.to_owned())
    });
}

/// The place of each inserted row in its transaction, and whether it is the last change.
fn places(events: &[Value]) -> Value {
    let rows = events.iter().filter(|it| it["op"] == "c");
    rows.map(|it| json!([it["transaction"]["total_order"], it["transaction"]["last"]]))
        .collect()
}

#[test]
fn large_rows_reach_feeds_and_the_webhook_within_the_limit() {
    let receiver = Receiver::start(Mode::Up, None);
    let mut cluster = super::webhook::start(1, &receiver, &json!({}), &SMALL);
    let address = &cluster.address(0).to_owned();
    let feed = |query: &str| -> Vec<Value> {
        let feed = client().get(address, &format!("/db/changes?{query}"));
        let parse = |line| serde_json::from_str(line).unwrap();
        feed.unwrap().body.lines().map(parse).collect()
    };
    cluster.wait("capture", |_| {
        let last = feed("from=now").pop().unwrap();
        (last["op"] == "end").then_some(()).ok_or(last.to_string())
    });
    // One change may have 8 MiB. As JSON, this text takes six times its size.
    let fill = "CREATE TABLE t(v); CREATE TABLE small(v); INSERT INTO small VALUES(1); \
                INSERT INTO t VALUES(zeroblob(6e6)); INSERT INTO t VALUES(printf('%.3000000c', \
                char(1))); INSERT INTO small VALUES(2); INSERT INTO t VALUES(zeroblob(6e6))";
    let filled = post(address, "/db/execute?transaction", fill);
    assert!(!filled.contains("error"), "{filled}");
    for excessive in [
        "INSERT INTO t VALUES(zeroblob(9e6))",
        "UPDATE t SET v = zeroblob(6e6 + 1) WHERE rowid = 1",
    ] {
        let body = post(address, "/db/execute?transaction", excessive);
        let error = "a row of table t is too large for change data capture";
        assert!(
            body.contains(error) && body.contains("-memory-limit"),
            "{body}"
        );
    }
    // Capture expands a zeroblob, which SQLite otherwise never holds in memory.
    let expanded = "INSERT INTO t VALUES(zeroblob(30e6))";
    assert!(post(address, "/db/execute?transaction", expanded).contains("-memory-limit"));
    // Feeds that cannot afford a row end before they read it.
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                client()
                    .download(address, "/db/changes?from=start")
                    .map(drop)
            });
        }
    });
    let events = cluster.wait("a complete feed", |_| {
        let mut events = feed("from=start&tables=t");
        let last = events.pop().unwrap();
        (last["op"] == "end")
            .then_some(events)
            .ok_or(last.to_string())
    });
    let (blob, text) = (
        STANDARD.encode(vec![0; 6_000_000]),
        "\u{1}".repeat(3_000_000),
    );
    let values = |events: &[Value]| -> Vec<Value> {
        let values = events.iter().filter_map(|it| it["after"].get("v"));
        values
            .map(|it| it.get("base64").unwrap_or(it).clone())
            .collect()
    };
    assert!(json!(values(&events)) == json!([blob, text, blob]));
    // Rows that a feed skips still count.
    assert_eq!(places(&events), json!([[4, false], [5, false], [7, true]]));
    assert_eq!(
        places(&feed("from=start&tables=small")),
        json!([[3, false], [6, true]])
    );
    let position = events[2]["source"]["position"].as_str().unwrap();
    assert!(json!(values(&feed(&format!("from={position}")))) == json!([2, blob]));
    cluster.wait("the webhook", |_| receiver.has_reached(3));
    assert!(json!(values(&receiver.events())) == json!([1, blob, text, 2, blob]));
    assert_within_small_limit(&cluster);
}

#[test]
fn archive_of_a_large_write_stays_within_the_limit() {
    let dir = scratch::on_disk();
    let path = |name| dir.path().join(name).display().to_string();
    let (url, key) = (format!("file://{}", path("archive")), path("key"));
    assert!(process::run(&["archive", "keygen", &key]).status.success());
    let flags = [
        "-archive",
        &url,
        "-archive-key",
        &key,
        "-archive-pages-int=1s",
        "-archive-verify=1s",
    ];
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[&SMALL[..], &flags].concat());
    let address = &cluster.address(0).to_owned();
    let fill = format!(
        "CREATE TABLE t(v); INSERT INTO t {}",
        series(20_000, "randomblob(4000)")
    );
    let idle_bytes = usage(&cluster, 0).peak_bytes;
    assert!(!post(address, "/db/execute?transaction", &fill).contains("error"));
    let expected = client().snapshot(address).unwrap().bytes;
    cluster.wait("the archive to have the write", |_| {
        drop(std::fs::remove_file(path("restored")));
        let restored = process::run(&["restore", &url, &path("restored"), "--archive-key", &key]);
        let is_equal = std::fs::read(path("restored")).is_ok_and(|bytes| bytes == expected);
        is_equal.then_some(()).ok_or(format!("{restored:?}"))
    });
    // The second of these began after the write was archived.
    let verifications = |it: &ProcessCluster| it.log_text(0).matches("verification passed").count();
    let before = verifications(&cluster);
    cluster.wait("a verification", |cluster| {
        let has_passed = verifications(cluster) >= before + 2;
        has_passed.then_some(()).ok_or_else(String::new)
    });
    let grown_mib = (usage(&cluster, 0).peak_bytes - idle_bytes) / MIB;
    assert!(grown_mib < 60, "the peak grew by {grown_mib} MiB");
    assert_within_small_limit(&cluster);
}
