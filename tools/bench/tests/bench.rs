//! Tests the load generator against real nodes and compares its reports with the database.

use std::process::{Command, Output};

use serde_json::Value;
use wal_tests::certificates::{CertificateAuthority, Files};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::scratch;

fn bench(arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_bench"));
    let output = command.args(arguments).output();
    output.expect("the load generator can be started")
}

fn text(output: &Output) -> String {
    let (out, err) = (&output.stdout, &output.stderr);
    format!(
        "{}{}",
        String::from_utf8_lossy(out),
        String::from_utf8_lossy(err)
    )
}

/// Runs `bench` and parses its output as JSON lines.
fn measured(arguments: &[&str]) -> Vec<Value> {
    let output = bench(arguments);
    assert!(output.status.success(), "{}", text(&output));
    let out = String::from_utf8_lossy(&output.stdout).into_owned();
    let parse = |line: &str| serde_json::from_str(line);
    out.lines()
        .map(|line| parse(line).unwrap_or_else(|error| panic!("{line}: {error}")))
        .collect()
}

fn rows(cluster: &ProcessCluster, table: &str) -> u64 {
    let sql = format!("SELECT count(*) FROM {table}");
    let read = cluster
        .client()
        .query(cluster.address(0), "linearizable", &sql);
    let read = read.unwrap_or_else(|why| panic!("{why}"));
    read[0][0].as_u64().expect("a number of rows")
}

#[test]
fn reported_requests_match_database() {
    let cluster = ProcessCluster::start(1, &Formation::Expect, &[]);
    let url = format!("http://{}", cluster.address(0));
    let run = |more: &[&str]| {
        let mut arguments = vec!["run", "--endpoints", &url, "--json", "--rows", "500"];
        arguments.extend(["--seconds", "0.5", "--warm-up", "0", "--connections", "4"]);
        arguments.extend(more);
        measured(&arguments).remove(0)
    };
    let inserted = run(&["--workload", "insert"]);
    let requests = inserted["requests"].as_u64().expect("a number");
    let there = rows(&cluster, "bench_log");
    assert_eq!(inserted["failed"], 0);
    // Requests in flight at the end may not have been measured.
    assert!((requests..=requests + 4).contains(&there), "{inserted}");
    assert!(inserted["latency_us"]["p50"].as_u64() > Some(0));
    let batched = run(&["--workload", "batch"]);
    let batches = batched["requests"].as_u64().expect("a number");
    let more = rows(&cluster, "bench_log") - there;
    assert!((batches * 100..=(batches + 4) * 100).contains(&more));
    for workload in [
        "update",
        "update-indexed",
        "read-none",
        "read-weak",
        "read-linearizable",
        "read-strong",
        "mixed",
        "large",
        "hrana-insert",
        "hrana-read",
    ] {
        let one = run(&["--workload", workload]);
        assert!(
            one["requests"].as_u64() > Some(0) && one["failed"] == 0,
            "{workload}: {one}"
        );
    }
    assert_eq!(rows(&cluster, "bench_rows"), 500);
}

#[test]
fn tpcb_transactions_match_history() {
    let flags = ["-transaction-idle-timeout", "1m"];
    let cluster = ProcessCluster::start(1, &Formation::Expect, &flags);
    let address = cluster.address(0);
    let arguments = |workload| {
        let mut arguments = vec!["run", "--endpoints", address, "--json", "--rows", "100000"];
        arguments.extend(["--seconds", "0.2", "--warm-up", "0", "--connections", "4"]);
        arguments.extend(["--workload", workload]);
        arguments
    };
    let mut committed = 0;
    for workload in ["tpcb-interactive", "tpcb-batch"] {
        let one = measured(&arguments(workload)).remove(0);
        committed += one["requests"].as_u64().expect("a number");
        assert_eq!(rows(&cluster, "pgbench_history"), committed, "{workload}");
    }
    // A failed step of a batch is a failure, although the request itself succeeds.
    let sql = "CREATE TRIGGER reject BEFORE INSERT ON pgbench_history \
        BEGIN SELECT RAISE(ABORT, 'rejected'); END";
    drop(cluster.client().execute_sql(address, sql));
    let output = bench(&arguments("tpcb-batch"));
    assert!(
        text(&output).contains("requests failed"),
        "{}",
        text(&output)
    );
}

