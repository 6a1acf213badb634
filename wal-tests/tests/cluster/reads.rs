//! Reads on any node: linearizable reads are never stale, and a read waits for its minimum index.

use std::sync::Arc;
use std::time::Duration;

use wal_tests::in_process::{InProcessCluster, WAIT_TIMEOUT, request};
use wal_tests::links::Rule;
use wal_tests::simulation::disk::Disk;
use wal_tests::simulation::threads::DiskSpeed;
use wal_tests::subprocess::simulated;
use wallaby_runtime::requests::{Freshness, Level, RequestError, SqlRequest, SqlResponse};
use wallaby_sql::{RequestKind, StatementResult, Value as Cell};

const READ: &str = "SELECT n FROM counter";

/// Returns the single value of a result.
fn cell(response: &SqlResponse) -> Cell {
    let StatementResult::Rows(rows) = &response.reply.outcomes[0].result else {
        panic!("no rows: {response:?}");
    };
    rows.values.to_vec()[0][0].clone()
}

/// Starts a cluster with a one-row table. Also returns the leader and a follower.
fn start(nodes: usize) -> (InProcessCluster, usize, usize) {
    let cluster = InProcessCluster::start(nodes, 0, |options| {
        // This log keeps working while writes to the database hang.
        options.database.log_files = Some(Arc::new(Disk::new(false)));
    });
    let leader = cluster.wait_leader();
    let _ = cluster.commit(leader, &["CREATE TABLE counter(n INTEGER)"]);
    let _ = cluster.commit(leader, &["INSERT INTO counter VALUES(0)"]);
    cluster.wait_converged();
    (cluster, leader, (leader + 1) % nodes)
}

#[test]
fn minority_partition_serves_no_linearizable_reads() {
    simulated(|| {
        let (cluster, old, follower) = start(5);
        let majority: Vec<usize> = (0..5)
            .filter(|&node| node != old && node != follower)
            .collect();
        for &node in &majority {
            for lost in [old, follower] {
                cluster.links().set_pair(node, lost, Rule::Cut);
            }
        }
        let read = |node| cluster.begin_query(node, Level::Linearizable, READ, WAIT_TIMEOUT);
        let pending = [read(old), read(follower)];
        // The first attempt may be forwarded to the old leader before its loss is detected.
        let write = || cluster.execute(majority[0], &["UPDATE counter SET n = 1"], WAIT_TIMEOUT);
        cluster.wait("the majority to accept a write", |_| {
            write().map_err(|error| error.to_string())
        });
        let later = [read(old), read(follower)];
        std::thread::sleep(Duration::from_millis(500));
        for pending in pending.iter().chain(&later) {
            assert!(!pending.is_finished(), "no quorum can confirm the read");
        }
        cluster.heal();
        for pending in later {
            let response = cluster.outcome(pending).unwrap();
            assert_eq!(cell(&response), Cell::Integer(1));
        }
        for pending in pending {
            // Sent before the write, so either value is valid, but the read must complete.
            let _ = cluster.outcome(pending).unwrap();
        }
        let _ = cluster.assert_identical();
    });
}

/// Whether the node serves a local read that may be two seconds old.
fn is_fresh(cluster: &InProcessCluster, node: usize, strict: bool) -> bool {
    let max = Duration::from_secs(2);
    let mut read = SqlRequest::read(
        request(&[READ], RequestKind::Query),
        Level::None,
        WAIT_TIMEOUT,
    );
    read.freshness = Some(Freshness { max, strict });
    let pending = cluster.at(node, |node| async move { node.run(read).await });
    cluster.outcome(pending).unwrap().reply.error.is_none()
}

#[test]
#[ignore = "long: cargo test-all"]
fn leader_without_quorum_and_its_follower_become_stale() {
    simulated(|| {
        let (cluster, old, follower) = start(5);
        let verdicts =
            || [old, follower].map(|node| [false, true].map(|it| is_fresh(&cluster, node, it)));
        for lost in [old, follower] {
            cluster.cut_off(lost);
        }
        cluster.links().set_pair(old, follower, Rule::Open);
        std::thread::sleep(Duration::from_secs(1));
        assert_eq!(verdicts(), [[true; 2]; 2]);
        std::thread::sleep(Duration::from_secs(2));
        for _ in 0..20 {
            assert_eq!(verdicts(), [[false; 2]; 2]);
            std::thread::sleep(Duration::from_millis(250));
        }
        cluster.heal();
        cluster.wait("fresh reads", |_| {
            (verdicts() == [[true; 2]; 2])
                .then_some(())
                .ok_or(String::new())
        });
    });
}

#[test]
fn reads_skip_a_chunked_transaction_until_the_leader_shows_it() {
    simulated(|| {
        let (cluster, leader, follower) = start(3);
        let _ = cluster.commit(leader, &["CREATE TABLE large(v)"]);
        let read = |node, level| {
            cell(
                &cluster
                    .query(node, level, READ, Duration::from_millis(100))
                    .unwrap(),
            )
        };
        // The followers commit both chunks. The leader waits for its log, or then for its WAL.
        for (before, speed) in [(0, DiskSpeed::SyncsHang), (1, DiskSpeed::WritesHang)] {
            cluster.set_disk_speed(leader, speed);
            let large = [
                "INSERT INTO large VALUES(randomblob(3000000))",
                "UPDATE counter SET n = n + 1",
            ];
            let pending = cluster.begin(leader, &large, WAIT_TIMEOUT);
            std::thread::sleep(Duration::from_millis(700));
            assert_eq!(read(follower, Level::None), Cell::Integer(before));
            assert_eq!(read(leader, Level::Linearizable), Cell::Integer(before));
            if speed == DiskSpeed::SyncsHang {
                assert_eq!(read(follower, Level::Linearizable), Cell::Integer(before));
            }
            cluster.set_disk_speed(leader, DiskSpeed::Fast);
            let _ = cluster.outcome(pending).unwrap();
            for node in [leader, follower] {
                assert_eq!(read(node, Level::Linearizable), Cell::Integer(before + 1));
            }
        }
    });
}

