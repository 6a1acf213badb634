//! Reads on any node: linearizable ones are never stale, and a minimum index is waited for.

use std::time::Duration;

use node::{Answer, Level, ReadRequest, Refusal, Served, Shape, Value as Cell};
use wal_tests::apart::simulated;
use wal_tests::linked::{LinkedCluster, PATIENCE};
use wal_tests::links::Rule;

const READ: &str = "SELECT n FROM counter";

/// The only cell of an answer.
fn cell(served: &Served) -> Cell {
    let Answer::Rows(rows) = &served.reply.outcomes[0].answer else {
        panic!("no rows: {served:?}");
    };
    rows.values[0][0].clone()
}

/// A cluster with a table of one row, its leader, and a node that does not lead.
fn linked(nodes: usize) -> (LinkedCluster, usize, usize) {
    let cluster = LinkedCluster::start(nodes, 0, |_| {});
    let leader = cluster.wait_leader();
    let _ = cluster.commit(leader, &["CREATE TABLE counter(n INTEGER)"]);
    let _ = cluster.commit(leader, &["INSERT INTO counter VALUES(0)"]);
    cluster.wait_converged();
    (cluster, leader, (leader + 1) % nodes)
}

#[test]
fn a_follower_that_only_reaches_a_deposed_leader_serves_nothing_until_it_hears_of_the_new_one() {
    simulated(|| {
        let (cluster, old, follower) = linked(5);
        let majority: Vec<usize> = (0..5)
            .filter(|&node| node != old && node != follower)
            .collect();
        for &node in &majority {
            for lost in [old, follower] {
                cluster.links().set_pair(node, lost, Rule::Cut);
            }
        }
        let read = |node| cluster.begin_query(node, Level::Linearizable, READ, PATIENCE);
        let pending = [read(old), read(follower)];
        // The old leader may be handed the first of them, before anybody misses it.
        let write = || cluster.execute(majority[0], &["UPDATE counter SET n = 1"], PATIENCE);
        cluster.wait("the majority to go on", |_| {
            write().map_err(|refusal| refusal.to_string())
        });
        let later = [read(old), read(follower)];
        std::thread::sleep(Duration::from_millis(500));
        for pending in pending.iter().chain(&later) {
            assert!(!pending.is_finished(), "nobody can confirm it");
        }
        cluster.heal();
        for pending in later {
            let served = cluster.outcome(pending).unwrap();
            assert_eq!(cell(&served), Cell::Integer(1));
        }
        for pending in pending {
            // Asked before the write, so either is right; but it is answered.
            let _ = cluster.outcome(pending).unwrap();
        }
        let _ = cluster.assert_identical();
    });
}

#[test]
fn a_linearizable_read_waits_until_a_follower_has_applied_what_takes_long() {
    simulated(|| {
        let (cluster, leader, follower) = linked(3);
        let _ = cluster.commit(leader, &["CREATE TABLE large(v)"]);
        for round in 1..=10 {
            // Known to be committed long before it is in the follower's file.
            let large = "INSERT INTO large VALUES(randomblob(8388608))";
            let raise = format!("UPDATE counter SET n = {round}");
            let _ = cluster.commit(leader, &[large, &raise]);
            let read = cluster.begin_query(follower, Level::Linearizable, READ, PATIENCE);
            let served = cluster.outcome(read).unwrap();
            assert_eq!(cell(&served), Cell::Integer(round));
        }
    });
}

#[test]
fn readers_that_wait_on_a_follower_share_questions_and_it_answers_itself() {
    simulated(|| {
        let (cluster, leader, follower) = linked(3);
        let count = |name: &str| {
            let all = cluster.node(follower).counters().all();
            all.iter().find(|count| count.name == name).unwrap().value
        };
        let before = count("read_index_questions");
        cluster.links().set_pair(leader, follower, Rule::Hold);
        let reads: Vec<_> = (0..100)
            .map(|_| cluster.begin_query(follower, Level::Linearizable, READ, PATIENCE))
            .collect();
        // The answers wait in the links, and all reads for the first of them.
        std::thread::sleep(Duration::from_millis(60));
        assert!(reads.iter().all(|read| !read.is_finished()));
        cluster.heal();
        for read in reads {
            let served = cluster.outcome(read).unwrap();
            assert_eq!(served.served_by, format!("node{}:4001", follower + 1));
        }
        let questions = count("read_index_questions") - before;
        assert!((1..=20).contains(&questions), "{questions} for 100 reads");
    });
}

