//! Members that go away: for a while, for too long, and in the middle of a change.

use std::time::Duration;

use node::{Level, MemberRole, Refusal};
use wal_tests::apart::simulated;
use wal_tests::linked::{LinkedCluster, PATIENCE};
use wal_tests::links::Rule;

/// Waits until these nodes agree on the members; the leader counts as a voter.
#[track_caller]
fn wait_members(cluster: &LinkedCluster, at: &[usize], expected: &[(&str, MemberRole)]) {
    cluster.wait(&format!("the members {expected:?}"), |cluster| {
        for &node in at {
            let members = cluster.status(node).members;
            let mut found: Vec<_> = members
                .iter()
                .map(|member| match member.role {
                    MemberRole::Leader => (member.name.as_str(), MemberRole::Voter),
                    role => (member.name.as_str(), role),
                })
                .collect();
            found.sort_by_key(|(name, _)| *name);
            if found != expected {
                return Err(format!("node {} has {found:?}", node + 1));
            }
        }
        Ok(())
    });
}

const ALL: [(&str, MemberRole); 4] = [
    ("node1", MemberRole::Voter),
    ("node2", MemberRole::Voter),
    ("node3", MemberRole::Voter),
    ("node4", MemberRole::Replica),
];

#[test]
#[ignore = "long: cargo test-all"]
fn silent_members_are_removed_each_after_its_own_time_and_never_a_majority() {
    simulated(|| {
        let mut cluster = LinkedCluster::prepare(1, 3, |options| {
            options.reap_voters = Duration::from_secs(30);
            options.reap_replicas = Duration::from_secs(20);
            options.replica = options.name.as_deref() == Some("node4");
        });
        (0..4).for_each(|node| cluster.start_node(node));
        wait_members(&cluster, &[0, 1, 2, 3], &ALL);
        let _ = cluster.commit(0, &["CREATE TABLE t(v)"]);
        let is_kept_for =
            |cluster: &LinkedCluster, seconds: u64, expected: &[(&str, MemberRole)]| {
                std::thread::sleep(Duration::from_secs(seconds));
                wait_members(cluster, &[0], expected);
            };
        cluster.kill(3);
        is_kept_for(&cluster, 18, &ALL);
        std::thread::sleep(Duration::from_secs(4));
        wait_members(&cluster, &[0, 1, 2], &ALL[..3]);
        cluster.kill(2);
        is_kept_for(&cluster, 28, &ALL[..3]);
        std::thread::sleep(Duration::from_secs(4));
        wait_members(&cluster, &[0, 1], &ALL[..2]);
        // Of two, one is no majority: it is silent, and it stays.
        cluster.kill(1);
        std::thread::sleep(Duration::from_secs(100));
        cluster.start_node(1);
        wait_members(&cluster, &[0, 1], &ALL[..2]);
        let _ = cluster.commit(1, &["INSERT INTO t VALUES(1)"]);
        // Who joins a leader of long standing is not silent because nothing was heard of it before.
        cluster.start_node(3);
        let with_replica = [ALL[0], ALL[1], ALL[3]];
        wait_members(&cluster, &[0, 1, 3], &with_replica);
        is_kept_for(&cluster, 50, &with_replica);
    });
}

fn rows(cluster: &LinkedCluster, row: &str) -> usize {
    let sql = format!("SELECT v FROM t WHERE v = '{row}'");
    let found = cluster.query(0, Level::Linearizable, &sql, PATIENCE);
    crate::flight::fixture::texts(&found.unwrap(), 0).len()
}

#[test]
fn a_write_at_the_moment_at_which_the_leader_dies_is_told_what_became_of_it() {
    simulated(|| {
        let mut cluster = LinkedCluster::start(3, 0, |_| {});
        let _ = cluster.commit(0, &["CREATE TABLE t(v UNIQUE)"]);
        let mut unknown = 0;
        for round in 0..20 {
            let leader = cluster.wait_leader();
            let row = format!("round {round}");
            cluster.kill(leader);
            let sql = format!("INSERT INTO t VALUES('{row}')");
            let outcome = cluster.execute((leader + 1) % 3, &[&sql], PATIENCE);
            cluster.start_node(leader);
            cluster.wait_ready();
            match outcome {
                Ok(_) => assert_eq!(rows(&cluster, &row), 1, "{row} was acknowledged"),
                Err(Refusal::LeaderNotFound) => assert_eq!(rows(&cluster, &row), 0),
                // It was on its way to the leader, which took what became of it to its grave.
                Err(Refusal::Unknown(_)) => {
                    assert!(rows(&cluster, &row) <= 1);
                    unknown += 1;
                }
                other => panic!("{other:?}"),
            }
        }
        println!("{unknown} of 20 writes reached the leader that was dead already");
    });
}

#[test]
fn the_next_leader_finishes_a_change_that_was_left_half_done() {
    simulated(|| {
        let mut cluster = LinkedCluster::start(5, 0, |_| {});
        let _ = cluster.commit(0, &["CREATE TABLE t(v)"]);
        cluster.wait_converged();
        let leader = cluster.wait_leader();
        let others: Vec<usize> = (0..5).filter(|&node| node != leader).collect();
        let (removed, away) = (others[0], &others[2..]);
        // The first entry needs a majority of the new members too, and the leader reaches but one of
        // them: it is in the logs of the leader, that one, and the node that is to go.
        away.iter()
            .for_each(|&node| cluster.links().set_around(node, Rule::Cut));
        let (node, name) = (cluster.node(leader), format!("node{}", removed + 1));
        let removal = cluster.spawn(async move {
            node.remove_member(name, true, Duration::from_millis(500), None)
                .await
        });
        assert!(cluster.join(removal).is_err(), "it is not complete");
        let index = |cluster: &LinkedCluster, node| cluster.status(node).membership_index;
        cluster.wait("the first entry to arrive", |cluster| {
            let first = index(cluster, leader);
            let reached = [removed, others[1]].map(|node| index(cluster, node));
            let is_there = reached == [first, first] && first > index(cluster, away[0]);
            is_there.then_some(()).ok_or(format!("{first} {reached:?}"))
        });
        let first = index(&cluster, leader);
        cluster.links().set_around(leader, Rule::Cut);
        for &node in away {
            for &other in others.iter().filter(|&&other| other != node) {
                cluster.links().set_pair(node, other, Rule::Open);
            }
        }
        // Three of the four that stay are enough, whatever has become of the one that led.
        cluster.wait("the change to be finished", |cluster| {
            for &node in &others[1..] {
                let status = cluster.status(node);
                let voters = status.members.iter().filter(|member| member.voter).count();
                let is_done = voters == 4 && status.members.len() == 4;
                if !is_done || status.membership_index <= first {
                    return Err(format!("node {} has {:?}", node + 1, status.members));
                }
            }
            Ok(())
        });
        cluster.heal();
        cluster.wait("the removed node to know", |cluster| {
            let sentence = cluster.status(removed).removed;
            sentence.map(drop).ok_or_else(|| "it does not".to_owned())
        });
        cluster.stop(removed);
        cluster.wait_leader();
        let _ = cluster.commit(leader, &["INSERT INTO t VALUES(1)"]);
        cluster.wait_converged();
    });
}
