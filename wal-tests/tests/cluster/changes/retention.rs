//! How long the log is retained for consumers, and what they receive when it is not.

use std::time::Duration;

use wal_tests::in_process::InProcessCluster;
use wal_tests::subprocess::simulated;
use wallaby_host::HostConfig;
use wallaby_runtime::requests::changes::{FeedPosition, FeedStart, Gone, Retention};

use super::fixture::{
    assert_feed, commit, crash_all, drain, insert, large_insert, now, open, purge, read, read_from,
    set_capture, start,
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
                .monitor()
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
#[ignore = "long: cargo test-all"]
fn setting_and_acknowledged_index_survive_restart_and_snapshot() {
    simulated(|| {
        let (mut cluster, _) = start(|options| options.database.changes.has_webhook = true);
        let acknowledged = insert(&cluster, 1);
        acknowledge(&cluster, acknowledged);
        let enabled = cluster
            .node(0)
            .monitor()
            .change_status()
            .unwrap()
            .enabled_index;
        assert!(enabled.is_some());
        let check = |cluster: &InProcessCluster, id: i64| {
            let position = now(cluster);
            let index = insert(cluster, id);
            assert_feed(cluster, position, &[id]);
            for node in cluster.running() {
                let status = cluster.node(node).monitor().change_status().unwrap();
                let found = (status.enabled_index, status.acknowledged_index);
                assert_eq!(found, (enabled, Some(acknowledged)), "node {}", node + 1);
            }
            index
        };
        // With a webhook, a node would enable capture again, and would retain the log.
        (0..4).for_each(|node| cluster.options(node).database.changes.has_webhook = false);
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

/// Asserts that the oldest time of each node is that of its first event. Returns the first rows.
#[track_caller]
fn assert_oldest_time(cluster: &InProcessCluster) -> Vec<i64> {
    let status = |node| cluster.node(node).monitor().change_status().unwrap();
    let first_rows = cluster.running().into_iter().map(|node| {
        let delivery = read_from(cluster, node, FeedStart::Earliest);
        // The feed also has what only a peer retains.
        let longest = cluster.running().into_iter().map(status);
        let oldest = longest.filter_map(|it| it.oldest_time).min().unwrap();
        assert_eq!(oldest.0, delivery.events[0].time_us);
        delivery.ids()[0]
    });
    first_rows.collect()
}

/// Checks a configuration that retains 5 MiB.
fn assert_retained_up_to_size(tune: fn(&mut HostConfig)) {
    let (cluster, position) = start(tune);
    fill(&cluster, 1, 150);
    std::thread::sleep(PURGE_INTERVALS);
    assert_feed(&cluster, position, &Vec::from_iter(1..=150));
    fill(&cluster, 151, 500);
    std::thread::sleep(PURGE_INTERVALS);
    for (node, first) in assert_oldest_time(&cluster).into_iter().enumerate() {
        let gone = read(&cluster, node, position).gone_after(&[]);
        assert!(matches!(gone, Gone::Purged { .. }), "{gone:?}");
        assert!(first <= 351 && first % 10 == 1, "starts at {first}");
        let ids = read_from(&cluster, node, FeedStart::Earliest).ids();
        assert_eq!(ids, Vec::from_iter(first..=500));
    }
}

#[test]
#[ignore = "long: cargo test-all"]
fn log_is_retained_up_to_retention() {
    simulated(|| {
        assert_retained_up_to_size(|it| it.database.changes.retention = Retention::Bytes(5 << 20));
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn retention_by_time_is_bounded_by_size() {
    simulated(|| {
        assert_retained_up_to_size(|it| it.database.changes.backlog_bytes_max = Some(5 << 20));
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn changes_expire_by_age_across_a_restart() {
    simulated(|| {
        let age = Duration::from_secs(60);
        let (mut cluster, position) = start(|options| {
            options.database.changes.retention = Retention::Time(age);
            // Rare heartbeats make simulated time cheap.
            options.database.heartbeat = Some(Duration::from_millis(300));
            options.database.election = Some(Duration::from_secs(1));
        });
        fill(&cluster, 1, 150);
        let middle = now(&cluster);
        std::thread::sleep(age / 2);
        fill(&cluster, 151, 300);
        crash_all(&mut cluster);
        assert_feed(&cluster, position, &Vec::from_iter(1..=300));
        std::thread::sleep(age / 2 + PURGE_INTERVALS);
        assert_eq!(assert_oldest_time(&cluster), [151; 3]);
        assert_feed(&cluster, middle, &Vec::from_iter(151..=300));
        let gone = read(&cluster, 0, position).gone_after(&[]);
        assert!(matches!(gone, Gone::Purged { .. }), "{gone:?}");
        // Without capture, nothing is retained for its age.
        set_capture(&cluster, false);
        let end = cluster.status(0).last_log_index;
        fill(&cluster, 301, 600);
        std::thread::sleep(PURGE_INTERVALS);
        for node in 0..3 {
            let status = cluster.node(node).monitor().change_status().unwrap();
            assert!(status.retained_index > end, "{status:?}");
            assert_eq!(status.oldest_time, None);
        }
    });
}

/// The remaining chunks of a transaction are not an available change.
#[test]
fn oldest_time_skips_a_partly_purged_transaction() {
    simulated(|| {
        let (mut cluster, _) = start(|_| {});
        let last = commit(&cluster, &large_insert(1, 40));
        let next = insert(&cluster, 41);
        for node in 0..3 {
            purge(&cluster, node, next - last + 2, last - 2);
        }
        assert_eq!(assert_oldest_time(&cluster), [41; 3]);
        crash_all(&mut cluster);
        assert_eq!(assert_oldest_time(&cluster), [41; 3]);
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn log_is_retained_for_webhook_up_to_backlog_limit() {
    simulated(|| {
        let (cluster, _) = start(|options| {
            options.database.changes.has_webhook = true;
            options.database.changes.retention = Retention::Bytes(0);
            options.database.changes.backlog_bytes_max = Some(5 << 20);
        });
        let acknowledged = insert(&cluster, 0);
        let position = now(&cluster);
        acknowledge(&cluster, acknowledged);
        fill(&cluster, 1, 150);
        std::thread::sleep(PURGE_INTERVALS);
        purge_all(&cluster, acknowledged - 1);
        for node in 0..3 {
            assert!(cluster.status(node).purged_index <= acknowledged);
            assert!(
                cluster
                    .node(node)
                    .monitor()
                    .change_status()
                    .unwrap()
                    .backlog
                    .bytes
                    > 1_500_000
            );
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
