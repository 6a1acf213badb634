//! Reaping: the leader removes members that have been unreachable for longer than a timeout.

use wal_tests::cluster::{Formation, ProcessCluster};

use crate::membership::{add, status, wait_roles};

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
