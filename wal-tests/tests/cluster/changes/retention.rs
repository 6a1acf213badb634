//! How long the log is retained for consumers, and what they receive when it is not.

use std::time::Duration;

use node::{FeedPosition, FeedStart, Gone};
use wal_tests::in_process::InProcessCluster;
use wal_tests::subprocess::simulated;

use super::fixture::{
    assert_feed, commit, crash_all, drain, insert, large_insert, now, open, purge, read, read_from,
    start,
};
use crate::in_flight::catch_up::wait_for_snapshot;
use crate::in_flight::fixture::others;

/// Long enough for every node to have run its periodic purge twice.
const PURGE_INTERVALS: Duration = Duration::from_secs(11);

/// Inserts the rows from `first` to `last`, ten in each commit.
fn fill(cluster: &InProcessCluster, first: i64, last: i64) {
    for id in (first..=last).step_by(10) {
        commit(cluster, &large_insert(id, id + 9));
    }
}

/// Has every node purge all that it may.
fn purge_all(cluster: &InProcessCluster, index: u64) {
    for node in cluster.running() {
        purge(cluster, node, 0, index);
    }
}

/// Acknowledges an index for the webhook, and waits until all nodes know it.
fn acknowledge(cluster: &InProcessCluster, index: u64) {
    cluster.wait("the acknowledged index to be replicated", |cluster| {
        let leader = cluster.wait_leader();
        cluster.join(cluster.at(leader, |node| async move {
            node.acknowledge_changes(index).await;
        }));
        let known = |node| {
            cluster
                .node(node)
                .change_status()
                .unwrap()
                .acknowledged_index
        };
        let known: Vec<_> = cluster.running().into_iter().map(known).collect();
        let is_replicated = known.iter().all(|&known| known == Some(index));
        is_replicated.then_some(()).ok_or(format!("{known:?}"))
    });
}

#[test]
fn purged_position_is_gone() {
    simulated(|| {
        let (cluster, position) = start(|_| {});
        let purged = insert(&cluster, 1);
        let retained = now(&cluster);
        insert(&cluster, 2);
        let unread = open(&cluster, 0, FeedStart::After(position), false).unwrap();
        for node in 0..3 {
            purge(&cluster, node, 1, purged);
        }
        // A plain index has no timeline check that could reveal the gap.
        for start in [FeedPosition::after_index(position.index()), position] {
            for node in 0..3 {
                let gone = read(&cluster, node, start).gone_after(&[]);
                assert!(
                    matches!(
                        gone,
                        Gone::Purged {
                            unreachable: None,
                            ..
                        }
                    ),
                    "{gone:?}"
                );
            }
        }
        // The open feed may have read ahead.
        let delivery = drain(&cluster, 0, unread);
        if delivery.error.is_some() {
            assert!(matches!(delivery.gone_after(&[]), Gone::Purged { .. }));
        } else {
            assert_eq!(delivery.ids(), [1, 2]);
        }
        assert_feed(&cluster, retained, &[2]);
    });
}

/// An idle consumer has missed nothing, although its last commit is no longer in the log.
#[test]
fn current_position_survives_purge() {
    simulated(|| {
        let (mut cluster, _) = start(|_| {});
        insert(&cluster, 1);
        let position = now(&cluster);
        // An election appends an entry that is not a commit.
        crash_all(&mut cluster);
        purge_all(&cluster, position.index());
        assert_feed(&cluster, position, &[]);
        insert(&cluster, 2);
        assert_feed(&cluster, position, &[2]);
    });
}

#[test]
fn node_filled_by_snapshot_reads_from_peer() {
    simulated(|| {
        let (mut cluster, position) = start(|_| {});
        let leader = cluster.wait_leader();
        let [filled, complete] = others(leader);
        let end = cluster.status(filled).last_log_index;
        cluster.stop(filled);
        insert(&cluster, 1);
        let last = commit(&cluster, &large_insert(2, 30));
        purge(&cluster, leader, 0, last);
        cluster.start_node(filled);
        wait_for_snapshot(&cluster, filled, end);
        insert(&cluster, 31);
        assert_feed(&cluster, position, &Vec::from_iter(1..=31));
        let middle = read(&cluster, complete, position).events[10].position;
        assert_feed(&cluster, middle, &Vec::from_iter(12..=31));
        cluster.stop(complete);
        let gone = read(&cluster, filled, position).gone_after(&[]);
        assert!(
            matches!(
                gone,
                Gone::Purged {
                    unreachable: Some(_),
                    ..
                }
            ),
            "{gone:?}"
        );
        cluster.start_node(complete);
        cluster.wait("the peer to serve its log again", |cluster| {
            read(cluster, filled, position)
                .error
                .map_or(Ok(()), |error| Err(error.to_string()))
        });
    });
}

