//! Writes with a key: sent again they are answered as before, whatever happened in between.

use std::time::Duration;

use node::{Refusal, Served, Shape, WriteKey, WriteRequest};
use wal_tests::apart::simulated;
use wal_tests::linked::{LinkedCluster, PATIENCE, Pending, request};
use wal_tests::seed::{Random, seed};

const INSERT: &str = "INSERT INTO t VALUES(1) RETURNING rowid";

fn cluster() -> (LinkedCluster, usize) {
    let cluster = LinkedCluster::start(3, 0, |_| {});
    let leader = cluster.wait_leader();
    let _ = cluster.commit(leader, &["CREATE TABLE t(n INTEGER)"]);
    cluster.wait_converged();
    (cluster, leader)
}

fn begin(cluster: &LinkedCluster, node: usize, name: &str, sql: &str) -> Pending {
    let write = WriteRequest::new(request(&[sql], Shape::Unified), PATIENCE);
    let key = Some(WriteKey::new(None, name.as_bytes(), &[sql.as_bytes()]));
    cluster.at(node, |node| async move {
        node.execute(WriteRequest { key, ..write }).await
    })
}

fn send(cluster: &LinkedCluster, node: usize, name: &str, sql: &str) -> Result<Served, Refusal> {
    cluster.outcome(begin(cluster, node, name, sql))
}

/// What a node answered before it died, if it did.
fn answered(cluster: &LinkedCluster, write: Pending) -> Option<Result<Served, Refusal>> {
    write.is_finished().then(|| cluster.outcome(write))
}

#[track_caller]
fn assert_rows(cluster: &LinkedCluster, expected: i64) {
    cluster.wait_converged();
    let rows = cluster.assert_identical();
    let count = rows.query_row("SELECT count(*) FROM t", (), |row| row.get(0));
    assert_eq!(count, Ok(expected));
}

#[test]
fn a_write_that_is_sent_again_is_answered_as_before() {
    simulated(|| {
        let (mut cluster, leader) = cluster();
        let first = send(&cluster, leader, "a", INSERT).unwrap();
        let assert_same = |cluster: &LinkedCluster, what: &str| {
            for node in 0..3 {
                let again = send(cluster, node, "a", INSERT).unwrap();
                let rows = |served: &Served| served.reply.outcomes[0].answer.clone();
                assert_eq!(rows(&again), rows(&first), "{what}, node {node}");
                assert_eq!(again.raft_index, first.raft_index, "{what}, node {node}");
            }
        };
        assert_same(&cluster, "at once");
        let other = send(&cluster, leader, "a", "INSERT INTO t VALUES(2)");
        assert_eq!(other.unwrap_err(), Refusal::KeyReused);
        cluster.kill(leader);
        let _ = cluster.wait_leader_other_than(leader);
        cluster.start_node(leader);
        cluster.wait_ready();
        assert_same(&cluster, "after another leader took over");
        (0..3).for_each(|node| cluster.kill(node));
        (0..3).for_each(|node| cluster.start_node(node));
        cluster.wait_ready();
        assert_same(&cluster, "after everybody was killed");
        assert_rows(&cluster, 1);
    });
}

#[test]
fn a_write_that_is_sent_twice_at_the_same_time_is_done_once() {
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
fn of_two_writes_with_one_name_one_is_done() {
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
                Err(refusal) => {
                    assert_eq!(*refusal, Refusal::KeyReused);
                    false
                }
            });
            assert_eq!(done.count(), 3);
        }
        assert_rows(&cluster, 10);
    });
}

/// What changed nothing at first would undo what others have written since.
#[test]
fn a_write_that_changed_nothing_is_not_run_again_either() {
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

/// Leaders die with the answers, again and again. Some clients send their write to a follower, which
/// asks the next leader; the others were talking to the leader, and send it again if it has a key.
/// `WAL_LEADER_KILLS` says how often.
#[test]
fn leaders_that_die_lose_nothing_and_have_nothing_done_twice() {
    simulated(|| {
        let (mut cluster, _) = cluster();
        let kills = std::env::var("WAL_LEADER_KILLS").map_or(10, |kills| kills.parse().unwrap());
        let mut random = Random::new(seed());
        let mut expected = Vec::new();
        for round in 0..kills {
            let leader = cluster.wait_leader();
            let insert = |number: u32| format!("INSERT INTO t VALUES({})", round * 100 + number);
            let handed_on: Vec<_> = (0..10)
                .map(|number| cluster.begin((leader + 1) % 3, &[&insert(number)], PATIENCE))
                .collect();
            let sent: Vec<_> = (10..20)
                .map(|number| begin(&cluster, leader, &insert(number), &insert(number)))
                .collect();
            let plain: Vec<_> = (20..30)
                .map(|number| cluster.begin(leader, &[&insert(number)], PATIENCE))
                .collect();
            std::thread::sleep(Duration::from_micros(random.number_below(3000)));
            cluster.kill(leader);
            for (number, write) in (0..).zip(handed_on) {
                let times = match cluster.outcome(write) {
                    Ok(_) => 1..=1,
                    // It had not left the follower yet.
                    Err(Refusal::LeaderNotFound) => 0..=0,
                    Err(refusal) => panic!("{refusal}"),
                };
                expected.push((round * 100 + number, times));
            }
            for (number, write) in (10..).zip(sent) {
                if answered(&cluster, write).is_none_or(|answer| answer.is_err()) {
                    let (node, sql) = ((leader + 2) % 3, insert(number));
                    let _ = send(&cluster, node, &sql, &sql).unwrap();
                }
                expected.push((round * 100 + number, 1..=1));
            }
            for (number, write) in (20..).zip(plain) {
                let times = match answered(&cluster, write) {
                    Some(Ok(_)) => 1..=1,
                    None | Some(Err(Refusal::Unknown(_))) => 0..=1,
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

/// It has the database from another node and not from the log.
#[test]
fn a_node_that_received_the_database_knows_the_answers() {
    simulated(|| {
        let tune = |options: &mut node::NodeOptions| {
            options.log_tail_bytes = 0;
            options.log_segment_bytes = 64 << 10;
            options.checkpoint_wal_bytes = 64 << 10;
        };
        let mut cluster = LinkedCluster::start(3, 0, tune);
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
        let step_down = |cluster: &LinkedCluster| {
            let to = Some(cluster.status(lost).name);
            cluster.join(cluster.at(cluster.wait_leader(), |node| async move {
                node.step_down(to, true, PATIENCE, None).await
            }))
        };
        cluster.wait("the wiped node leads", |cluster| {
            step_down(cluster).map_err(|error| error.to_string())
        });
        assert_eq!(cluster.wait_leader(), lost);
        let again = send(&cluster, lost, "a", INSERT).unwrap();
        assert_eq!(again.raft_index, first.raft_index);
        assert_rows(&cluster, 301);
    });
}
