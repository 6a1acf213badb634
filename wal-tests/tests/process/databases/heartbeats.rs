//! Open databases that are quiet: only the heartbeats of their hosts keep their leaders.

use std::thread::sleep;
use std::time::Duration;

use serde_json::json;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{at, client, create, execute, query, wait_leader};
use wal_tests::links::{Links, Path, Rule};
use wal_tests::partition::prepare_behind_proxies;
use wal_tests::seed::seed;

const RAISE: &str = "UPDATE t SET n = n + 1";

/// Returns a cluster with the database `a`, and the leader of that database.
fn start(lease: &str) -> (ProcessCluster, Links, usize) {
    let flags = [
        "-raft-election-timeout",
        lease,
        "-database-sleep-after=1h",
        "-log-level=debug",
    ];
    let (mut cluster, links) = prepare_behind_proxies(3, &Formation::Expect, &flags, seed());
    cluster.start_all(&Formation::Expect);
    create(cluster.address(0), "a");
    execute(cluster.address(0), "a", "CREATE TABLE t AS SELECT 0 AS n");
    wal_tests::databases::wait_settled(&mut cluster);
    let leader = wait_leader(&mut cluster, "a", None);
    (cluster, links, leader)
}

fn is_readable(cluster: &ProcessCluster, node: usize, level: &str) -> bool {
    let path = format!("/db/query?q=SELECT+n+FROM+t&timeout=1s&level={level}");
    let response = client().json(&at(cluster.address(node), "a"), &path);
    response.is_ok_and(|response| response["results"][0]["values"].is_array())
}

#[test]
fn isolated_quiet_leader_confirms_no_read() {
    let (cluster, links, leader) = start("8s");
    // The hosts exchange a few heartbeats.
    sleep(Duration::from_secs(1));
    links.set_around(leader, Rule::Cut);
    assert!(is_readable(&cluster, leader, "weak"));
    assert!(!is_readable(&cluster, leader, "linearizable"));
}

#[test]
fn slow_reads_of_a_quiet_database_cause_no_heartbeats() {
    let (cluster, links, leader) = start("3s");
    // Raft's own lease expires.
    sleep(Duration::from_secs(4));
    let earlier = cluster.log_text(leader).len();
    for cut in [(leader + 1) % 3, (leader + 2) % 3] {
        links.set_pair(leader, cut, Rule::Hold);
        let rows = query(cluster.address(leader), "a", "SELECT n FROM t");
        assert_eq!(rows, json!([[0]]));
        links.set_all(Rule::Open);
    }
    let log = cluster.log_text(leader).split_off(earlier);
    let is_fallback = |line: &&str| line.contains("{name=a}") && line.contains("with heartbeats");
    assert_eq!(log.lines().find(is_fallback), None);
}

#[test]
fn cut_link_deposes_no_quiet_leader() {
    let (mut cluster, links, leader) = start("3s");
    let (cut, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let term = |cluster: &ProcessCluster| {
        client()
            .json(
                &at(cluster.address(other), "a"),
                "/status?key=store.raft.term",
            )
            .unwrap()
    };
    let before = term(&cluster);
    links.set_pair(leader, cut, Rule::Cut);
    // The lease expires, and the follower asks for votes several times.
    sleep(Duration::from_secs(7));
    assert_eq!(term(&cluster), before);
    assert!(is_readable(&cluster, leader, "weak"));
    assert!(is_readable(
        &cluster,
        other,
        "none&freshness=3s&freshness_strict"
    ));
    assert!(is_readable(&cluster, leader, "strong"));
    execute(cluster.address(leader), "a", RAISE);

    // A leader that can only send must release its followers.
    links.set_all(Rule::Open);
    for node in [cut, other] {
        links.set(node, leader, Rule::Cut);
    }
    let next = wait_leader(&mut cluster, "a", Some(leader));
    execute(cluster.address(next), "a", RAISE);
    assert!(!is_readable(&cluster, leader, "weak"));
    links.set_all(Rule::Open);
    cluster.wait("the former leader to follow", |cluster| {
        is_readable(cluster, leader, "linearizable")
            .then_some(())
            .ok_or_else(String::new)
    });
    assert_eq!(
        query(cluster.address(leader), "a", "SELECT n FROM t"),
        json!([[2]])
    );
}

#[test]
fn idle_database_with_distant_followers_serves_without_an_alarm() {
    let (cluster, links, leader) = start("8s");
    // A round trip takes several heartbeat intervals.
    links.set_path(Path {
        delay: Duration::from_millis(200),
        datagram_bytes_max: usize::MAX,
    });
    // The timers stop, and stay off for longer than a write may wait.
    sleep(Duration::from_secs(16));
    let address = cluster.address(leader);
    links.set_around(leader, Rule::Hold);
    std::thread::scope(|scope| {
        scope.spawn(|| execute(address, "a", RAISE));
        sleep(Duration::from_millis(2500));
        links.set_all(Rule::Open);
    });
    // Raft's own lease expires.
    sleep(Duration::from_secs(9));
    assert_eq!(query(address, "a", "SELECT n FROM t"), json!([[1]]));
    assert!(!cluster.log_text(leader).contains("write_wait"));
}
