//! Invalid requests, command lines and data directories produce clear errors and no side effects.

use std::fs::OpenOptions;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};

use serde_json::json;
use wal_tests::client::Outcome;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::process;
use wal_tests::scratch;
use wal_tests::seed::{Random, seed};

/// Starts one node with a table of three rows.
fn node(flags: &[&str]) -> ProcessCluster {
    let cluster = ProcessCluster::start(1, &Formation::Join, flags);
    let statements = json!([
        "CREATE TABLE t(a, b)",
        "INSERT INTO t VALUES(1, 1), (2, 2), (3, 3)"
    ]);
    let _ = cluster
        .client()
        .execute(cluster.address(0), &statements)
        .expect_success();
    cluster
}

/// Asserts that the table still has three rows and is writable.
#[track_caller]
fn assert_unharmed(cluster: &ProcessCluster) {
    let address = cluster.address(0);
    let rows = cluster
        .client()
        .query(address, "strong", "SELECT count(*) FROM t")
        .unwrap();
    assert_eq!(rows[0][0], json!(3));
    let _ = cluster
        .client()
        .execute_sql(address, "UPDATE t SET b = b + 1")
        .expect_success();
    cluster.assert_healthy_logs();
}

#[test]
fn malformed_bodies_return_400() {
    let cluster = node(&[]);
    for endpoint in ["/db/execute", "/db/query", "/db/request"] {
        for (body, expected) in [
            ("garbage", "invalid JSON body"),
            ("", "invalid JSON body"),
            ("[\"INSERT INTO t VALUES(9, 9)\"", "invalid JSON body"),
            ("{}", "invalid request"),
            ("[1]", "invalid request"),
            ("[[]]", "invalid request"),
            ("[]", "no statements"),
        ] {
            let response = cluster.client().post(
                cluster.address(0),
                endpoint,
                "application/json",
                body.as_bytes(),
            );
            let response = response.unwrap();
            assert_eq!(
                (response.status, response.body.trim_end()),
                (400, expected),
                "{endpoint} {body}"
            );
        }
    }
    let bytes = b"[\"INSERT INTO t VALUES('\xff\xfe', 9)\", \"x\"";
    let response =
        cluster
            .client()
            .post(cluster.address(0), "/db/execute", "application/json", bytes);
    assert_eq!(response.unwrap().status, 400);
    assert_unharmed(&cluster);
}

#[test]
fn failed_statements_report_errors_in_results() {
    let cluster = node(&[]);
    for (statement, expected) in [
        (json!(["INSERT INTO nope VALUES(1)"]), "no such table: nope"),
        (
            json!(["INSERT INTO t VALUES(?, ?)", 1]),
            "not enough args to execute query: want 2 got 1",
        ),
        (
            json!(["INSERT INTO t VALUES(1)"]),
            "table t has 2 columns but 1 values were supplied",
        ),
        (json!(["blah"]), "near \"blah\": syntax error"),
    ] {
        let response = cluster
            .client()
            .execute(cluster.address(0), &json!([statement]));
        let Outcome::Completed(response) = response else {
            panic!("{statement}: {response:?}")
        };
        assert_eq!(response.error(), Some(expected), "{statement}");
    }
    assert_unharmed(&cluster);
}

#[test]
fn query_endpoint_rejects_writes() {
    let cluster = node(&[]);
    for level in ["none", "weak", "linearizable", "strong"] {
        for sql in [
            "DELETE FROM t",
            "CREATE TABLE u(x)",
            "INSERT INTO t VALUES(9, 9) RETURNING a",
        ] {
            let response = cluster
                .client()
                .query(cluster.address(0), level, sql)
                .unwrap_err();
            let expected = "attempt to change database via query operation";
            assert!(response.contains(expected), "{level} {sql}: {response}");
        }
    }
    assert_unharmed(&cluster);
}

#[test]
fn oversized_body_returns_413() {
    let cluster = node(&["-http-max-body", "4096"]);
    let large = format!("[\"INSERT INTO t VALUES(9, '{}')\"]", "x".repeat(10_000));
    let response = cluster.client().post(
        cluster.address(0),
        "/db/execute",
        "application/json",
        large.as_bytes(),
    );
    assert_eq!(response.unwrap().status, 413);
    assert_unharmed(&cluster);
}

