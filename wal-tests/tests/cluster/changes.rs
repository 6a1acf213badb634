//! Change data capture: the feed delivers exactly what was committed, or says that it cannot.

mod consumer;
mod faults;
mod fixture;
mod retention;
mod workload;

use std::collections::BTreeMap;
use std::time::Duration;

use wal_tests::in_process::{InProcessCluster, WAIT_TIMEOUT};
use wal_tests::subprocess::simulated;
use wallaby_runtime::config::bootstrap::{Recovery, RecoveryMember};
use wallaby_runtime::requests::SqlRequest;
use wallaby_runtime::requests::changes::{FeedError, FeedPosition, FeedStart, Gone};
use wallaby_sql::{RequestKind, RqliteProgram};

use crate::fence::append_copies;
use crate::in_flight::catch_up::wait_for_snapshot;
use crate::in_flight::fixture::others;
use crate::transactions::fixture::Connection;
use fixture::{
    assert_feed, commit, crash_all, insert, large_insert, now, purge, read, read_from, set_capture,
    start,
};

#[test]
fn rolled_back_rows_are_not_delivered() {
    simulated(|| {
        let (cluster, position) = start(|_| {});
        let leader = cluster.wait_leader();
        let mut client = Connection::begin(&cluster, leader, "BEGIN");
        for sql in [
            "INSERT INTO t(id) VALUES(1)",
            "SAVEPOINT first",
            "INSERT INTO t(id) VALUES(101)",
            "ROLLBACK TO first",
            "INSERT INTO t(id) VALUES(2)",
        ] {
            client.must(&cluster, leader, sql);
        }
        let duplicate = "INSERT INTO t(id) VALUES(102), (1)";
        assert!(client.run(&cluster, leader, duplicate).is_err());
        // These requests wait for the transaction, and then share one batch.
        let requests = [
            ["INSERT INTO t(id) VALUES(103)", duplicate],
            ["INSERT INTO t(id) VALUES(3)", "INSERT INTO t(id) VALUES(4)"],
        ];
        let pending = requests.map(|sql| {
            let program = RqliteProgram {
                transaction: true,
                ..RqliteProgram::of_sql(RequestKind::Execute, sql)
            };
            let write = SqlRequest::new(program.into(), WAIT_TIMEOUT);
            cluster.at(leader, |node| async move { node.run(write).await })
        });
        client.must(&cluster, leader, "COMMIT");
        for pending in pending {
            let _ = cluster.outcome(pending).unwrap();
        }
        assert_feed(&cluster, position, &[1, 2, 3, 4]);
    });
}

/// The fence rejects a second copy of a delta, because the first one has changed the database.
#[test]
fn rejected_delta_is_not_delivered() {
    simulated(|| {
        let (mut cluster, position) = start(|_| {});
        let first = insert(&cluster, 1);
        let last = commit(&cluster, &large_insert(2, 16));
        assert!(last > first + 1, "the transaction has only one chunk");
        append_copies(&mut cluster, first..=last);
        assert_feed(&cluster, position, &Vec::from_iter(1..=16));
        let next = insert(&cluster, 17);
        assert_feed(&cluster, position, &Vec::from_iter(1..=17));
        // A feed that starts among the rejected deltas has not read the commit that precedes them.
        for index in last..next {
            assert_feed(&cluster, FeedPosition::after_index(index), &[17]);
        }
        for node in 0..3 {
            purge(&cluster, node, next - last, last);
        }
        assert_eq!(read_from(&cluster, 0, FeedStart::Earliest).ids(), [17]);
    });
}

/// Kills the leader of a transaction whose first chunks are committed. Returns the position before
/// that transaction.
fn abandon_chunks(cluster: &mut InProcessCluster) -> FeedPosition {
    loop {
        let (leader, position) = (cluster.wait_leader(), now(cluster));
        let goal = cluster.status(leader).last_log_index + 2;
        drop(cluster.begin(leader, &[&large_insert(100, 300)], WAIT_TIMEOUT));
        while cluster.status(leader).committed_index < goal {
            std::thread::sleep(Duration::from_micros(5));
        }
        cluster.kill(leader);
        cluster.start_node(leader);
        cluster.wait_leader();
        let database = cluster.assert_identical();
        if database.query_row("SELECT count(*) FROM t", [], |row| row.get(0)) == Ok(0) {
            return position;
        }
        // The followers already had the last chunk.
        commit(cluster, "DELETE FROM t");
    }
}

#[test]
fn abandoned_chunks_are_not_delivered() {
    simulated(|| {
        let (mut cluster, _) = start(|_| {});
        let position = abandon_chunks(&mut cluster);
        assert_feed(&cluster, position, &[]);
        let last = commit(&cluster, &large_insert(1, 15));
        for index in position.index()..last {
            let delivery = read(&cluster, 0, FeedPosition::after_index(index));
            assert_eq!(delivery.ids(), Vec::from_iter(1..=15), "after {index}");
        }
        assert_feed(&cluster, position, &Vec::from_iter(1..=15));
    });
}

