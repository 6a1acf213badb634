//! Followers that have fallen behind the purged log catch up from a snapshot.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use wal_tests::in_process::{InProcessCluster, WAIT_TIMEOUT, request};
use wal_tests::links::{Path, Rule};
use wal_tests::subprocess::simulated;
use wallaby_host::HostConfig;
use wallaby_runtime::requests::SqlRequest;
use wallaby_sql::RequestKind;

use crate::in_flight::fixture::{count, long_lease, others, three_nodes};

/// Checkpoints and purges the log as early as possible.
pub(crate) fn purge_eagerly(options: &mut HostConfig) {
    options.database.log_tail_bytes = 64 << 10;
    options.database.checkpoint_wal_bytes = 256 << 10;
    options.database.log_segment_bytes = 1 << 20;
}

/// Stops a follower and writes until the leader has purged the next entry that the follower needs.
/// A partition is not enough, because entries in transit could still arrive later.
fn fall_behind(cluster: &mut InProcessCluster, leader: usize, follower: usize) -> u64 {
    let end = cluster.status(follower).last_log_index;
    cluster.stop(follower);
    cluster.wait("the log to be purged", |cluster| {
        let _ = cluster.commit(leader, &["INSERT INTO t(v) VALUES(hex(randomblob(8000)))"]);
        match cluster.status(leader).purged_index {
            purged if purged > end + 10 => Ok(()),
            purged => Err(format!("purged up to {purged}, the follower is at {end}")),
        }
    });
    end
}

#[test]
#[ignore = "long: cargo test-all"]
fn follower_installs_snapshot_under_load() {
    simulated(|| {
        let mut cluster = three_nodes(|options| {
            long_lease(options);
            purge_eagerly(options);
        });
        let leader = cluster.wait_leader();
        let [slow, _] = others(leader);
        let end = fall_behind(&mut cluster, leader, slow);
        let stop = Arc::new(AtomicBool::new(false));
        let writers: Vec<_> = (0..4)
            .map(|writer| {
                let (node, stop) = (cluster.node(leader), Arc::clone(&stop));
                cluster.spawn(async move {
                    let mut written = 0;
                    while !stop.load(Ordering::Relaxed) {
                        let sql = format!("INSERT INTO t(v) VALUES('writer {writer}')");
                        let request = request(&[&sql], RequestKind::Execute);
                        let timeout = WAIT_TIMEOUT;
                        let response = node.run(SqlRequest::new(request, timeout)).await;
                        response.unwrap();
                        written += 1;
                    }
                    written
                })
            })
            .collect();
        cluster.start_node(slow);
        let goal = cluster.status(leader).last_log_index + 50;
        cluster.wait("the follower to catch up", |cluster| {
            let status = cluster.status(slow);
            match status.applied_index {
                index if index > goal => Ok(()),
                index => Err(format!("at {index} of {goal}: {status:?}")),
            }
        });
        wait_for_snapshot(&cluster, slow, end);
        stop.store(true, Ordering::Relaxed);
        let written: Vec<i64> = writers
            .into_iter()
            .map(|writer| cluster.join(writer))
            .collect();
        let database = cluster.assert_identical();
        for (writer, written) in written.iter().enumerate() {
            assert_eq!(count(&database, &format!("writer {writer}")), *written);
        }
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn proposal_commits_when_quorum_needs_snapshot() {
    simulated(|| {
        let mut cluster = three_nodes(|options| {
            long_lease(options);
            purge_eagerly(options);
        });
        let leader = cluster.wait_leader();
        let [slow, third] = others(leader);
        let end = fall_behind(&mut cluster, leader, slow);
        cluster.wait_converged();
        let sql = ["INSERT INTO t(v) VALUES('waits for the database')"];
        let in_flight =
            cluster.propose_without_quorum(leader, &sql, |links| links.set_all(Rule::Cut));
        cluster.stop(third);
        // Let any snapshot transfer that started before the proposal fail.
        std::thread::sleep(Duration::from_secs(3));
        assert!(!in_flight.is_finished());
        // The quorum now depends on this follower. It needs a snapshot of the state before the
        // proposal, from the writer thread that is waiting for that proposal.
        cluster.links().set_pair(leader, slow, Rule::Open);
        cluster.start_node(slow);
        let _ = cluster.outcome(in_flight).unwrap();
        wait_for_snapshot(&cluster, slow, end);
        let _ = cluster.commit(slow, &["INSERT INTO t(v) VALUES('after')"]);
        cluster.heal();
        cluster.start_node(third);
        let database = cluster.assert_identical();
        assert_eq!(count(&database, "waits for the database"), 1);
        assert_eq!(count(&database, "after"), 1);
    });
}

/// Waits until the follower's log starts after index `end`, which shows that it installed a
/// snapshot.
pub(crate) fn wait_for_snapshot(cluster: &InProcessCluster, follower: usize, end: u64) {
    cluster.wait("the snapshot to be installed", |cluster| {
        match cluster.status(follower).purged_index {
            purged if purged > end => Ok(()),
            purged => Err(format!("last index was {end}, log starts at {purged}")),
        }
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn interrupted_snapshot_transfer_resumes() {
    simulated(|| {
        let mut cluster = three_nodes(|options| {
            long_lease(options);
            purge_eagerly(options);
        });
        let leader = cluster.wait_leader();
        let [slow, _] = others(leader);
        let end = fall_behind(&mut cluster, leader, slow);
        cluster.cut_off(slow);
        // About 20 MB, so that the transfer takes long enough to be interrupted.
        let sql = "INSERT INTO t(v) WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 2000) \
                   SELECT hex(randomblob(5000)) FROM n";
        let _ = cluster.commit(leader, &[sql]);
        let leader = cluster.wait_leader();
        // Without a delay, a transfer takes almost no simulated time.
        cluster.links().set_path(Path {
            delay: Duration::from_millis(2),
            datagram_bytes_max: usize::MAX,
        });
        cluster.start_node(slow);
        for _ in 0..2 {
            cluster.links().set_around(slow, Rule::Open);
            cluster.wait("a transfer to begin", |cluster| {
                let arriving = cluster.status(slow).transfers;
                let begun = arriving.iter().any(|transfer| transfer.bytes > 0);
                begun.then_some(()).ok_or_else(|| format!("{arriving:?}"))
            });
            cluster.cut_off(slow);
            let _ = cluster.commit(leader, &["INSERT INTO t(v) VALUES('between')"]);
            cluster.wait("the transfer to be aborted", |cluster| {
                let gone = cluster.status(slow).transfers.is_empty();
                gone.then_some(())
                    .ok_or_else(|| "still in progress".to_owned())
            });
        }
        cluster.links().set_around(slow, Rule::Lossy(5));
        cluster.wait("the follower to have the database", |cluster| {
            let (have, want) = (cluster.status(slow), cluster.status(leader));
            if have.data_index == want.data_index {
                return Ok(());
            }
            Err(format!("{} of {}", have.data_index, want.data_index))
        });
        cluster.heal();
        wait_for_snapshot(&cluster, slow, end);
        assert_eq!(count(&cluster.assert_identical(), "between"), 2);
    });
}