#[test]
fn invalid_command_line_is_rejected_without_side_effects() {
    let dir = scratch::on_disk();
    let data = dir.path().join("data");
    let data = data.to_str().unwrap();
    for (arguments, expected) in [
        (
            vec!["serve", "-raft-adr", "localhost:1", data],
            "unknown flag --raft-adr",
        ),
        (
            vec!["serve", "-raft-adr", "localhost:1", data],
            "did you mean --raft-addr?",
        ),
        (vec!["-nodeid", "1", data], "did you mean --node-id?"),
        (
            vec![data, "-fk"],
            "arguments after data directory (-fk) are not accepted",
        ),
        (vec!["serve", "-fk"], "data directory path is required"),
        (
            vec!["-http-addr", "localhost:4002", data],
            "HTTP and Raft addresses must differ",
        ),
        (
            vec!["-raft-addr", "0.0.0.0:4002", data],
            "advertised Raft address is not routable",
        ),
        (vec!["-raft-addr", "0.0.0.0:4002", data], "-cluster-key"),
        (vec!["-raft-addr", "192.0.2.1:4002", data], "-cluster-key"),
        (vec!["-join", "nowhere:port", data], "invalid join address"),
    ] {
        let output = process::run(&arguments);
        let shown = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {shown}");
        assert!(shown.contains(expected), "{arguments:?}: {shown}");
    }
    assert!(
        !dir.path().join("data").exists(),
        "the data directory was created"
    );
}

#[test]
fn directory_with_other_files_needs_serve_and_keeps_its_mode() {
    let mut cluster = ProcessCluster::prepare(2, &Formation::Join, &[]);
    let [shared, empty] = [0, 1].map(|node| cluster.data_dir(node).to_owned());
    for dir in [&shared, &empty] {
        std::fs::create_dir_all(dir).unwrap();
        std::fs::set_permissions(dir, PermissionsExt::from_mode(0o755)).unwrap();
    }
    std::fs::write(shared.join("schema.rb"), "").unwrap();
    // The missing file ends a command line that is taken for `serve`.
    let bare = |dir: &Path| {
        let mut command = std::process::Command::new(process::binary());
        command.current_dir(dir.parent().unwrap());
        command.env("WALLABY_CONFIG", "missing.toml");
        let output = command.arg(dir.file_name().unwrap()).output().unwrap();
        String::from_utf8(output.stderr).unwrap()
    };
    assert!(bare(&shared).contains("has other files"));
    assert!(bare(&empty).contains("missing.toml"));

    cluster.start_node(0);
    cluster.start_node(1);
    cluster.wait_ready(0);
    cluster.wait_ready(1);
    let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(&shared), mode(&empty)), (0o755, 0o700));
    for entry in std::fs::read_dir(&shared).unwrap() {
        let path = entry.unwrap().path();
        let is_private = mode(&path).trailing_zeros() >= 6;
        assert!(is_private || path.ends_with("schema.rb"), "{path:?}");
    }
    assert!(bare(&shared).contains("missing.toml"));
}

#[test]
fn variable_never_loses_silently_against_the_file_of_another() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let (host, file) = (
        cluster.address(0),
        cluster.data_dir(0).with_file_name("a.toml"),
    );
    let run = |settings: &str, (name, value): (&str, &str), flags: &[&str]| {
        std::fs::write(&file, format!("host = ['{host}']\n{settings}")).unwrap();
        let mut command = std::process::Command::new(process::binary());
        command.env("WALLABY_CONFIG", &file).env(name, value);
        command
            .args(["shell", "SELECT 1"])
            .args(flags)
            .output()
            .unwrap()
    };
    for (settings, variable) in [
        ("", ("WALLABY_HOST", "secret:1")),
        ("database = 'default'", ("WALLABY_DATABASE", "secret")),
        ("user = 'a:secret'", ("WALLABY_USER", "b:secret")),
        ("token = 'secret-1'", ("WALLABY_TOKEN", "secret-2")),
        ("token = 'secret'", ("WALLABY_USER", "b:secret")),
    ] {
        let output = run(settings, variable, &[]);
        let error = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{variable:?}: {error}");
        assert!(
            error.contains(variable.0) && !error.contains("secret"),
            "{error}"
        );
    }
    // The variable agrees, adds a setting, or is outranked by the command line.
    for (variable, flags) in [
        (("WALLABY_HOST", host), &[][..]),
        (("WALLABY_DATABASE", "default"), &[]),
        (("WALLABY_HOST", ":"), &["--host", host]),
        (("WALLABY_HOST", ":"), &["--config", file.to_str().unwrap()]),
    ] {
        let output = run("", variable, flags);
        assert_eq!(output.stdout, b"1\n", "{output:?}");
    }
}

