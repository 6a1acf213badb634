//! The health model: every node reports the same problems in `/status`, `wallaby status` and
//! `/metrics`.

use std::net::TcpListener;
use std::path::Path;

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::process::run;
use wal_tests::scratch;
use wallaby_runtime::health::checks::Check;

/// Sets or removes a flag for the next start of a node.
pub(super) fn set_flag(cluster: &mut ProcessCluster, node: usize, flag: &str, value: Option<&str>) {
    let arguments = cluster.arguments(node);
    if let Some(at) = arguments.iter().position(|it| it == flag) {
        arguments.drain(at..at + 2);
    }
    if let Some(value) = value {
        arguments.splice(0..0, [flag.to_owned(), value.to_owned()]);
    }
}

pub(super) fn restart_with(
    cluster: &mut ProcessCluster,
    node: usize,
    flag: &str,
    value: Option<&str>,
) {
    assert!(cluster.stop(node).success());
    set_flag(cluster, node, flag, value);
    cluster.start_node(node);
    cluster.wait_ready(node);
}

/// Runs a command against a node, and returns its exit status and output.
fn command(cluster: &ProcessCluster, node: usize, words: &[&str]) -> (Option<i32>, String) {
    let output = run(&[words, &["-host", cluster.address(node)]].concat());
    (
        output.status.code(),
        String::from_utf8(output.stdout).unwrap(),
    )
}

/// Severity, check and node.
type Expected<'a> = [&'a str; 3];