/// A transaction has the index of its last chunk, so it follows the index of every other chunk.
#[test]
fn index_between_chunks_never_splits_transaction() {
    simulated(|| {
        let (cluster, _) = start(|_| {});
        let before = insert(&cluster, 1);
        let last = commit(&cluster, &large_insert(2, 40));
        assert!(last >= before + 4, "only {} chunks", last - before);
        let next = insert(&cluster, 41);
        for index in before..last {
            assert_feed(
                &cluster,
                FeedPosition::after_index(index),
                &Vec::from_iter(2..=41),
            );
        }
        let middle = last - 2;
        for node in 0..3 {
            purge(&cluster, node, next - middle, middle);
        }
        let gone = read(&cluster, 0, FeedPosition::after_index(middle)).gone_after(&[]);
        assert!(matches!(gone, Gone::Purged { .. }), "{gone:?}");
        assert_eq!(read_from(&cluster, 0, FeedStart::Earliest).ids(), [41]);
    });
}

#[test]
fn commits_without_capture_are_reported() {
    simulated(|| {
        let (cluster, position) = start(|_| {});
        insert(&cluster, 1);
        let last_captured = now(&cluster);
        set_capture(&cluster, false);
        let missed = insert(&cluster, 2);
        for node in 0..3 {
            let error = read(&cluster, node, position).error;
            assert!(matches!(error, Some(FeedError::Disabled)), "{error:?}");
        }
        set_capture(&cluster, true);
        let enabled = now(&cluster);
        insert(&cluster, 3);
        let after_index = FeedPosition::after_index(missed - 1);
        for (node, start) in [position, last_captured, after_index]
            .into_iter()
            .enumerate()
        {
            let delivery = read(&cluster, node, start);
            // The feed may deliver the commits that precede the gap.
            let ids = &[1][..delivery.events.len().min(usize::from(start == position))];
            let gone = delivery.gone_after(ids);
            assert!(matches!(gone, Gone::NotCaptured { .. }), "{gone:?}");
        }
        assert_feed(&cluster, enabled, &[3]);
        assert_eq!(read_from(&cluster, 0, FeedStart::Earliest).ids(), [3]);
    });
}

/// The only survivor lacks a commit that a consumer has read, and reuses its index.
#[test]
fn settings_survive_snapshot_rebuild_and_recovery() {
    simulated(|| {
        let (mut cluster, _) = start(|_| {});
        let leader = cluster.wait_leader();
        let [behind, third] = others(leader);
        let settings = |cluster: &InProcessCluster, node| {
            cluster
                .node(node)
                .archiving()
                .applied_state()
                .unwrap()
                .settings
        };
        cluster.stop(behind);
        let end = cluster.status(leader).last_log_index;
        let secret = cluster.at(
            third,
            |it| async move { it.session_secret(WAIT_TIMEOUT).await },
        );
        let secret = cluster.join(secret).unwrap();
        commit(&cluster, "PRAGMA secure_delete=ON");
        let expected = settings(&cluster, leader);
        assert_eq!(expected.session_secret.map(|it| it.0), Some(secret));
        assert!(expected.secure_delete == 1 && expected.capture_index.is_some());
        purge(&cluster, leader, 0, end + 2);
        cluster.start_node(behind);
        wait_for_snapshot(&cluster, behind, end);
        assert_eq!(settings(&cluster, behind), expected, "after a snapshot");

        cluster.stop(third);
        std::fs::write(
            cluster.options(third).database.data_dir.join("settings"),
            "WBST....",
        )
        .unwrap();
        cluster.start_node(third);
        cluster.wait_ready();
        cluster.wait_converged();
        assert_eq!(settings(&cluster, third), expected, "after a rebuild");

        for node in 0..3 {
            cluster.kill(node);
        }
        let options = cluster.options(behind);
        let file = options.database.data_dir.join("peers.json");
        std::fs::write(&file, "").unwrap();
        let members = vec![RecoveryMember {
            name: options.node.name.clone().unwrap(),
            raft_addr: options.node.advertised_raft_addr().to_owned(),
            voter: true,
        }];
        options.database.recovery = Some(Recovery {
            members,
            joining: BTreeMap::new(),
            file,
        });
        cluster.start_node(behind);
        cluster.wait_leader();
        assert_eq!(settings(&cluster, behind), expected, "after a recovery");
        assert!(cluster.status(behind).foreign_keys);
    });
}

#[test]
fn position_lost_in_recovery_is_rejected() {
    simulated(|| {
        let (mut cluster, _) = start(|_| {});
        insert(&cluster, 1);
        let leader = cluster.wait_leader();
        let [survivor, third] = others(leader);
        cluster.stop(survivor);
        (2..=8).for_each(|id| {
            insert(&cluster, id);
        });
        let lost = now(&cluster);
        cluster.kill(leader);
        cluster.kill(third);
        let options = cluster.options(survivor);
        let file = options.database.data_dir.join("peers.json");
        std::fs::write(&file, "").unwrap();
        let members = vec![RecoveryMember {
            name: options.node.name.clone().unwrap(),
            raft_addr: options.node.advertised_raft_addr().to_owned(),
            voter: true,
        }];
        options.database.recovery = Some(Recovery {
            members,
            joining: BTreeMap::new(),
            file,
        });
        cluster.start_node(survivor);
        cluster.options(survivor).database.recovery = None;
        let recovered = now(&cluster);
        // First the position is beyond the end of the log, then within it.
        for id in 11..=20 {
            let gone = read(&cluster, survivor, lost).gone_after(&[]);
            assert!(matches!(gone, Gone::OtherTimeline), "{gone:?}");
            insert(&cluster, id);
        }
        assert!(now(&cluster).index() > lost.index() + 1);
        crash_all(&mut cluster);
        assert_feed(&cluster, recovered, &Vec::from_iter(11..=20));
    });
}