#[test]
fn a_read_waits_for_the_index_that_it_brings_along_on_every_node_at_every_level() {
    simulated(|| {
        let (cluster, leader, follower) = linked(3);
        let other = 3 - leader - follower;
        let read = |node: usize, level, index_min, timeout| {
            let request = wal_tests::linked::request(&[READ], Shape::Query);
            let read = ReadRequest {
                index_min,
                ..ReadRequest::new(request, level, timeout)
            };
            let node = cluster.node(node);
            cluster.spawn(async move { node.query(read).await })
        };
        for round in 1..=50 {
            let sql = format!("UPDATE counter SET n = {round}");
            let index = cluster.commit(leader, &[&sql]).raft_index.unwrap();
            for node in [follower, other, leader] {
                let served = cluster
                    .outcome(read(node, Level::None, index, PATIENCE))
                    .unwrap();
                assert_eq!(cell(&served), Cell::Integer(round));
            }
        }
        // A node that is cut off does not know better, and says so in time.
        cluster.links().set_around(follower, Rule::Cut);
        let index = cluster.commit(leader, &["UPDATE counter SET n = 51"]);
        let index = index.raft_index.unwrap();
        let soon = Duration::from_millis(300);
        match cluster.outcome(read(follower, Level::None, index, soon)) {
            Err(Refusal::TimedOut(why)) => {
                assert!(why.contains(&format!("to {index} yet")), "{why}");
            }
            other => panic!("{other:?}"),
        }
        let old = cluster
            .outcome(read(follower, Level::None, 0, soon))
            .unwrap();
        assert_eq!(
            cell(&old),
            Cell::Integer(50),
            "without a minimum it serves what it has"
        );
        let patient = read(follower, Level::None, index, PATIENCE);
        cluster.heal();
        let served = cluster.outcome(patient).unwrap();
        assert_eq!(cell(&served), Cell::Integer(51));
        // What nobody has written yet is waited for wherever the read is served.
        for level in [Level::Weak, Level::Linearizable, Level::Strong] {
            let index = cluster.status(leader).last_log_index + 1000;
            let answer = cluster.outcome(read(follower, level, index, soon));
            assert!(
                matches!(answer, Err(Refusal::TimedOut(_))),
                "{level:?}: {answer:?}"
            );
        }
    });
}

#[test]
fn what_a_follower_that_is_behind_cannot_compile_is_judged_by_the_leader() {
    simulated(|| {
        let (cluster, leader, follower) = linked(3);
        cluster.cut_off(follower);
        let _ = cluster.commit(leader, &["CREATE TABLE fresh(v)"]);
        let texts = [
            "WITH c(v) AS (SELECT 1) INSERT INTO fresh SELECT v FROM c",
            "BEGIN; INSERT INTO fresh VALUES(2); COMMIT",
        ];
        let pending =
            texts.map(|sql| cluster.begin_unified(follower, Level::None, &[sql], PATIENCE));
        // It has looked at them, and does not know the table.
        std::thread::sleep(Duration::from_millis(50));
        cluster.heal();
        for pending in pending {
            let served = cluster.outcome(pending).unwrap();
            let answer = &served.reply.outcomes[0].answer;
            assert!(matches!(answer, Answer::Written { .. }), "{answer:?}");
        }
        let read = cluster.begin_query(leader, Level::Weak, "SELECT sum(v) FROM fresh", PATIENCE);
        assert_eq!(cell(&cluster.outcome(read).unwrap()), Cell::Integer(3));
    });
}