fn lists(health: &Value, expected: &[Expected<'_>]) -> Result<(), String> {
    let problems = health["problems"].as_array().ok_or("no problem list")?;
    let found = problems.iter().map(|problem| {
        for key in ["cause", "remedy"] {
            assert_ne!(problem[key].as_str().unwrap(), "", "{problem}");
        }
        ["severity", "check", "node"].map(|key| problem[key].as_str().unwrap())
    });
    let status = expected.first().map_or("ok", |worst| worst[0]);
    let is_equal = found.eq(expected.iter().copied()) && health["status"] == status;
    is_equal.then_some(()).ok_or(health.to_string())
}

/// Whether a node shows exactly these problems in every form. Returns the text of `wallaby status`.
fn shows(
    cluster: &ProcessCluster,
    node: usize,
    expected: &[Expected<'_>],
) -> Result<String, String> {
    let (client, address) = (cluster.client(), cluster.address(node));
    // First, because `wallaby status` makes the node poll its peers.
    lists(&client.json(address, "/status")?["health"], expected)?;
    let metrics = client.get(address, "/metrics").unwrap().body;
    let (json_exit, json) = command(cluster, node, &["status", "-strict", "--json"]);
    lists(&serde_json::from_str(&json).unwrap(), expected)?;
    let (exit, text) = command(cluster, node, &["status", "-strict"]);
    let has_all = expected.iter().all(|[severity, check, node]| {
        let labels = format!(r#"check="{check}",member="{node}",severity="{severity}""#);
        metrics.contains(&format!("wallaby_health_problem{{{labels}}} 1\n"))
            && text
                .replace(": not ", ": ")
                .contains(&format!("{severity}: {check} on {node}\n"))
    });
    let agrees = [exit, json_exit] == [Some(i32::from(!expected.is_empty())); 2]
        && metrics.contains("wallaby_health_status 0\n") == expected.is_empty();
    let failure = format!("{exit:?} {json_exit:?}\n{text}\n{metrics}");
    (has_all && agrees).then_some(text).ok_or(failure)
}

/// Waits until every running node shows exactly these problems.
#[track_caller]
pub(super) fn wait_problems(cluster: &mut ProcessCluster, expected: &[Expected<'_>]) -> String {
    wait_problems_led_by(cluster, None, expected)
}

/// Like `wait_problems`, but also moves leadership to `leader`, repeatedly if a busy machine causes
/// elections.
#[track_caller]
fn wait_problems_led_by(
    cluster: &mut ProcessCluster,
    leader: Option<usize>,
    expected: &[Expected<'_>],
) -> String {
    cluster.wait(&format!("the problems {expected:?}"), |cluster| {
        if let Some(leader) = leader.filter(|it| cluster.leader() != Some(*it)) {
            command(
                cluster,
                leader,
                &["leader", "move", &format!("node{}", leader + 1)],
            );
        }
        let nodes = (0..cluster.size()).filter(|node| cluster.serving(*node));
        nodes.map(|node| shows(cluster, node, expected)).collect()
    })
}

fn archive_url(dir: &Path) -> String {
    format!("file://{}/archive", dir.display())
}

#[test]
fn hung_member_and_lost_quorum_are_reported() {
    let mut cluster = ProcessCluster::start(3, &Formation::Join, &[]);
    wait_problems(&mut cluster, &[]);
    cluster.pause(2);
    let hung = ["warning", "unreachable", "node3"];
    wait_problems(&mut cluster, &[hung]);
    cluster.kill(1);
    let lost = [
        ["critical", "leader", "node1"],
        ["warning", "unreachable", "node2"],
        hung,
    ];
    let text = wait_problems(&mut cluster, &lost);
    assert!(text.contains("2 of the 3 voters"), "{text}");
    // A restarted node has never heard from the others.
    cluster.kill(0);
    cluster.start_node(0);
    wait_problems(&mut cluster, &lost);
    cluster.resume(2);
    cluster.start_node(1);
    wait_problems(&mut cluster, &[]);
}

#[test]
fn node_without_cluster_is_unhealthy() {
    let mut cluster = ProcessCluster::prepare(3, &Formation::Expect, &[]);
    cluster.start_node(0);
    wait_problems(&mut cluster, &[["critical", "service", "node1"]]);
}

#[test]
fn blocked_checkpoints_are_reported_by_every_node_and_logged_once() {
    let mut cluster = ProcessCluster::start(3, &Formation::Join, &["-raft-snap-wal-size", "65536"]);
    let (client, address) = (cluster.client().clone(), cluster.address(0).to_owned());
    let write = |sql| drop(client.execute_sql(&address, sql).expect_success());
    write("CREATE TABLE t(v)");
    let _ = cluster.wait_converged();
    let reader = rusqlite::Connection::open(cluster.data_dir(1).join("db.sqlite")).unwrap();
    reader.execute_batch("BEGIN; SELECT * FROM t;").unwrap();
    for _ in 0..20 {
        write("INSERT INTO t VALUES(randomblob(50000))");
    }
    let text = wait_problems(&mut cluster, &[["warning", "checkpoint", "node2"]]);
    assert!(
        text.contains(&format!("process {}", std::process::id())),
        "{text}"
    );
    drop(reader);
    wait_problems(&mut cluster, &[]);
    let log = cluster.log_text(1);
    for message in ["health check failed", "health check recovered"] {
        assert_eq!(log.matches(message).count(), 1, "{log}");
    }
}

#[test]
fn warning_of_a_blocked_request_ends_with_its_reader_although_writes_continue() {
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let (client, address) = (cluster.client().clone(), cluster.address(0).to_owned());
    let write = |sql| drop(client.execute_sql(&address, sql).expect_success());
    let is_blocked = || {
        client
            .get(&address, "/status")
            .unwrap()
            .body
            .contains("is blocking")
    };
    write("CREATE TABLE t(v)");
    let reader = rusqlite::Connection::open(cluster.data_dir(0).join("db.sqlite")).unwrap();
    reader.execute_batch("BEGIN; SELECT * FROM t;").unwrap();
    write("INSERT INTO t VALUES(1)");
    assert_eq!(client.post(&address, "/reap", "", b"").unwrap().status, 500);
    assert!(is_blocked());
    drop(reader);
    cluster.wait("the warning to end", |_| {
        // This keeps the writer busy, but the WAL too short for a checkpoint of its own.
        write("DELETE FROM t");
        std::thread::sleep(std::time::Duration::from_millis(300));
        (!is_blocked()).then_some(()).ok_or("blocked".to_owned())
    });
}

#[test]
fn missing_or_different_archive_flag_is_reported() {
    let dir = scratch::on_disk();
    let url = archive_url(dir.path());
    let mut cluster = ProcessCluster::prepare(4, &Formation::Join, &[]);
    set_flag(&mut cluster, 0, "-archive", Some(&url));
    set_flag(&mut cluster, 1, "-archive", Some(&format!("{url}/")));
    // A read replica never leads, so it does not need the flag.
    cluster.arguments(3).insert(0, "-raft-non-voter".to_owned());
    cluster.start_all(&Formation::Join);
    let warning = [["warning", "archive_config", "node3"]];
    let critical = [["critical", "archive_config", "node3"]];
    let text = wait_problems_led_by(&mut cluster, Some(0), &warning);
    assert!(text.contains(&format!("uses --archive {url}")), "{text}");
    wait_problems_led_by(&mut cluster, Some(2), &critical);
    for value in ["off", &format!("{url}-typo")] {
        restart_with(&mut cluster, 2, "-archive", Some(value));
        wait_problems_led_by(&mut cluster, Some(0), &warning);
    }
    wait_problems_led_by(&mut cluster, Some(2), &critical);
    let (_, text) = command(&cluster, 2, &["members", "add"]);
    assert!(text.contains(&format!(" --archive {url} data")), "{text}");
    restart_with(&mut cluster, 2, "-archive", Some(&url));
    wait_problems(&mut cluster, &[]);
}

#[test]
fn backup_flag_is_remembered_until_turned_off() {
    let dir = scratch::on_disk();
    let file = dir.path().join("backup.json");
    let config = json!({ "version": 1, "type": "file", "interval": "1h",
        "sub": { "dir": dir.path(), "name": "backup.gz" } });
    std::fs::write(&file, config.to_string()).unwrap();
    for (flag, value, check) in [
        ("-archive", archive_url(dir.path()), "archive_config"),
        (
            "-auto-backup",
            file.display().to_string(),
            "auto_backup_config",
        ),
    ] {
        let mut cluster = ProcessCluster::start(1, &Formation::Join, &[flag, &value]);
        wait_problems(&mut cluster, &[]);
        // An empty value is what an unset shell variable expands to.
        for forgotten in [None, Some("")] {
            restart_with(&mut cluster, 0, flag, forgotten);
            let text = wait_problems(&mut cluster, &[["critical", check, "node1"]]);
            assert!(
                text.contains(&value) && text.contains(&format!("{flag} off")),
                "{text}"
            );
        }
        for deliberate in [Some("off"), None] {
            restart_with(&mut cluster, 0, flag, deliberate);
            wait_problems(&mut cluster, &[]);
        }
    }
}

#[test]
fn replacing_the_last_archiving_member_is_reported() {
    let dir = scratch::on_disk();
    let mut cluster = ProcessCluster::prepare(2, &Formation::Join, &[]);
    set_flag(&mut cluster, 0, "-archive", Some(&archive_url(dir.path())));
    cluster.start_all(&Formation::Join);
    wait_problems_led_by(
        &mut cluster,
        Some(0),
        &[["warning", "archive_config", "node2"]],
    );
    cluster.wait("the new node to remember the archive", |cluster| {
        let marker = cluster.data_dir(1).join("archive-enabled");
        marker.metadata().map_err(|error| error.to_string())
    });
    assert_eq!(
        command(&cluster, 1, &["members", "remove", "node1", "-yes"]).0,
        Some(0)
    );
    cluster.wait("the removed node to report its removal", |cluster| {
        shows(cluster, 0, &[["critical", "service", "node1"]])
    });
    cluster.kill(0);
    wait_problems(&mut cluster, &[["critical", "archive_config", "node2"]]);
}

/// Starts one node with credentials for S3, so that it does not look for any.
fn prepare_with_s3(flags: &[&str]) -> ProcessCluster {
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, flags);
    cluster.set_variable("AWS_ACCESS_KEY_ID", "id");
    cluster.set_variable("AWS_SECRET_ACCESS_KEY", "hunter2");
    cluster
}

#[test]
fn pending_restore_is_reported() {
    let hanging = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!(
        "s3://bucket/db?endpoint=http://{}",
        hanging.local_addr().unwrap()
    );
    let mut cluster = prepare_with_s3(&["-auto-restore", &url]);
    cluster.start_node(0);
    let expected = [
        ["critical", "service", "node1"],
        ["warning", "auto_restore", "node1"],
    ];
    wait_problems(&mut cluster, &expected);
}

#[test]
fn checks_are_pending_until_the_store_responds() {
    let hanging = TcpListener::bind("127.0.0.1:0").unwrap();
    let host = hanging.local_addr().unwrap();
    let mut cluster = prepare_with_s3(&[
        "-archive",
        &format!("s3://bucket/db?endpoint=http://{host}"),
    ]);
    cluster.start_then_add_archive();
    let (exit, text) = command(&cluster, 0, &["status"]);
    assert_eq!(exit, Some(1), "{text}");
    assert!(
        text.contains("pending: archive_timeline on node1"),
        "{text}"
    );
    let metrics = cluster
        .client()
        .get(cluster.address(0), "/metrics")
        .unwrap()
        .body;
    assert!(metrics.contains("\nwallaby_health_pending "), "{metrics}");
    assert!(!metrics.contains("\nwallaby_health_pending 0"), "{metrics}");
}

#[test]
fn members_add_prints_the_backup_flags_without_secrets() {
    let hanging = TcpListener::bind("127.0.0.1:0").unwrap();
    let host = hanging.local_addr().unwrap();
    let url = format!("s3://id:hunter2@bucket/db?region=eu&endpoint=http://id:hunter2@{host}");
    let mut cluster = prepare_with_s3(&["--archive-keep=48h", "-archive", &url]);
    cluster.start_then_add_archive();
    let (_, text) = command(&cluster, 0, &["members", "add"]);
    let url = format!("s3://bucket/db?endpoint=http://{host}&region=eu");
    assert!(
        text.contains(&format!(" --archive '{url}' --archive-keep 48h data\n")),
        "{text}"
    );
    let (_, status) = command(&cluster, 0, &["status", "-json"]);
    assert!(
        !text.contains("hunter2") && !status.contains("hunter2"),
        "{text}{status}"
    );
}

#[test]
fn manual_describes_every_check() {
    let manual = String::from_utf8(run(&["help", "monitoring-reference"]).stdout).unwrap();
    for check in Check::ALL {
        assert!(
            manual.contains(&format!("| `{}` |", check.name())),
            "{check:?}"
        );
    }
}

#[test]
fn voters_must_have_the_same_local_time() {
    const NO_DATA: &str = "TZ names no time zone";
    let mut cluster = ProcessCluster::prepare(3, &Formation::Join, &[]);
    // Rules need no time zone data.
    cluster.set_variable("TZ", "CET-1CEST,M3.5.0,M10.5.0/3");
    cluster.start_all(&Formation::Join);
    for (zone, differs) in [
        // Summer time ends an hour earlier.
        ("CET-1CEST,M3.5.0,M10.5.0/2", true),
        ("MEZ-1MESZ,M3.5.0,M10.5.0/3", false),
        ("Etc/UTC", true),
        ("Europe/Atlantis", true),
    ] {
        assert!(!cluster.log_text(2).contains(NO_DATA));
        assert!(cluster.stop(2).success());
        cluster.set_variable("TZ", zone);
        cluster.start_node(2);
        cluster.wait_ready(2);
        cluster.wait(zone, |cluster| {
            let (exit, text) = command(cluster, 2, &["status"]);
            let is_expected = if differs {
                text.contains("node3 differs from the voters in the time zone")
            } else {
                exit == Some(0)
            };
            is_expected.then_some(()).ok_or(text)
        });
    }
    cluster.wait_log(2, NO_DATA);
}
