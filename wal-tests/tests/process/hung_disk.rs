//! A disk that hangs or is slow. A hung disk is a failed node until it responds again.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use wal_tests::client::{Client, Outcome};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::process::run;
use wal_tests::stalling_disk::{Calls, Stall};

/// Starts nodes with default timeouts and a table.
fn start(nodes: usize, flags: &[&str]) -> Option<ProcessCluster> {
    let formation = match nodes {
        1 => Formation::Join,
        _ => Formation::Expect,
    };
    let mut cluster = ProcessCluster::prepare(nodes, &formation, flags);
    if !cluster.use_stalling_disks() {
        println!("skipped: stalling a disk needs seccomp notifications");
        return None;
    }
    cluster.start_all(&formation);
    let _ = write(&cluster, 0, "CREATE TABLE t(v)").expect_success();
    cluster.wait_all_ready();
    Some(cluster)
}

/// Hangs calls on a file or directory of the node's data directory.
fn hang(cluster: &ProcessCluster, node: usize, calls: Calls, name: &str) {
    let (path, delay) = (cluster.data_dir(node).join(name), None);
    cluster.disk(node).set(Some(Stall { calls, path, delay }));
}

/// The timeout is so long that a request ends only if the server ends it.
fn write(cluster: &ProcessCluster, node: usize, sql: &str) -> Outcome {
    Client::new(Duration::from_secs(60)).execute_sql(cluster.address(node), sql)
}

fn insert(cluster: &ProcessCluster, node: usize, value: &str) -> Outcome {
    write(cluster, node, &format!("INSERT INTO t VALUES('{value}')"))
}

fn insert_eventually(cluster: &mut ProcessCluster, node: usize, value: &str) {
    cluster.wait(value, |cluster| match insert(cluster, node, value) {
        Outcome::NotCommitted(error) => Err(error),
        outcome => Ok(outcome.expect_success()),
    });
}

fn count(cluster: &mut ProcessCluster, node: usize, level: &str, value: &str) -> u64 {
    let sql = format!("SELECT count(*) FROM t WHERE v = '{value}'");
    let rows = cluster.wait("a read", |it| {
        it.client().query(it.address(node), level, &sql)
    });
    rows[0][0].as_u64().unwrap()
}

fn status(cluster: &ProcessCluster, node: usize) -> Value {
    let status = cluster.client().json(cluster.address(node), "/status");
    status.unwrap()
}

/// Waits until `observer` reports a check of `node` as failing.
fn wait_failing(cluster: &mut ProcessCluster, observer: usize, node: usize, check: &str) {
    let name = format!("node{}", node + 1);
    cluster.wait(check, |cluster| {
        let health = status(cluster, observer)["health"].clone();
        let mut problems = health["problems"].as_array().unwrap().iter();
        let is_listed = problems.any(|it| it["check"] == check && it["node"] == name.as_str());
        is_listed.then_some(()).ok_or(health.to_string())
    });
}

/// The node still responds to probes, and says what is wrong.
fn assert_reports_hang(cluster: &mut ProcessCluster, node: usize) {
    wait_failing(cluster, node, node, "disk_hung");
    let get = |path| cluster.client().get(cluster.address(node), path).unwrap();
    let ready = get("/readyz");
    assert_eq!(ready.status, 503);
    assert!(ready.body.contains("the disk is hung"), "{}", ready.body);
    for path in ["/readyz?noleader", "/metrics", "/nodes", "/debug/vars"] {
        assert_eq!(get(path).status, 200, "{path}");
    }
}

/// The node returns without a restart, and with the same data as the others.
fn assert_recovers(cluster: &mut ProcessCluster, node: usize) {
    cluster.disk(node).set(None);
    cluster.wait_all_ready();
    insert_eventually(cluster, node, "recovered");
    cluster.wait("no hung disk", |cluster| {
        let health = status(cluster, node)["health"].to_string();
        (!health.contains("disk_hung")).then_some(()).ok_or(health)
    });
    cluster.assert_identical();
    cluster.assert_healthy_logs();
}

