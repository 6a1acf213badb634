//! A node whose log cannot be written, or that nobody reads, starts, serves and stops all the same.

use std::fs::{File, OpenOptions, remove_file};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{OpenOptionsExt, symlink};
use std::path::Path;

use rustix::fs::{CWD, Mode, mkfifoat};
use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};

/// Starts a node that logs to what `make` puts in the place of its log, and uses it. What `make`
/// returns is dropped once the node runs.
#[track_caller]
fn assert_serves_without_log<T>(make: impl FnOnce(&Path) -> T) {
    let flags = ["-log-level", "debug"];
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &flags);
    let log = cluster.log_file(0).to_owned();
    let made = make(&log);
    cluster.start_node(0);
    // Nobody may try to read it: that would never end.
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

/// Makes a pipe, and opens both of its ends.
fn pipe(path: &Path) -> File {
    mkfifoat(CWD, path, Mode::RUSR | Mode::WUSR).unwrap();
    let mut both = OpenOptions::new();
    both.read(true).write(true);
    both.custom_flags(libc::O_NONBLOCK).open(path).unwrap()
}

#[test]
fn a_node_outlives_the_reader_of_its_log() {
    assert_serves_without_log(pipe);
}

#[test]
fn a_node_does_not_wait_for_the_reader_of_its_log() {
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
fn a_node_outlives_a_full_disk_under_its_log() {
    assert_serves_without_log(|path| symlink("/dev/full", path).unwrap());
}

#[test]
fn slow_calls_are_logged_as_json_and_without_their_parameters() {
    let flags = ["-log-format", "json", "-log-slow", "20ms"];
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &flags);
    let slow = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 300000)\n\
                SELECT ?, count(*) FROM n UNION ALL SELECT 1, 2";
    for (sql, parameter) in [("SELECT ?", "quick"), (slow, "secret")] {
        let body = json!([[sql, parameter]]).to_string();
        let client = cluster.client();
        let answer = client.post(
            cluster.address(0),
            "/db/query",
            "application/json",
            body.as_bytes(),
        );
        assert!(answer.unwrap().body.contains(parameter));
    }
    cluster.wait_log(0, "WITH n(i)");
    assert!(cluster.stop(0).success());
    let log = cluster.log_text(0);
    assert!(!log.contains("secret") && !log.contains("quick"), "{log}");
    let lines = log.lines().map(serde_json::from_str::<Value>);
    let lines: Vec<Value> = lines.collect::<Result<_, _>>().expect("each line is JSON");
    // On a busy machine the first one is slow too.
    let call = lines.iter().rfind(|line| line["message"] == "a slow call");
    let call = call.unwrap_or_else(|| panic!("{log}"));
    assert_eq!(
        (&call["rows"], &call["outcome"]),
        (&json!(2), &json!("answered"))
    );
    assert!(call["milliseconds"].as_u64() >= Some(20), "{call}");
    let sql = call["sql"].as_str().unwrap();
    assert!(sql.starts_with("WITH n(i)") && !sql.contains('\n'), "{sql}");
}