#[test]
fn late_responses_are_measured() {
    let cluster = ProcessCluster::start(1, &Formation::Expect, &[]);
    let url = format!("http://{}", cluster.address(0));
    let mut arguments = vec!["run", "--endpoints", &url, "--json", "--connections", "64"];
    arguments.extend(["--seconds", "0.001", "--warm-up", "0"]);
    let one = measured(&arguments).remove(0);
    // 64 writes cannot complete within one millisecond.
    assert!(one["requests"].as_u64() >= Some(64), "{one}");
    assert!(one["seconds"].as_f64() > Some(0.001), "{one}");
}

#[test]
fn open_loop_limits_rate_and_writes_svg() {
    let cluster = ProcessCluster::start(1, &Formation::Expect, &[]);
    let url = format!("http://{}", cluster.address(0));
    let dir = scratch::on_disk();
    let svg = dir.path().join("load.svg");
    let path = svg.to_str().expect("a path that is text");
    let output = bench(&[
        "run",
        "--endpoints",
        &url,
        "--rate",
        "50",
        "--seconds",
        "2",
        "--warm-up",
        "0",
        "--svg",
        path,
        "--json",
    ]);
    assert!(output.status.success(), "{}", text(&output));
    let one: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    // 100 requests are scheduled, but a stall at the end can prevent some from being sent.
    let requests = one["requests"].as_u64().expect("a number");
    assert!((1..=100).contains(&requests), "{one}");
    let drawn = std::fs::read_to_string(&svg).expect("the SVG file exists");
    assert!(drawn.starts_with("<svg") && drawn.matches("<polyline").count() == 2);
}

#[test]
fn errors_exit_with_failure() {
    let cluster = ProcessCluster::start(1, &Formation::Expect, &[]);
    let url = format!("http://{}", cluster.address(0));
    for (arguments, says) in [
        (
            vec!["run", "--workload", "nothing"],
            "expected one of: insert, batch",
        ),
        (
            vec!["run", "--endpoints", "localhost"],
            "is not http://host:port",
        ),
        (
            vec!["run", "--endpoints", "http://127.0.0.1:1"],
            "127.0.0.1:1",
        ),
        (
            vec!["run", "--endpoints", "https://127.0.0.1:1"],
            "--ca-cert",
        ),
        (vec!["run", "--endpoints", &url, "--seconds=-1"], "seconds"),
    ] {
        let output = bench(&arguments);
        assert!(!output.status.success());
        assert!(text(&output).contains(says), "{}", text(&output));
    }
}

#[test]
fn supports_http1_and_http2_over_tls() {
    let authority = CertificateAuthority::new("load");
    let files = Files::new(&authority);
    files.put(&authority.issue("127.0.0.1"));
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &files.flags());
    cluster.start_node(0);
    let url = format!("https://{}", cluster.address(0));
    let file = files.authority.to_str().expect("a plain name");
    for version in [&[][..], &["--h2"]] {
        let mut arguments = vec!["run", "--endpoints", &url, "--ca-cert", file, "--json"];
        arguments.extend(["--seconds", "0.3", "--warm-up", "0", "--connections", "2"]);
        arguments.extend(version);
        // The harness's client does not trust this CA and cannot wait for readiness, so retry.
        let output = cluster.wait("the node to answer", |_| {
            let output = bench(&arguments);
            let is_done = output.status.success();
            is_done.then_some(()).ok_or_else(|| text(&output))?;
            Ok(output)
        });
        let one: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        assert!(one["requests"].as_u64() > Some(0), "{one}");
    }
}

#[test]
fn compare_alternates_between_clusters() {
    let cluster = ProcessCluster::start(1, &Formation::Expect, &[]);
    let url = format!("http://{}", cluster.address(0));
    let output = bench(&[
        "compare",
        "--a",
        &url,
        "--b",
        &url,
        "--rounds",
        "2",
        "--seconds",
        "0.3",
        "--warm-up",
        "0",
        "--connections",
        "2",
    ]);
    let text = text(&output);
    assert!(output.status.success(), "{text}");
    let turns = text.lines().filter_map(|line| line.split(' ').next());
    let turns: Vec<&str> = turns.take(4).collect();
    assert_eq!(turns, ["A", "B", "B", "A"]);
    assert!(text.contains("medians of 2 pairs"), "{text}");
}

