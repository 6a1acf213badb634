//! What a client sets for the whole cluster.

use node::Answer;
use wal_tests::apart::simulated;
use wal_tests::linked::{LinkedCluster, PATIENCE};

/// Whether whoever leads refuses a row without a parent.
fn is_enforced(cluster: &LinkedCluster) -> bool {
    let leader = cluster.wait_leader();
    let orphan = ["INSERT INTO child VALUES(99)"];
    let served = cluster.execute(leader, &orphan, PATIENCE).unwrap();
    matches!(served.reply.outcomes[0].answer, Answer::Failed(_))
}

#[test]
fn foreign_keys_stay_as_a_client_has_set_them_whoever_leads() {
    simulated(|| {
        let mut cluster = LinkedCluster::start(3, 0, |_| {});
        let leader = cluster.wait_leader();
        let schema = [
            "CREATE TABLE parent(id INTEGER PRIMARY KEY)",
            "CREATE TABLE child(parent REFERENCES parent)",
        ];
        let _ = cluster.commit(leader, &schema);
        assert!(!is_enforced(&cluster));
        // This pragma applies to its request only.
        let _ = cluster.commit(leader, &["PRAGMA request_foreign_keys=ON", "SELECT 1"]);
        assert!(!is_enforced(&cluster));
        let follower = (leader + 1) % 3;
        let _ = cluster.commit(follower, &["PRAGMA foreign_keys=ON"]);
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
        assert!(is_enforced(&cluster), "after a crash of all");
        let _ = cluster.commit(cluster.wait_leader(), &["PRAGMA foreign_keys(0);"]);
        assert!(!is_enforced(&cluster));
    });
}
