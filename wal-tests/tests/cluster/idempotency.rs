//! Idempotency keys: a retried write returns the cached reply, across failovers and restarts.

use std::time::Duration;

use wal_tests::in_process::{InProcessCluster, Pending, WAIT_TIMEOUT, request};
use wal_tests::seed::{Random, seed};
use wal_tests::subprocess::simulated;
use wallaby_runtime::requests::idempotency_key::IdempotencyKey;
use wallaby_runtime::requests::{RequestError, SqlRequest, SqlResponse};
use wallaby_sql::RequestKind;

/// The reply has 6 kB, like that of a worker which claims a job.
const INSERT: &str = "INSERT INTO t VALUES(1) RETURNING rowid, randomblob(6000)";

fn cluster() -> (InProcessCluster, usize) {
    let cluster = InProcessCluster::start(3, 0, |_| {});
    let leader = cluster.wait_leader();
    let _ = cluster.commit(leader, &["CREATE TABLE t(n INTEGER)"]);
    cluster.wait_converged();
    (cluster, leader)
}

pub(crate) fn begin(cluster: &InProcessCluster, node: usize, name: &str, sql: &str) -> Pending {
    let write = SqlRequest::new(request(&[sql], RequestKind::Unified), WAIT_TIMEOUT);
    let key = Some(IdempotencyKey::new(
        None,
        name.as_bytes(),
        &[sql.as_bytes()],
    ));
    cluster.at(node, |node| async move {
        node.run(SqlRequest { key, ..write }).await
    })
}

fn send(
    cluster: &InProcessCluster,
    node: usize,
    name: &str,
    sql: &str,
) -> Result<SqlResponse, RequestError> {
    cluster.outcome(begin(cluster, node, name, sql))
}

/// Returns the reply that a node sent before it was killed, if any.
fn reply_if_finished(
    cluster: &InProcessCluster,
    write: Pending,
) -> Option<Result<SqlResponse, RequestError>> {
    write.is_finished().then(|| cluster.outcome(write))
}

#[track_caller]
fn assert_rows(cluster: &InProcessCluster, expected: i64) {
    cluster.wait_converged();
    let rows = cluster.assert_identical();
    let count = rows.query_row("SELECT count(*) FROM t", (), |row| row.get(0));
    assert_eq!(count, Ok(expected));
}

#[test]
fn retry_returns_cached_reply() {
    simulated(|| {
        let (mut cluster, leader) = cluster();
        let first = send(&cluster, leader, "a", INSERT).unwrap();
        let assert_same = |cluster: &InProcessCluster, what: &str| {
            for node in 0..3 {
                let again = send(cluster, node, "a", INSERT).unwrap();
                let rows = |response: &SqlResponse| response.reply.outcomes[0].result.clone();
                assert_eq!(rows(&again), rows(&first), "{what}, node {node}");
                assert_eq!(again.raft_index, first.raft_index, "{what}, node {node}");
            }
        };
        assert_same(&cluster, "immediately");
        let other = send(&cluster, leader, "a", "INSERT INTO t VALUES(2)");
        assert_eq!(other.unwrap_err(), RequestError::KeyReused);
        cluster.kill(leader);
        let _ = cluster.wait_leader_other_than(leader);
        cluster.start_node(leader);
        cluster.wait_ready();
        assert_same(&cluster, "after a failover");
        (0..3).for_each(|node| cluster.kill(node));
        (0..3).for_each(|node| cluster.start_node(node));
        cluster.wait_ready();
        assert_same(&cluster, "after all nodes were killed");
        assert_rows(&cluster, 1);
    });
}

#[test]
fn concurrent_duplicates_execute_once() {
    simulated(|| {
        let (cluster, _) = cluster();
        let sent: Vec<_> = (0..12)
            .map(|number| begin(&cluster, number % 3, "a", INSERT))
            .collect();
        let indexes = sent
            .into_iter()
            .map(|sent| cluster.outcome(sent).unwrap().raft_index);
        let indexes: Vec<_> = indexes.collect();
        assert!(indexes[0].is_some() && indexes.iter().all(|index| *index == indexes[0]));
        assert_rows(&cluster, 1);
    });
}

#[test]
fn key_reused_for_different_write_is_rejected() {
    simulated(|| {
        let (cluster, _) = cluster();
        for round in 0..10 {
            let name = format!("{round}");
            let sent: Vec<_> = (0..6)
                .map(|number| {
                    let sql = format!("INSERT INTO t VALUES({})", number % 2);
                    begin(&cluster, number % 3, &name, &sql)
                })
                .collect();
            let outcomes = sent.into_iter().map(|write| cluster.outcome(write));
            let done = outcomes.filter(|outcome| match outcome {
                Ok(_) => true,
                Err(error) => {
                    assert_eq!(*error, RequestError::KeyReused);
                    false
                }
            });
            assert_eq!(done.count(), 3);
        }
        assert_rows(&cluster, 10);
    });
}