#[test]
fn baselines_run_without_node() {
    let dir = scratch::on_disk();
    let path = dir.path().to_str().expect("a path that is text");
    let output = bench(&["floors", "--dir", path, "--seconds", "0.2"]);
    let text = text(&output);
    assert!(output.status.success(), "{text}");
    for what in ["fdatasync", "SQLite FULL", "SQLite OFF", "HTTP echo at 512"] {
        assert!(text.contains(what), "{text}");
    }
    let left = std::fs::read_dir(dir.path()).expect("it is there").count();
    assert_eq!(left, 0, "temporary files must be removed");
}

#[test]
fn cluster_command_reports_every_row() {
    let rows = measured(&["cluster", "--seconds", "0.2", "--rows", "500", "--json"]);
    let names: Vec<&str> = rows.iter().filter_map(|row| row["row"].as_str()).collect();
    assert!(names.len() >= 15, "{names:?}");
    for row in rows.iter().filter(|row| row["row"].is_string()) {
        assert_eq!(row["measured"]["failed"], 0, "{row}");
    }
    assert!(rows[0]["fdatasync_us"]["p50"].as_u64() > Some(0));
    let compared = rows.iter().filter(|row| row["server"].is_string());
    let failures: Vec<_> = compared.map(|row| &row["measured"]["failed"]).collect();
    assert_eq!(
        failures, [0; 11],
        "every baseline server must run without failures"
    );
}

#[test]
fn replicated_bytes_are_close_to_sql_size() {
    let rows = measured(&[
        "bytes",
        "--json",
        "--seconds",
        "0.5",
        "--rows",
        "5000",
        "--connections",
        "1,16",
    ]);
    assert_eq!(rows.len(), 12);
    for row in &rows {
        let of = |name: &str| row[name].as_f64().expect("a number");
        assert!(of("encoded") < of("pages") / 4.0, "{row}");
        // A small table splits its pages more often than a large one.
        assert!(of("encoded") < 4.0 * of("sql"), "{row}");
        assert!(
            of("encoded") < of("entry") && of("entry") < of("log"),
            "{row}"
        );
        assert!(of("sent") > of("entry") / 2.0, "{row}");
    }
}

#[test]
fn pair_command_compares_two_binaries_and_draws_a_chart() {
    let dir = scratch::on_disk();
    let chart = dir.path().join("chart.svg");
    let binary = wal_tests::process::binary();
    let (binary, chart_name) = (binary.to_str().unwrap(), chart.to_str().unwrap());
    let workloads = "read-weak,insert-all,update-all,delete-indexed,join,scan-plain,rtt-read";
    let sizes = ["--rounds", "1", "--seconds", "0.2", "--rows", "500"];
    let files = ["pair", "--a", binary, "--b", binary, "--chart", chart_name];
    let output = bench(&[&files[..], &sizes, &["--workloads", workloads]].concat());
    let text = text(&output);
    assert!(output.status.success(), "{text}");
    assert_eq!(text.matches("x |").count(), 7, "{text}");
    let chart = std::fs::read_to_string(chart).unwrap();
    for name in ["weak reads", "UPDATE of every row", "20 ms round trip"] {
        assert!(chart.contains(name), "{chart}");
    }
    assert!(
        !chart.contains("plain SQLite"),
        "a baseline is not a result"
    );
}

#[test]
fn mount_command_reports_every_workload() {
    if !wal_tests::mount::Mount::is_available() {
        return;
    }
    let binary = wal_tests::process::binary().to_str().unwrap();
    let sizes = ["--rounds", "1", "--seconds", "0.1", "--rows", "500"];
    let output = bench(&[&["mount", "--binary", binary][..], &sizes].concat());
    let text = text(&output);
    assert!(output.status.success(), "{text}");
    assert_eq!(text.matches("/s |").count(), 12, "{text}");
}

#[test]
fn zones_command_verifies_its_row() {
    let binary = wal_tests::process::binary().to_str().unwrap();
    let output = bench(&[
        "zones",
        "--binary",
        binary,
        "--rounds=1",
        "--seconds=1",
        "--clients=4",
        "--workloads=transfer-concurrent",
    ]);
    let text = text(&output);
    if text.contains("install PostgreSQL") {
        return println!("skipped: PostgreSQL is not installed");
    }
    assert!(output.status.success(), "{text}");
    assert_eq!(text.matches("/s |").count(), 3, "{text}");
}