#[test]
fn linearizable_read_waits_for_slow_apply() {
    simulated(|| {
        let (cluster, leader, follower) = start(3);
        for round in 1..=10 {
            // The follower stores the entry and learns of its commit, but cannot apply it.
            cluster.set_disk_speed(follower, DiskSpeed::WritesHang);
            let _ = cluster.commit(leader, &[&format!("UPDATE counter SET n = {round}")]);
            let read = cluster.begin_query(follower, Level::Linearizable, READ, WAIT_TIMEOUT);
            std::thread::sleep(Duration::from_millis(200));
            assert!(!read.is_finished());
            cluster.set_disk_speed(follower, DiskSpeed::Fast);
            let response = cluster.outcome(read).unwrap();
            assert_eq!(cell(&response), Cell::Integer(round));
        }
    });
}

#[test]
fn follower_reads_share_read_index_requests() {
    simulated(|| {
        let (cluster, leader, follower) = start(3);
        let count = |name: &str| {
            let all = cluster.node(follower).counters().all();
            all.iter().find(|count| count.name == name).unwrap().value
        };
        let before = count("read_index_questions");
        cluster.links().set_pair(leader, follower, Rule::Hold);
        let reads: Vec<_> = (0..100)
            .map(|_| cluster.begin_query(follower, Level::Linearizable, READ, WAIT_TIMEOUT))
            .collect();
        // The links hold the read index replies, so every read waits for the first one.
        std::thread::sleep(Duration::from_millis(60));
        assert!(reads.iter().all(|read| !read.is_finished()));
        cluster.heal();
        for read in reads {
            let response = cluster.outcome(read).unwrap();
            assert_eq!(response.served_by, format!("node{}:4001", follower + 1));
        }
        let requests = count("read_index_questions") - before;
        assert!((1..=20).contains(&requests), "{requests} for 100 reads");
    });
}

#[test]
fn read_waits_for_minimum_index() {
    simulated(|| {
        let (cluster, leader, follower) = start(3);
        let other = 3 - leader - follower;
        let read = |node: usize, level, index_min, timeout| {
            let request = request(&[READ], RequestKind::Query);
            let read = SqlRequest {
                index_min,
                ..SqlRequest::read(request, level, timeout)
            };
            let node = cluster.node(node);
            cluster.spawn(async move { node.run(read).await })
        };
        for round in 1..=50 {
            let sql = format!("UPDATE counter SET n = {round}");
            let index = cluster.commit(leader, &[&sql]).raft_index.unwrap();
            for node in [follower, other, leader] {
                let response = cluster
                    .outcome(read(node, Level::None, index, WAIT_TIMEOUT))
                    .unwrap();
                assert_eq!(cell(&response), Cell::Integer(round));
            }
        }
        // A partitioned node cannot reach the index, and reports a timeout.
        cluster.links().set_around(follower, Rule::Cut);
        let index = cluster.commit(leader, &["UPDATE counter SET n = 51"]);
        let index = index.raft_index.unwrap();
        let soon = Duration::from_millis(300);
        match cluster.outcome(read(follower, Level::None, index, soon)) {
            Err(RequestError::TimedOut(why)) => {
                assert!(why.contains(&format!("not yet {index};")), "{why}");
            }
            other => panic!("{other:?}"),
        }
        let old = cluster
            .outcome(read(follower, Level::None, 0, soon))
            .unwrap();
        assert_eq!(
            cell(&old),
            Cell::Integer(50),
            "without a minimum index the node serves its local state"
        );
        let waiting = read(follower, Level::None, index, WAIT_TIMEOUT);
        cluster.heal();
        let response = cluster.outcome(waiting).unwrap();
        assert_eq!(cell(&response), Cell::Integer(51));
        // An index that does not exist yet is awaited on whichever node serves the read.
        for level in [Level::Weak, Level::Linearizable, Level::Strong] {
            let index = cluster.status(leader).last_log_index + 1000;
            let result = cluster.outcome(read(follower, level, index, soon));
            assert!(
                matches!(result, Err(RequestError::TimedOut(_))),
                "{level:?}: {result:?}"
            );
        }
    });
}

#[test]
fn lagging_follower_forwards_unpreparable_statements() {
    simulated(|| {
        let (cluster, leader, follower) = start(3);
        cluster.cut_off(follower);
        let _ = cluster.commit(leader, &["CREATE TABLE fresh(v)"]);
        let texts = [
            "WITH c(v) AS (SELECT 1) INSERT INTO fresh SELECT v FROM c",
            "BEGIN; INSERT INTO fresh VALUES(2); COMMIT",
        ];
        let pending =
            texts.map(|sql| cluster.begin_unified(follower, Level::None, &[sql], WAIT_TIMEOUT));
        // The follower has now tried to prepare the statements, and does not have the table.
        std::thread::sleep(Duration::from_millis(50));
        cluster.heal();
        for pending in pending {
            let response = cluster.outcome(pending).unwrap();
            let result = &response.reply.outcomes[0].result;
            assert!(
                matches!(result, StatementResult::Written { .. }),
                "{result:?}"
            );
        }
        let read = cluster.begin_query(
            leader,
            Level::Weak,
            "SELECT sum(v) FROM fresh",
            WAIT_TIMEOUT,
        );
        assert_eq!(cell(&cluster.outcome(read).unwrap()), Cell::Integer(3));
    });
}