/// Running the write again could overwrite later writes, even though its first run had no effect.
#[test]
fn no_op_write_is_not_rerun() {
    simulated(|| {
        let (cluster, leader) = cluster();
        let _ = cluster.commit(leader, &["INSERT INTO t VALUES(1)"]);
        for (name, sql) in [
            ("same", "UPDATE t SET n = 1"),
            ("none", "DELETE FROM t WHERE n = 2"),
        ] {
            let first = send(&cluster, leader, name, sql).unwrap();
            let _ = cluster.commit(leader, &["UPDATE t SET n = 2"]);
            let again = send(&cluster, leader, name, sql).unwrap();
            assert!(first.raft_index.is_some());
            assert_eq!(again.raft_index, first.raft_index, "{sql}");
            let _ = cluster.commit(leader, &["UPDATE t SET n = 1 WHERE n = 2"]);
        }
        assert_rows(&cluster, 1);
    });
}

/// Repeatedly kills the leader while replies are outstanding. Some clients write through a
/// follower, which retries on the next leader. The others write to the leader directly, and retry
/// if the write has a key. `WAL_LEADER_KILLS` sets the number of rounds.
#[test]
#[ignore = "long: cargo test-all"]
fn leader_crashes_neither_lose_nor_duplicate_writes() {
    simulated(|| {
        let (mut cluster, _) = cluster();
        let kills = std::env::var("WAL_LEADER_KILLS").map_or(10, |kills| kills.parse().unwrap());
        let mut random = Random::new(seed());
        let mut expected = Vec::new();
        for round in 0..kills {
            let leader = cluster.wait_leader();
            let insert = |number: u32| format!("INSERT INTO t VALUES({})", round * 100 + number);
            let forwarded: Vec<_> = (0..10)
                .map(|number| cluster.begin((leader + 1) % 3, &[&insert(number)], WAIT_TIMEOUT))
                .collect();
            let sent: Vec<_> = (10..20)
                .map(|number| begin(&cluster, leader, &insert(number), &insert(number)))
                .collect();
            let plain: Vec<_> = (20..30)
                .map(|number| cluster.begin(leader, &[&insert(number)], WAIT_TIMEOUT))
                .collect();
            std::thread::sleep(Duration::from_micros(random.number_below(3000)));
            cluster.kill(leader);
            for (number, write) in (0..).zip(forwarded) {
                let times = match cluster.outcome(write) {
                    Ok(_) => 1..=1,
                    // The follower had not forwarded the write yet.
                    Err(RequestError::LeaderNotFound) => 0..=0,
                    Err(error) => panic!("{error}"),
                };
                expected.push((round * 100 + number, times));
            }
            for (number, write) in (10..).zip(sent) {
                if reply_if_finished(&cluster, write).is_none_or(|reply| reply.is_err()) {
                    let (node, sql) = ((leader + 2) % 3, insert(number));
                    let _ = send(&cluster, node, &sql, &sql).unwrap();
                }
                expected.push((round * 100 + number, 1..=1));
            }
            for (number, write) in (20..).zip(plain) {
                let times = match reply_if_finished(&cluster, write) {
                    Some(Ok(_)) => 1..=1,
                    None | Some(Err(RequestError::Unknown(_))) => 0..=1,
                    Some(Err(_)) => 0..=0,
                };
                expected.push((round * 100 + number, times));
            }
            cluster.start_node(leader);
            cluster.wait_ready();
        }
        cluster.wait_converged();
        let rows = cluster.assert_identical();
        for (value, times) in expected {
            let count = rows.query_row("SELECT count(*) FROM t WHERE n = ?", [value], |row| {
                row.get::<_, i64>(0)
            });
            assert!(times.contains(&count.unwrap()), "{value}: {times:?}");
        }
    });
}

/// The node is restored from a snapshot, so it never applies the entry that holds the reply.
#[test]
fn snapshot_includes_cached_replies() {
    simulated(|| {
        let tune = |options: &mut wallaby_host::HostConfig| {
            options.database.log_tail_bytes = 0;
            options.database.log_segment_bytes = 64 << 10;
            options.database.checkpoint_wal_bytes = 64 << 10;
        };
        let mut cluster = InProcessCluster::start(3, 0, tune);
        let leader = cluster.wait_leader();
        let _ = cluster.commit(leader, &["CREATE TABLE t(n)"]);
        let first = send(&cluster, leader, "a", INSERT).unwrap();
        let lost = (leader + 1) % 3;
        cluster.kill(lost);
        for _ in 0..300 {
            let _ = cluster.commit(leader, &["INSERT INTO t VALUES(randomblob(4000))"]);
        }
        cluster.wipe(lost);
        cluster.start_node(lost);
        cluster.wait_converged();
        let step_down = |cluster: &InProcessCluster| {
            let to = Some(cluster.status(lost).name);
            cluster.join(cluster.at(cluster.wait_leader(), |node| async move {
                node.admin().step_down(to, true, WAIT_TIMEOUT, None).await
            }))
        };
        cluster.wait("the wiped node to lead", |cluster| {
            step_down(cluster).map_err(|error| error.to_string())
        });
        assert_eq!(cluster.wait_leader(), lost);
        let again = send(&cluster, lost, "a", INSERT).unwrap();
        assert_eq!(again.raft_index, first.raft_index);
        assert_rows(&cluster, 301);
    });
}