/// Runs `wallaby leader move`, and returns its error.
fn move_leader(cluster: &ProcessCluster, through: usize, to: Option<usize>) -> Result<(), String> {
    let name = to.map(|node| format!("node{}", node + 1));
    let mut words = vec!["leader", "move"];
    words.extend(name.as_deref());
    words.extend(["-host", cluster.address(through)]);
    let output = run(&words);
    let error = String::from_utf8(output.stderr).unwrap();
    output.status.success().then_some(()).ok_or(error)
}

/// Hangs the leader's disk while clients write and read through it and through a follower.
fn assert_leader_is_replaced(cluster: &mut ProcessCluster, calls: Calls, name: &str) {
    let old = cluster.wait_leader();
    let (follower, round) = ((old + 1) % 3, format!("{calls:?} {name}"));
    let (is_replaced, nodes) = (AtomicBool::new(false), &*cluster);
    let deadline = Instant::now() + Duration::from_secs(50);
    let goes_on = || !is_replaced.load(Ordering::Relaxed) && Instant::now() < deadline;
    let write_all = |node: usize, client: u8| {
        let values = (0..).map(|number| format!("{round} {node} {client} {number}"));
        let outcomes = values.take_while(|_| goes_on()).map(|value| {
            std::thread::sleep(Duration::from_millis(20));
            (insert(nodes, node, &value), value)
        });
        outcomes.collect::<Vec<_>>()
    };
    // A query that has been fast runs on the thread that serves the connection.
    let read_all = |node: usize| {
        while goes_on() {
            drop(
                nodes
                    .client()
                    .query(nodes.address(node), "weak", "SELECT max(rowid) FROM t"),
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    };
    let outcomes = std::thread::scope(|scope| {
        let writers = [(old, 1), (old, 2), (follower, 3)];
        let writers = writers.map(|(node, client)| scope.spawn(move || write_all(node, client)));
        for node in [old, old, old, old, follower, follower, follower] {
            scope.spawn(move || read_all(node));
        }
        std::thread::sleep(Duration::from_millis(300));
        hang(nodes, old, calls, name);
        let started = Instant::now();
        while goes_on() && nodes.leader().is_none_or(|leader| leader == old) {
            std::thread::sleep(Duration::from_millis(50));
        }
        println!("{round}: a new leader after {:?}", started.elapsed());
        assert!(goes_on(), "{round}: the leader was not replaced");
        is_replaced.store(true, Ordering::Relaxed);
        writers.map(|writer| writer.join().unwrap())
    });
    assert_reports_hang(cluster, old);
    wait_failing(cluster, follower, old, "disk_hung");
    assert_ne!(status(cluster, old)["store"]["raft"]["state"], "Leader");
    // The hung node forwards requests to its successor.
    insert_eventually(cluster, old, &round);
    for level in ["weak", "linearizable", "strong"] {
        assert_eq!(count(cluster, old, level, &round), 1, "{level}");
    }
    assert_recovers(cluster, old);
    for (outcome, value) in outcomes.into_iter().flatten() {
        let expected = match &outcome {
            Outcome::Completed(results) if results.error().is_none() => 1..=1,
            Outcome::Completed(_) | Outcome::NotCommitted(_) => 0..=0,
            Outcome::Unknown(reason) => {
                // Only the hung node's own clients lack a key with which to ask the successor.
                assert!(value.starts_with(&format!("{round} {old} ")), "{reason}");
                assert!(reason.contains("disk is hung"), "{reason}");
                0..=1
            }
        };
        let found = count(cluster, follower, "weak", &value);
        assert!(expected.contains(&found), "{value}: {found}, {outcome:?}");
    }
}

#[test]
fn idle_node_notices_hung_reads() {
    let Some(mut cluster) = start(1, &[]) else {
        return;
    };
    hang(&cluster, 0, Calls::Reads, "");
    assert_reports_hang(&mut cluster, 0);
    assert_recovers(&mut cluster, 0);
}

#[test]
fn leader_is_replaced_when_its_log_or_whole_disk_hangs() {
    let Some(mut cluster) = start(3, &[]) else {
        return;
    };
    assert_leader_is_replaced(&mut cluster, Calls::Syncs, "log");
    assert_leader_is_replaced(&mut cluster, Calls::All, "");
}

#[test]
fn leader_is_replaced_when_other_operations_hang() {
    let Some(mut cluster) = start(3, &["-raft-snap-wal-size", "65536"]) else {
        return;
    };
    for (calls, name) in [
        (Calls::Writes, "db.sqlite-wal"),
        (Calls::Syncs, "db.sqlite"),
        (Calls::Reads, ""),
        (Calls::Metadata, ""),
    ] {
        assert_leader_is_replaced(&mut cluster, calls, name);
    }
}

#[test]
fn forwarded_writes_that_wait_for_a_hung_leader_run_once_on_its_successor() {
    let Some(mut cluster) = start(3, &[]) else {
        return;
    };
    let leader = cluster.wait_leader();
    let (follower, values) = ((leader + 1) % 3, ["in flight", "queued", "queued too"]);
    hang(&cluster, leader, Calls::Syncs, "log");
    std::thread::scope(|scope| {
        for value in values {
            let cluster = &cluster;
            scope.spawn(move || insert(cluster, follower, value).expect_success());
            std::thread::sleep(Duration::from_millis(200));
        }
    });
    assert_recovers(&mut cluster, leader);
    for value in values {
        assert_eq!(count(&mut cluster, follower, "strong", value), 1, "{value}");
    }
}

#[test]
fn leader_stays_without_a_healthy_successor() {
    let Some(mut cluster) = start(3, &[]) else {
        return;
    };
    let leader = cluster.wait_leader();
    let (down, up) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.kill(down);
    insert_eventually(&mut cluster, leader, "before");
    let term = status(&cluster, leader)["store"]["raft"]["term"].clone();
    hang(&cluster, leader, Calls::Syncs, "");
    let impatient = Client::new(Duration::from_secs(1));
    drop(impatient.execute_sql(cluster.address(leader), "INSERT INTO t VALUES(1)"));
    assert_reports_hang(&mut cluster, leader);
    let error = move_leader(&cluster, up, None).unwrap_err();
    assert!(error.contains("are not a majority"), "{error}");
    let path = "/db/execute?timeout=200ms";
    let body = json!(["INSERT INTO t VALUES('rejected')"]).to_string();
    let (client, address) = (cluster.client(), cluster.address(up));
    let response = client.post(address, path, "application/json", body.as_bytes());
    let response = response.unwrap().body;
    assert!(response.contains("the disk is hung"), "{response}");
    assert_eq!(count(&mut cluster, up, "weak", "before"), 1);
    assert_eq!(status(&cluster, up)["store"]["raft"]["term"], term);

    cluster.start_node(down);
    cluster.wait_leader_other_than(leader);
    assert_recovers(&mut cluster, leader);
    assert_eq!(count(&mut cluster, up, "strong", "rejected"), 0);
}

#[test]
fn leadership_moves_away_from_a_hung_disk_and_not_to_one() {
    let Some(mut cluster) = start(3, &[]) else {
        return;
    };
    // First while the leader is idle, and then while it waits for the disk.
    for is_writing in [false, true] {
        let old = cluster.wait_leader();
        let (new, client) = ((old + 1) % 3, Client::new(Duration::from_millis(200)));
        hang(&cluster, old, Calls::Syncs, "");
        if is_writing {
            drop(client.execute_sql(cluster.address(old), "INSERT INTO t VALUES(1)"));
        }
        move_leader(&cluster, old, Some(new)).unwrap();
        assert_eq!(cluster.wait_leader_other_than(old), new);
        wait_failing(&mut cluster, new, old, "disk_hung");
        let error = move_leader(&cluster, new, Some(old)).unwrap_err();
        assert!(error.contains("disk is not responding"), "{error}");
        assert_recovers(&mut cluster, old);
    }
}

#[test]
fn hung_follower_reports_it_and_does_not_campaign() {
    let Some(mut cluster) = start(3, &[]) else {
        return;
    };
    let leader = cluster.wait_leader();
    let (hung, other) = ((leader + 1) % 3, (leader + 2) % 3);
    // Its log still works, so it could win an election.
    hang(&cluster, hung, Calls::Writes, "db.sqlite-wal");
    insert_eventually(&mut cluster, hung, "first");
    assert_reports_hang(&mut cluster, hung);
    let path = "/db/query?level=none&raft_index=1000000&q=SELECT%201";
    let response = cluster.client().get(cluster.address(hung), path).unwrap();
    assert!(response.body.contains("another node"), "{}", response.body);
    assert_eq!(response.status, 503);

    // The other follower can only vote, because its log is shorter.
    cluster.kill(other);
    insert_eventually(&mut cluster, leader, "second");
    cluster.kill(leader);
    cluster.start_node(other);
    cluster.wait_log(other, "starting");
    std::thread::sleep(Duration::from_secs(4));
    assert_eq!(cluster.leader(), None);

    cluster.disk(hung).set(None);
    assert_eq!(cluster.wait_leader(), hung);
    assert_recovers(&mut cluster, hung);
    assert_eq!(count(&mut cluster, other, "linearizable", "second"), 1);
}

#[test]
fn freeing_the_spool_of_a_large_transaction_does_not_stop_the_leader() {
    let Some(mut cluster) = start(3, &["-spool-bytes", "1048576"]) else {
        return;
    };
    let leader = cluster.wait_leader();
    hang(&cluster, leader, Calls::Closes, "parts.spool (deleted)");
    let _ = write(
        &cluster,
        leader,
        "INSERT INTO t VALUES(randomblob(6000000))",
    )
    .expect_success();
    insert_eventually(&mut cluster, leader, "next");
    assert_eq!(count(&mut cluster, leader, "linearizable", "next"), 1);
    assert_recovers(&mut cluster, leader);
}

#[test]
fn long_statement_and_slow_disk_are_not_hung() {
    let Some(cluster) = start(1, &[]) else {
        return;
    };
    let endless = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) \
                   INSERT INTO t SELECT max(i) FROM n";
    let (client, address) = (Client::new(Duration::from_secs(60)), cluster.address(0));
    let outcome = client.write(address, "/db/execute?db_timeout=7s", &json!([endless]));
    assert!(matches!(&outcome, Outcome::Completed(it) if it.error().is_some()));

    cluster.disk(0).set(Some(Stall {
        calls: Calls::Syncs,
        path: cluster.data_dir(0).to_owned(),
        delay: Some(Duration::from_millis(1500)),
    }));
    for _ in 0..5 {
        let _ = insert(&cluster, 0, "slow").expect_success();
    }
    let log = cluster.log_text(0);
    assert!(!log.contains("disk_hung"), "{log}");
}

#[test]
fn hung_log_output_drops_and_counts_lines() {
    let Some(mut cluster) = start(1, &["-log-slow", "1ns"]) else {
        return;
    };
    cluster.disk(0).set(Some(Stall {
        calls: Calls::Writes,
        path: cluster.log_file(0).to_owned(),
        delay: None,
    }));
    let dropped = |cluster: &ProcessCluster| status(cluster, 0)["log"]["dropped_lines"].as_u64();
    let sql = format!("SELECT '{}'", "x".repeat(2000));
    cluster.wait("dropped lines", |cluster| {
        for _ in 0..200 {
            cluster.client().query(cluster.address(0), "none", &sql)?;
        }
        (dropped(cluster) > Some(0))
            .then_some(())
            .ok_or(String::new())
    });
    insert_eventually(&mut cluster, 0, "written");
    wait_failing(&mut cluster, 0, 0, "log_output");
    cluster.wait_ready(0);
    cluster.disk(0).set(None);
    cluster.wait_log(0, "log lines were dropped");
    let metrics = cluster.client().get(cluster.address(0), "/metrics");
    assert!(
        metrics
            .unwrap()
            .body
            .contains("wallaby_log_dropped_lines_total")
    );
    assert!(cluster.stop(0).success());
    assert!(cluster.log_text(0).ends_with("stopped\n"));
}
