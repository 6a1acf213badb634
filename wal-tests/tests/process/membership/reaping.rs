//! Reaping: the leader removes members that have been unreachable for longer than a timeout.

use serde_json::json;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::process::run;

use crate::membership::{add, raft_addr, remove, set, status, wait_roles, wait_size};

#[test]
fn unreachable_read_replica_is_reaped_after_timeout() {
    let flags = [
        "-raft-reap-node-timeout=1h",
        "-raft-reap-read-only-node-timeout=3s",
    ];
    let mut cluster = ProcessCluster::prepare(3, &Formation::Join, &flags);
    add(&mut cluster, 2, &["-raft-non-voter"]);
    cluster.start_all(&Formation::Join);
    let all = [("node1", "voter"), ("node2", "voter"), ("node3", "replica")];
    wait_roles(&mut cluster, &[0, 1, 2], &all);
    assert_eq!(status(&cluster, 0, "store.reap_timeout"), "1h0m0s");
    assert_eq!(status(&cluster, 0, "store.reap_read_only_timeout"), "3s");
    cluster.kill(1);
    cluster.start_node(1);
    cluster.wait_ready(1);
    cluster.kill(2);
    wait_roles(&mut cluster, &[0, 1], &all[..2]);
    // The node that was leader increments the counter shortly after the removal.
    cluster.wait("the removal to be counted", |cluster| {
        let mut reaped = 0;
        for node in 0..2 {
            let path = "/debug/vars?key=store";
            let counted = cluster.client().json(cluster.address(node), path)?;
            reaped += counted["store"]["nodes_reaped_ok"].as_u64().unwrap_or(0);
        }
        if reaped == 1 {
            return Ok(());
        }
        Err(reaped.to_string())
    });
    cluster.assert_healthy_logs();
}

#[test]
fn reaped_voters_count_until_an_operator_removes_them() {
    const LONG_NAME: &str = "node4.wallaby.example.internal";
    let flags = ["-raft-reap-node-timeout=2s"];
    let mut cluster = ProcessCluster::prepare(4, &Formation::Join, &flags);
    set(&mut cluster, 3, "-node-id", LONG_NAME);
    cluster.start_all(&Formation::Join);
    let all = ["node1", "node2", "node3", LONG_NAME].map(|name| (name, "voter"));
    wait_roles(&mut cluster, &[0, 1], &all);
    for node in [3, 2] {
        cluster.kill(node);
        wait_roles(&mut cluster, &[0, 1], &all[..node]);
    }
    assert!(cluster.stop(0).success());
    cluster.start_node(0);
    cluster.wait_ready(0);
    let host = cluster.address(0).to_owned();
    let forget = |name| run(&["members", "-host", &host, "-yes", "remove", name]).status;
    assert!(!forget("node9").success());
    assert_eq!(remove(&cluster, 0, r#"{"id":"node9"}"#).0, 200);
    wait_size(&mut cluster, &[0, 1], 4);
    let texts = [
        "2 of its 4 voters",
        "remove node3;",
        "remove 'node4.wallaby.e~",
    ];
    cluster.wait_problem(0, "redundant", &texts);
    let shown = run(&["status", "-host", &host]);
    assert_eq!(shown.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&shown.stdout).contains("Redundant: no "));
    assert!(forget(LONG_NAME).success());
    assert_eq!(
        remove(&cluster, 0, &json!({ "id": LONG_NAME }).to_string()).0,
        200
    );
    wait_size(&mut cluster, &[0, 1], 3);
    assert_eq!(
        status(&cluster, 1, "store.departed_voters"),
        json!(["node3"])
    );

    cluster.kill(0);
    cluster.kill(1);
    let peers = json!([{ "id": "node1", "address": raft_addr(&mut cluster, 0) }]);
    std::fs::write(
        cluster.data_dir(0).join("raft/peers.json"),
        peers.to_string(),
    )
    .unwrap();
    cluster.start_node(0);
    cluster.wait_ready(0);
    wait_size(&mut cluster, &[0], 1);
    crate::health::wait_problems(&mut cluster, &[]);
}
