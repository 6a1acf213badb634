//! Pauses a leader under load, and resumes it after another node has been elected.

use std::time::Duration;

use wal_tests::checker;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::seed::{Random, seed};
use wal_tests::workload::{self, CommitStatus, Workload};

#[test]
fn deposed_leader_never_acknowledges_lost_writes() {
    let mut random = Random::new(seed());
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[]);
    let _ = cluster
        .client()
        .execute_sql(cluster.address(0), workload::TABLE)
        .expect_success();
    let mut history = workload::History::default();
    for round in 0..2 {
        let old = cluster.wait_leader();
        // All writers use the leader, so batches are always in flight. Their timeout is long enough
        // that every response comes from the old leader after it resumes.
        let only = [cluster.address(old).to_owned()];
        let workload = Workload::start(
            &format!("{round}"),
            &only,
            4,
            Duration::from_secs(30),
            &mut random,
        );
        cluster.wait("a few acknowledged rows", |_| {
            match workload.acknowledged() {
                0..50 => Err("too few".to_owned()),
                _ => Ok(()),
            }
        });
        cluster.pause(old);
        let new = cluster.wait_leader_other_than(old);
        let insert = format!("INSERT INTO item(key, payload) VALUES('round {round}', 'by {new}')");
        let _ = cluster
            .client()
            .execute_sql(cluster.address(new), &insert)
            .expect_success();
        cluster.resume(old);
        cluster.wait_ready(old);
        history.attempts.extend(workload.stop().attempts);
        history.attempts.push(workload::Attempt {
            key: format!("round {round}"),
            payload: format!("by {new}"),
            request: format!("round {round}"),
            commit_status: CommitStatus::Acknowledged,
        });
    }
    let snapshot = cluster.assert_identical();
    let database = cluster.open(&snapshot);
    checker::assert_kept(&history, &database);
    cluster.assert_healthy_logs();
}
