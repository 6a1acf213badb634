//! Log output. A node must start, serve and stop even if its log is unwritable or never read.

use std::fs::{File, OpenOptions, remove_file};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{OpenOptionsExt, symlink};
use std::path::Path;

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};

/// Starts a node whose log file is whatever `make` creates at that path, and runs requests against
/// it. The result of `make` is dropped once the node has started.
#[track_caller]
fn assert_serves_without_log<T>(make: impl FnOnce(&Path) -> T) {
    let flags = ["-log-level", "debug"];
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &flags);
    let log = cluster.log_file(0).to_owned();
    let made = make(&log);
    cluster.start_node(0);
    // Unlink the file so that the harness cannot read it, which would block forever.
    remove_file(log).unwrap();
    drop(made);
    cluster.wait_ready(0);
    let address = cluster.address(0);
    for sql in ["CREATE TABLE t(v)", "INSERT INTO t VALUES(1)"] {
        let _ = cluster.client().execute_sql(address, sql).expect_success();
    }
    let rows = cluster
        .client()
        .query(address, "strong", "SELECT v FROM t")
        .unwrap();
    assert_eq!(rows, [[json!(1)]]);
    assert!(cluster.stop(0).success());
}

/// Creates a FIFO and opens it for both reading and writing.
fn pipe(path: &Path) -> File {
    let created = std::process::Command::new("mkfifo").arg(path).status();
    assert!(created.unwrap().success());
    let mut both = OpenOptions::new();
    both.read(true).write(true);
    both.custom_flags(libc::O_NONBLOCK).open(path).unwrap()
}

#[test]
fn node_survives_closed_log_pipe() {
    assert_serves_without_log(pipe);
}

#[test]
fn node_does_not_block_on_full_log_pipe() {
    let mut stuck = None;
    assert_serves_without_log(|path| {
        let mut pipe = pipe(path);
        let full = loop {
            if let Err(error) = pipe.write(&[b'\n'; 4096]) {
                break error;
            }
        };
        assert_eq!(full.kind(), ErrorKind::WouldBlock);
        stuck = Some(pipe);
    });
    drop(stuck);
}

#[test]
fn node_survives_full_log_disk() {
    assert_serves_without_log(|path| symlink("/dev/full", path).unwrap());
}

#[test]
fn slow_request_log_has_literals_only_on_request() {
    for literals in [false, true] {
        let flags = ["-log-slow=1ns", &format!("-log-slow-literals={literals}")];
        let cluster = ProcessCluster::start(1, &Formation::Join, &flags);
        let address = cluster.address(0);
        for sql in [
            "SELECT 'secret' /* secret */",
            "SELECT 1 = secret",
            "SELECT 1 AS last",
        ] {
            let _ = cluster.client().query(address, "weak", sql);
            let _ = wal_tests::hrana::Stream::new().execute(address, sql);
        }
        cluster.wait_log(0, "AS last");
        let log = cluster.log_text(0);
        let count = |text| {
            log.lines()
                .filter(|it| it.contains("slow request") && it.contains(text))
                .count()
        };
        assert_eq!(count("secret"), if literals { 4 } else { 0 }, "{log}");
        assert_eq!(count("SQLITE_ERROR"), 2, "{log}");
    }
}

#[test]
fn slow_request_log_quotes_and_shortens_the_statement_that_failed() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &["-log-slow=1ns"]);
    let long = format!("SELECT missing{} FROM t", ", \u{e9}".repeat(1000));
    let requests = ["SELECT 1", &long].map(|it| json!({"type": "execute", "stmt": {"sql": it}}));
    let (body, client) = (
        json!({ "requests": requests }).to_string(),
        cluster.client(),
    );
    client
        .post(
            cluster.address(0),
            "/v2/pipeline",
            "application/json",
            body.as_bytes(),
        )
        .unwrap();
    cluster.wait_log(0, "statement=2 sql=\"SELECT missing, ");
    cluster.wait_log(0, "...\" outcome=SQLITE_ERROR");
}

#[test]
fn slow_request_log_is_json_without_parameters() {
    let flags = ["-log-format", "json", "-log-slow", "20ms"];
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &flags);
    let slow = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 300000)\n\
                SELECT ?, count(*) FROM n UNION ALL SELECT 1, 2";
    for (sql, parameter) in [("SELECT ?", "quick"), (slow, "secret")] {
        let body = json!([[""], ["SELECT 1 WHERE 0"], [sql, parameter]]).to_string();
        let client = cluster.client();
        let response = client.post(
            cluster.address(0),
            "/db/query",
            "application/json",
            body.as_bytes(),
        );
        assert!(response.unwrap().body.contains(parameter));
    }
    cluster.wait_log(0, "WITH n(i)");
    assert!(cluster.stop(0).success());
    let log = cluster.log_text(0);
    assert!(!log.contains("secret") && !log.contains("quick"), "{log}");
    let lines = log.lines().map(serde_json::from_str::<Value>);
    let lines: Vec<Value> = lines.collect::<Result<_, _>>().expect("each line is JSON");
    // Take the last match: on a busy machine the first request may be slow too.
    let record = lines.iter().rfind(|line| line["message"] == "slow request");
    let record = record.unwrap_or_else(|| panic!("{log}"));
    assert_eq!(
        (&record["rows"], &record["outcome"]),
        (&json!(2), &json!("ok"))
    );
    assert!(record["milliseconds"].as_u64() >= Some(20), "{record}");
    let sql = record["sql"].as_str().unwrap();
    assert!(sql.starts_with("WITH n(i)") && !sql.contains('\n'), "{sql}");
}

#[test]
fn startup_ends_with_the_addresses_and_names_no_raft_id() {
    let cluster = ProcessCluster::start(2, &Formation::Join, &[]);
    for node in 0..2 {
        cluster.wait_log(
            node,
            "TLS: off (--http-cert), users: off (--auth), backups: off",
        );
        let log = cluster.log_text(node);
        let console = format!("console: http://{}/console/", cluster.address(node));
        assert!(
            log.contains(&format!("node node{} is ready", node + 1)),
            "{log}"
        );
        assert!(log.contains(&console), "{log}");
        let mut leaders = log.split("leader=\"").skip(1);
        assert!(leaders.all(|rest| rest.starts_with("node")), "{log}");
    }
}
