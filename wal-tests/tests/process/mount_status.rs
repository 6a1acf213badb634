//! Every node reports the leader's mounts, their lease and their problems.

use serde_json::Value;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::mount::Mount;
use wal_tests::process;

/// The output of `wallaby status`, with single spaces between its words.
fn status(address: &str, flags: &[&str]) -> String {
    let output = process::run(&[&["status", "-to", address], flags].concat());
    let text = String::from_utf8_lossy(&output.stdout);
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Waits until each of `parts` is in the status or the metrics of each node.
#[track_caller]
fn wait_shown(cluster: &mut ProcessCluster, parts: &[&str]) {
    for address in cluster.addresses() {
        cluster.wait(&format!("{parts:?}"), |cluster| {
            let metrics = cluster.client().get(&address, "/metrics");
            let metrics = metrics.map_err(|error| error.to_string())?.body;
            let metrics = metrics
                .split_inclusive('\n')
                .filter(|it| it.contains("mount"));
            let shown = metrics.collect::<String>() + &status(&address, &[]);
            let is_complete = parts.iter().all(|part| shown.contains(part));
            is_complete.then_some(()).ok_or(shown)
        });
    }
}

#[test]
fn every_node_reports_mounts_and_their_problems() {
    if !Mount::is_available() {
        return;
    }
    let flags = [
        "-transaction-idle-timeout",
        "1s",
        "-max-transaction-bytes",
        "2000000",
    ];
    let mut cluster = ProcessCluster::start(2, &Formation::Join, &flags);
    let hosts = cluster.addresses();
    let mut holder = Mount::prepare(&hosts, &["-name", "web\"1"], &["sleep", "600"]);
    holder.spawn();
    wait_shown(
        &mut cluster,
        &[
            "web\"1 127.0.0.1 current 0 entries holder",
            "its command has not opened the database",
            "Available: no",
            "wallaby_mount_lease_holder{mount=\"web_1\"} 1",
        ],
    );
    let json: Value = serde_json::from_str(&status(&hosts[1], &["-json"])).unwrap();
    assert_eq!(json["mounts"]["lease"]["held"], true, "{json}");
    holder.kill();

    let mount = Mount::start(&hosts, &["-name", "jobs"]);
    let program = mount.connect();
    let too_large = program.execute_batch("CREATE TABLE t AS SELECT zeroblob(3000000)");
    assert!(too_large.is_err());
    wait_shown(
        &mut cluster,
        &[
            "warning: mount_commit",
            "mount jobs was rejected: transaction too large",
        ],
    );

    program.execute_batch("BEGIN IMMEDIATE").unwrap();
    let written = cluster.client().execute_sql(&hosts[0], "CREATE TABLE t(a)");
    let _ = written.expect_success();
    wait_shown(
        &mut cluster,
        &[
            "jobs 127.0.0.1 blocked",
            "wallaby_mounts{state=\"blocked\"} 1",
            "warning: mount_lag",
            "critical: mount_lease",
        ],
    );

    // The remedies of the three checks.
    program.execute_batch("ROLLBACK").unwrap();
    let mut releaser = Mount::prepare(&hosts, &[], &["true"]);
    releaser.spawn();
    assert!(releaser.wait_end().success());
    wait_shown(
        &mut cluster,
        &[
            "jobs 127.0.0.1 current 0 entries",
            "wallaby_mount_lag_entries 0",
        ],
    );
    program.execute_batch("INSERT INTO t VALUES (1)").unwrap();
    cluster.wait("the checks to pass", |_| {
        let shown = status(&hosts[1], &[]);
        let has_passed = shown.contains("jobs") && !shown.contains("mount_");
        has_passed.then_some(()).ok_or(shown)
    });
}

#[test]
fn full_cache_and_silence_are_reported() {
    if !Mount::is_available() {
        return;
    }
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let hosts = cluster.addresses();
    let mut full = Mount::prepare(&hosts, &["-name", "full"], &[]);
    std::fs::create_dir_all(full.cache()).unwrap();
    std::os::unix::fs::symlink("/dev/full", full.cache().join("default.frames")).unwrap();
    full.spawn();
    full.wait_ready();
    let frozen = Mount::start(&hosts, &["-name", "frozen"]);
    frozen.pause();
    let written = cluster.client().execute_sql(&hosts[0], "CREATE TABLE t(a)");
    let _ = written.expect_success();
    full.wait_log("No space left");
    wait_shown(&mut cluster, &["The mount full is out of date"]);
    assert!(full.stop().success());
    wait_shown(&mut cluster, &["The mount frozen has stopped responding"]);
    frozen.resume();
    frozen.assert_identical(&cluster.assert_identical());
}
