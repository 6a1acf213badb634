//! Network partitions between real nodes, and the responses that clients get during them.
//!
//! Each node runs in its own network namespace when privileges allow; see `wal_tests::network`.

use std::time::Duration;

use wal_tests::client::{Client, Outcome};
use wal_tests::links::Rule;
use wal_tests::partition::Partitioned;
use wal_tests::seed::seed;

/// Asserts that `node` fails every request that needs a leader.
#[track_caller]
fn assert_leaderless(nodes: &Partitioned, node: usize) {
    let client = Client::new(Duration::from_millis(400));
    let address = nodes.cluster.address(node);
    let count = "SELECT count(*) FROM item";
    for level in ["weak", "linearizable"] {
        let error = client.query(address, level, count).unwrap_err();
        assert!(error.contains("leader not found"), "{level}: {error}");
    }
    let strong = client.query(address, "strong", count);
    assert!(strong.is_err(), "{strong:?}");
    let insert = "INSERT INTO item(key, payload) VALUES('cut off', '')";
    let outcome = client.execute_sql(address, insert);
    // The outcome is unknown if the timeout expired during a retry.
    let is_rejected = matches!(outcome, Outcome::NotCommitted(_) | Outcome::Unknown(_));
    assert!(is_rejected, "{outcome:?}");
    // Reads at level `none` still work.
    assert!(nodes.cluster.client().query(address, "none", count).is_ok());
}

/// Writes one row through one node.
fn write_one(nodes: &mut Partitioned, node: usize) {
    let insert = "INSERT INTO item(key, payload) VALUES('others', '')";
    nodes
        .cluster
        .wait("a write on the majority side", |cluster| {
            match cluster.client().execute_sql(cluster.address(node), insert) {
                Outcome::Completed(response) if response.error().is_none() => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
}

#[test]
fn isolated_node_stops_serving_consistent_requests() {
    println!("isolating the leader");
    let mut nodes = Partitioned::start(3, &[], seed());
    let old = nodes.cluster.wait_leader();
    nodes.network.set_around(old, Rule::Cut);
    let new = nodes.cluster.wait_leader_other_than(old);
    write_one(&mut nodes, new);
    // No wait is needed: a new leader is elected only after the old leader's lease has expired.
    assert_leaderless(&nodes, old);
    // `/readyz` reports the missing leader too.
    nodes
        .cluster
        .wait("/readyz to report no leader", |cluster| {
            let ready = cluster
                .client()
                .get(cluster.address(old), "/readyz?timeout=500ms");
            let ready = ready.map_err(|error| error.to_string())?;
            let is_reported = ready.status == 503 && ready.body.contains("leader does not exist");
            is_reported.then_some(()).ok_or(ready.body)
        });
    nodes.cluster.wait_log(old, "peer is not responding");
    nodes.network.set_all(Rule::Open);
    nodes.cluster.wait_all_ready();

    let leader = nodes.cluster.wait_leader();
    let follower = (leader + 1) % 3;
    nodes.network.set_around(follower, Rule::Cut);
    write_one(&mut nodes, leader);
    nodes
        .cluster
        .wait("the follower to detect the partition", |cluster| {
            let client = Client::new(Duration::from_millis(400));
            let insert = "INSERT INTO item(key, payload) VALUES('in doubt', '')";
            match client.execute_sql(cluster.address(follower), insert) {
                Outcome::NotCommitted(_) => Ok(()),
                // The write was forwarded before the follower detected the partition.
                Outcome::Unknown(why) => Err(why),
                Outcome::Completed(response) => panic!("{response:?}"),
            }
        });
    assert_leaderless(&nodes, follower);
    // Pre-vote keeps the follower's term from rising, so it cannot depose the leader on its return.
    let terms = [follower, leader].map(|node| {
        let address = nodes.cluster.address(node);
        let raft = nodes.cluster.client().json(address, "/status");
        let raft = raft.unwrap()["store"]["raft"].clone();
        raft["term"].as_str().unwrap().parse::<u64>().unwrap()
    });
    assert!(terms[0] <= terms[1], "{terms:?}");
    nodes.network.set_all(Rule::Open);
    nodes.cluster.wait_all_ready();
    let snapshot = nodes.cluster.assert_identical();
    let database = nodes.cluster.open(&snapshot);
    let count = "SELECT count(*) FROM item WHERE key = 'cut off'";
    let rows: i64 = database.query_row(count, [], |row| row.get(0)).unwrap();
    assert_eq!(rows, 0, "a rejected write was committed");
    nodes.cluster.assert_healthy_logs();
}