#[test]
fn setting_and_acknowledged_index_survive_restart_and_snapshot() {
    simulated(|| {
        let (mut cluster, _) = start(|options| options.changes.has_webhook = true);
        let acknowledged = insert(&cluster, 1);
        acknowledge(&cluster, acknowledged);
        let enabled = cluster.node(0).change_status().unwrap().enabled_index;
        assert!(enabled.is_some());
        let check = |cluster: &InProcessCluster, id: i64| {
            let position = now(cluster);
            let index = insert(cluster, id);
            assert_feed(cluster, position, &[id]);
            for node in cluster.running() {
                let status = cluster.node(node).change_status().unwrap();
                let found = (status.enabled_index, status.acknowledged_index);
                assert_eq!(found, (enabled, Some(acknowledged)), "node {}", node + 1);
            }
            index
        };
        // With a webhook, a node would enable capture again, and would retain the log.
        (0..4).for_each(|node| cluster.options(node).changes.has_webhook = false);
        crash_all(&mut cluster);
        purge_all(&cluster, check(&cluster, 2));
        crash_all(&mut cluster);
        let last = check(&cluster, 3);
        purge_all(&cluster, last);
        cluster.start_node(3);
        wait_for_snapshot(&cluster, 3, last - 1);
        cluster.wait_ready();
        check(&cluster, 4);
        crash_all(&mut cluster);
        check(&cluster, 5);
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn log_is_retained_up_to_retention() {
    simulated(|| {
        let (cluster, position) = start(|options| options.changes.retention_bytes = 5 << 20);
        fill(&cluster, 1, 150);
        std::thread::sleep(PURGE_INTERVALS);
        assert_feed(&cluster, position, &Vec::from_iter(1..=150));
        fill(&cluster, 151, 500);
        std::thread::sleep(PURGE_INTERVALS);
        for node in 0..3 {
            let gone = read(&cluster, node, position).gone_after(&[]);
            assert!(matches!(gone, Gone::Purged { .. }), "{gone:?}");
            let ids = read_from(&cluster, node, FeedStart::Earliest).ids();
            assert!(ids[0] <= 351 && ids[0] % 10 == 1, "starts at {}", ids[0]);
            assert_eq!(ids, Vec::from_iter(ids[0]..=500));
        }
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn log_is_retained_for_webhook_up_to_backlog_limit() {
    simulated(|| {
        let (cluster, _) = start(|options| {
            options.changes.has_webhook = true;
            options.changes.retention_bytes = 0;
            options.changes.backlog_bytes_max = 5 << 20;
        });
        let acknowledged = insert(&cluster, 0);
        let position = now(&cluster);
        acknowledge(&cluster, acknowledged);
        fill(&cluster, 1, 150);
        std::thread::sleep(PURGE_INTERVALS);
        purge_all(&cluster, acknowledged - 1);
        for node in 0..3 {
            assert!(cluster.status(node).purged_index <= acknowledged);
            assert!(cluster.node(node).change_status().unwrap().backlog_bytes > 1_500_000);
        }
        assert_feed(&cluster, position, &Vec::from_iter(1..=150));
        // Writes do not wait for the webhook, and the log does not outgrow the limit.
        fill(&cluster, 151, 500);
        std::thread::sleep(PURGE_INTERVALS);
        for node in 0..3 {
            let gone = read(&cluster, node, position).gone_after(&[]);
            assert!(matches!(gone, Gone::Purged { .. }), "{gone:?}");
        }
        let last = insert(&cluster, 501);
        acknowledge(&cluster, last);
        purge_all(&cluster, last - 1);
    });
}