#[test]
fn file_as_data_directory_is_rejected() {
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &[]);
    std::fs::write(cluster.data_dir(0), b"in the way").unwrap();
    cluster.start_node(0);
    assert_eq!(cluster.wait_end(0).code(), Some(2));
    let message = cluster.log_text(0);
    assert!(
        message.contains("node1 is a file, not a data directory"),
        "{message}"
    );
    assert_eq!(std::fs::read(cluster.data_dir(0)).unwrap(), b"in the way");
}

#[test]
fn node_exits_on_failure_after_finding_its_cluster() {
    let mut cluster = ProcessCluster::prepare(2, &Formation::Join, &[]);
    // The second node serves HTTP while it waits for the node that it joins.
    cluster.start_node(1);
    cluster.wait_log(1, "looking for a cluster");
    std::fs::write(cluster.data_dir(1).join("log"), b"in the way").unwrap();
    cluster.start_node(0);
    assert_eq!(cluster.wait_end(1).code(), Some(1));
    let log = cluster.log_text(1);
    assert!(
        log.contains("out of service") && log.contains("log"),
        "{log}"
    );
    cluster.wait_ready(0);
    cluster.assert_healthy_logs();
}

#[test]
fn invalid_cluster_key_is_rejected() {
    let dir = scratch::on_disk();
    let key = dir.path().join("key");
    let key = key.to_str().unwrap();
    assert!(process::run(&["keygen", key]).status.success());
    let first = std::fs::read(key).unwrap();
    assert_eq!(
        process::run(&["keygen", key]).status.code(),
        Some(1),
        "a key was overwritten"
    );
    assert_eq!(std::fs::read(key).unwrap(), first);

    std::fs::write(key, "not a key").unwrap();
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &["-cluster-key", key]);
    cluster.start_node(0);
    assert_eq!(cluster.wait_end(0).code(), Some(1));
    assert!(cluster.log_text(0).contains(key), "{}", cluster.log_text(0));
}

/// Returns the log segments of the node in order.
fn segments(cluster: &ProcessCluster) -> Vec<PathBuf> {
    let files = std::fs::read_dir(cluster.data_dir(0).join("log")).unwrap();
    let mut files: Vec<PathBuf> = files.map(|file| file.unwrap().path()).collect();
    files.retain(|file| !file.ends_with("lock"));
    files.sort();
    files
}

/// Returns the last written segment and its used length in bytes.
fn newest_segment(cluster: &ProcessCluster) -> (PathBuf, usize) {
    let used = |file: PathBuf| {
        let bytes = std::fs::read(&file).unwrap();
        let used = bytes
            .iter()
            .rposition(|&byte| byte != 0)
            .map_or(0, |last| last + 1);
        (file, used)
    };
    let found = segments(cluster)
        .into_iter()
        .map(used)
        .rfind(|(_, used)| *used > 0);
    found.expect("a node that has written has a segment")
}

