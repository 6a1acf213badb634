//! The replicated settings of a new database.

use wal_tests::in_process::{InProcessCluster, WAIT_TIMEOUT};
use wal_tests::subprocess::simulated;
use wallaby_sql::StatementResult;

/// Returns whether the current leader rejects a row that has no parent.
fn is_enforced(cluster: &InProcessCluster) -> bool {
    let leader = cluster.wait_leader();
    let orphan = ["INSERT INTO child VALUES(99)"];
    let response = cluster.execute(leader, &orphan, WAIT_TIMEOUT).unwrap();
    matches!(
        response.reply.outcomes[0].result,
        StatementResult::Failed(_)
    )
}

#[test]
fn foreign_keys_setting_survives_failover_and_restart() {
    simulated(|| {
        let mut cluster = InProcessCluster::start(3, 0, |_| {});
        let leader = cluster.wait_leader();
        let schema = [
            "CREATE TABLE parent(id INTEGER PRIMARY KEY)",
            "CREATE TABLE child(parent REFERENCES parent)",
        ];
        let _ = cluster.commit(leader, &schema);
        assert!(is_enforced(&cluster));
        cluster.wait_converged();
        assert!((0..3).all(|node| cluster.status(node).foreign_keys));
        cluster.stop(leader);
        assert!(is_enforced(&cluster), "with another leader");
        cluster.start_node(leader);
        cluster.wait_ready();
        for node in 0..3 {
            cluster.kill(node);
        }
        for node in 0..3 {
            cluster.start_node(node);
        }
        assert!(is_enforced(&cluster), "after all nodes crashed");
    });
}
