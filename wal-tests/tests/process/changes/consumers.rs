//! Open feeds as long-lived connections: permissions, backpressure, timeouts and shutdown.

use serde_json::{Value, json};
use wal_tests::cluster::ProcessCluster;

use super::{Feed, capturing, ids, position, read, wait_status, write};
use crate::security::raw;
use crate::security::users::{UsersFile, as_user, user};

/// Asserts that the feed fails with `status` and then ends. Returns the position to resume from.
#[track_caller]
fn assert_fails(mut feed: Feed, status: u16) -> String {
    let error = feed.event();
    assert!(
        error["op"] == "error" && error["status"] == status,
        "{error}"
    );
    assert_eq!(feed.rest(), [Value::Null; 0]);
    position(&error).to_owned()
}

/// `security::permissions` checks each endpoint against each permission.
#[test]
fn revoked_permission_ends_an_open_feed() {
    let users = |permission: &str| {
        let anyone = ["ready", "status", "execute", "changes-admin"];
        json!([{ "username": "*", "perms": anyone }, user("mirror", &[permission])])
    };
    let file = UsersFile::new(&users("changes"));
    let mut cluster = capturing(1, &["-auth", file.text()]);
    let address = cluster.address(0).to_owned();
    assert_eq!(Feed::request(&address, "from=now", &[]).head.status(), 401);
    let mut feed = Feed::follow(&address, "from=now", &[&as_user("mirror")]);
    write(&mut cluster, &["INSERT INTO t(id) VALUES(1)"]);
    assert_eq!(feed.event()["after"]["id"], 1);
    file.replace(&users("query").to_string());
    let error = feed.event();
    assert_eq!(error["status"], 401, "{error}");
    assert!(
        error["error"]
            .as_str()
            .unwrap()
            .contains("`changes` permission is missing")
    );
    assert_eq!(feed.rest(), [Value::Null; 0]);
}

const LARGE_COMMITS: u64 = 24;

/// Commits far more than the socket buffers and the node's own buffer hold.
fn write_large_commits(cluster: &mut ProcessCluster) {
    for _ in 0..LARGE_COMMITS {
        write(cluster, &["INSERT INTO t(v) VALUES(zeroblob(1000000))"]);
    }
}

#[test]
fn stalled_consumer_blocks_neither_writes_nor_other_consumers() {
    let mut cluster = capturing(1, &[]);
    let mut stalled = Feed::follow(cluster.address(0), "from=now", &[]);
    write_large_commits(&mut cluster);
    let mut other = Feed::follow(cluster.address(0), "from=now", &[]);
    write(&mut cluster, &["INSERT INTO t(v) VALUES(0)"]);
    assert_eq!(other.event()["after"]["id"], LARGE_COMMITS + 1);
    // The events wait in the log, not in memory.
    wait_status(&mut cluster, 0, |status| {
        status["consumers"] == 2 && status["consumer_lag_entries"].as_u64() > Some(4)
    });
    let metrics = cluster
        .client()
        .get(cluster.address(0), "/metrics")
        .unwrap()
        .body;
    let gauge = |name: &str| -> f64 {
        let prefix = format!("wallaby_cdc_{name} ");
        let value = metrics.lines().find_map(|line| line.strip_prefix(&prefix));
        value.unwrap().parse().unwrap()
    };
    assert_eq!(
        ["enabled", "consumers", "backlog_bytes"].map(gauge),
        [1.0, 2.0, 0.0]
    );
    assert!(gauge("consumer_lag_entries") > 0.0 && gauge("consumer_lag_bytes") > 0.0);

    for id in 1..=LARGE_COMMITS + 1 {
        assert_eq!(stalled.event()["after"]["id"], id);
    }
    wait_status(&mut cluster, 0, |status| {
        status["consumer_lag_entries"] == 0
    });
    drop((stalled, other));
    wait_status(&mut cluster, 0, |status| status["consumers"] == 0);
}

#[test]
fn idle_feed_outlives_timeouts_and_is_not_a_slow_request() {
    let flags = ["-http-idle-timeout", "4s", "-log-slow", "1ms"];
    let mut cluster = capturing(1, &flags);
    let slow_requests =
        |cluster: &ProcessCluster| cluster.log_text(0).matches("slow request").count();
    let before = slow_requests(&cluster);
    let mut feed = Feed::follow(cluster.address(0), "from=now&timeout=4s", &[]);
    // This heartbeat takes five seconds.
    assert_eq!(feed.message()["op"], "heartbeat");
    let active = cluster
        .client()
        .json(cluster.address(0), "/statements")
        .unwrap();
    assert_eq!(active["statements"], json!([]));
    assert_eq!(slow_requests(&cluster), before);
    write(&mut cluster, &["INSERT INTO t(id) VALUES(1)"]);
    assert_eq!(feed.event()["after"]["id"], 1);
}

#[test]
fn feeds_yield_their_connections_to_other_requests() {
    let flags = ["-http-max-connections", "1", "-http-header-timeout", "2s"];
    let cluster = capturing(1, &flags);
    let feed = Feed::follow(cluster.address(0), "from=now", &[]);
    assert_eq!(
        raw::send(cluster.address(0), "GET /readyz", &[]).status,
        200
    );
    assert_fails(feed, 503);
}

#[test]
fn shutdown_ends_feeds_with_a_position_to_resume_from() {
    let mut cluster = capturing(1, &[]);
    let _stalled = Feed::follow(cluster.address(0), "from=now", &[]);
    write_large_commits(&mut cluster);
    let idle = Feed::follow(cluster.address(0), "from=now", &[]);
    assert!(cluster.stop(0).success());
    let from = assert_fails(idle, 503);
    cluster.start_node(0);
    cluster.wait_ready(0);
    write(&mut cluster, &["INSERT INTO t(v) VALUES(0)"]);
    let (events, _) = read(&mut cluster, 0, &format!("from={from}"));
    assert_eq!(ids(&events), [LARGE_COMMITS + 1]);
    cluster.assert_healthy_logs();
}