#[test]
fn mid_log_corruption_blocks_startup_until_repaired() {
    let mut random = Random::new(seed());
    let mut cluster = node(&[]);
    for row in 0..50 {
        let insert = format!("INSERT INTO t VALUES({row}, randomblob(1000))");
        let _ = cluster
            .client()
            .execute_sql(cluster.address(0), &insert)
            .expect_success();
    }
    let _ = cluster
        .client()
        .execute_sql(cluster.address(0), "DELETE FROM t WHERE b > 9")
        .expect_success();
    cluster.kill(0);
    let (segment, used) = newest_segment(&cluster);
    for _ in 0..3 {
        // Many synced records follow this offset, so the corruption cannot be a torn write.
        let offset = (used / 4 + random.below(used / 2)) as u64;
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .open(&segment)
            .unwrap();
        let mut bytes = [0; 16];
        file.read_exact_at(&mut bytes, offset).unwrap();
        file.write_all_at(&bytes.map(|byte| !byte), offset).unwrap();
        cluster.start_node(0);
        let status = cluster.wait_end(0);
        let log = cluster.log_text(0);
        let name = segment.file_name().unwrap().to_str().unwrap();
        assert_eq!(
            status.code(),
            Some(1),
            "corruption at {offset} of {used}: {log}"
        );
        assert!(
            log.contains(name) && log.contains("restore a backup"),
            "corruption at {offset}: {log}"
        );
        file.write_all_at(&bytes, offset).unwrap();
    }
    cluster.start_node(0);
    cluster.wait_ready(0);
    assert_unharmed(&cluster);
}

#[test]
fn garbage_after_last_synced_record_is_discarded() {
    let mut random = Random::new(seed());
    let mut cluster = node(&[]);
    for bytes in [1, 100, 5000] {
        cluster.kill(0);
        let (segment, used) = newest_segment(&cluster);
        let garbage: Vec<u8> = (0..bytes)
            .map(|_| random.bits().to_le_bytes()[0] | 1)
            .collect();
        let file = OpenOptions::new().write(true).open(&segment).unwrap();
        // Simulate a torn write at the offset of the next record.
        file.write_all_at(&garbage, used.next_multiple_of(8) as u64)
            .unwrap();
        cluster.start_node(0);
        cluster.wait_ready(0);
        assert_unharmed(&cluster);
    }
}

#[test]
fn node_from_another_cluster_cannot_join() {
    let one = node(&[]);
    let mut other = node(&[]);
    assert!(other.stop(0).success());
    let raft = one
        .client()
        .json(one.address(0), "/status?key=cluster.addr")
        .unwrap();
    let arguments = other.arguments(0);
    let last = arguments.len() - 1;
    arguments.splice(
        last..last,
        ["-join".to_owned(), raft.as_str().unwrap().to_owned()],
    );
    other.start_node(0);
    assert_eq!(other.wait_end(0).code(), Some(1), "{}", other.log_text(0));
    let log = other.log_text(0);
    assert!(log.contains("this node belongs to cluster"), "{log}");
    assert_unharmed(&one);
    let nodes = one
        .client()
        .json(one.address(0), "/nodes?nonvoters")
        .unwrap();
    assert_eq!(nodes.as_object().unwrap().len(), 1, "{nodes}");
    other.assert_healthy_logs();
}

#[test]
fn duplicate_node_id_is_reported_in_readyz() {
    let mut cluster = ProcessCluster::prepare(3, &Formation::Join, &[]);
    cluster.arguments(2)[1] = "node2".to_owned();
    for node in 0..2 {
        cluster.start_node(node);
        cluster.wait_ready(node);
    }
    cluster.start_node(2);
    cluster.wait("the reason in /readyz", |cluster| {
        let asked = cluster.client().get(cluster.address(2), "/readyz");
        let response = asked.map_err(|error| error.to_string())?;
        let has_reason = response.body.contains("use a different --node-id");
        match response.status {
            503 if has_reason => Ok(()),
            _ => Err(response.body),
        }
    });
    cluster.kill(2);
    cluster.wait_ready(0);
    cluster.wait_ready(1);
}

#[test]
fn locked_data_directory_error_names_the_process() {
    let mut cluster = ProcessCluster::prepare(2, &Formation::Join, &[]);
    cluster.start_node(0);
    cluster.wait_ready(0);
    let used = cluster.data_dir(0).display().to_string();
    *cluster.arguments(1).last_mut().unwrap() = used;
    cluster.arguments(1)[1] = "node1".to_owned();
    cluster.start_node(1);
    assert!(!cluster.wait_end(1).success());
    let message = cluster.log_text(1);
    let named = format!("is in use by process {};", cluster.process_id(0));
    assert!(message.contains(&named), "{message}");
}
