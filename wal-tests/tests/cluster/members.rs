//! Member failures: short outages, reaping after long ones, and failure during a membership change.

use std::time::Duration;

use wal_tests::in_process::{InProcessCluster, WAIT_TIMEOUT};
use wal_tests::links::{Path, Rule};
use wal_tests::subprocess::simulated;
use wallaby_runtime::requests::{Level, RequestError};
use wallaby_runtime::status::MemberRole;

/// Waits until the nodes in `at` report the expected members. The leader counts as a voter.
#[track_caller]
fn wait_members(cluster: &InProcessCluster, at: &[usize], expected: &[(&str, MemberRole)]) {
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
fn unreachable_members_are_reaped_after_timeout() {
    simulated(|| {
        let mut cluster = InProcessCluster::prepare(1, 3, |options| {
            options.database.reap_voters = Duration::from_secs(30);
            options.database.reap_replicas = Duration::from_secs(20);
            options.database.replica = options.node.name.as_deref() == Some("node4");
        });
        (0..4).for_each(|node| cluster.start_node(node));
        wait_members(&cluster, &[0, 1, 2, 3], &ALL);
        let _ = cluster.commit(0, &["CREATE TABLE t(v)"]);
        let is_kept_for =
            |cluster: &InProcessCluster, seconds: u64, expected: &[(&str, MemberRole)]| {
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
        // One of two voters is not a majority, so the unreachable voter is not reaped.
        cluster.kill(1);
        std::thread::sleep(Duration::from_secs(100));
        cluster.start_node(1);
        wait_members(&cluster, &[0, 1], &ALL[..2]);
        let _ = cluster.commit(1, &["INSERT INTO t VALUES(1)"]);
        // The reap timeout of a new member starts when it joins, not when the leader was elected.
        cluster.start_node(3);
        let with_replica = [ALL[0], ALL[1], ALL[3]];
        wait_members(&cluster, &[0, 1, 3], &with_replica);
        is_kept_for(&cluster, 50, &with_replica);
    });
}

fn rows(cluster: &InProcessCluster, row: &str) -> usize {
    let sql = format!("SELECT v FROM t WHERE v = '{row}'");
    let found = cluster.query(0, Level::Linearizable, &sql, WAIT_TIMEOUT);
    crate::in_flight::fixture::texts(&found.unwrap(), 0).len()
}

#[test]
#[ignore = "long: cargo test-all"]
fn write_during_leader_crash_reports_true_outcome() {
    simulated(|| {
        let mut cluster = InProcessCluster::start(3, 0, |_| {});
        let _ = cluster.commit(0, &["CREATE TABLE t(v UNIQUE)"]);
        let mut unknown = 0;
        for round in 0..20 {
            let leader = cluster.wait_leader();
            let row = format!("round {round}");
            cluster.kill(leader);
            let sql = format!("INSERT INTO t VALUES('{row}')");
            let outcome = cluster.execute((leader + 1) % 3, &[&sql], WAIT_TIMEOUT);
            cluster.start_node(leader);
            cluster.wait_ready();
            match outcome {
                Ok(_) => assert_eq!(rows(&cluster, &row), 1, "{row} was acknowledged"),
                Err(RequestError::LeaderNotFound) => assert_eq!(rows(&cluster, &row), 0),
                // The write was forwarded, and the leader died without replying.
                Err(RequestError::Unknown(_)) => {
                    assert!(rows(&cluster, &row) <= 1);
                    unknown += 1;
                }
                other => panic!("{other:?}"),
            }
        }
        println!("{unknown} of 20 writes were forwarded to the dead leader");
    });
}

#[test]
fn interrupted_demotion_leaves_a_read_replica() {
    simulated(|| {
        let cluster = InProcessCluster::start(5, 0, |_| {});
        let _ = cluster.commit(0, &["CREATE TABLE t(v)"]);
        cluster.wait_converged();
        let leader = cluster.wait_leader();
        let (demoted, other) = ((leader + 1) % 5, (leader + 2) % 5);
        cluster.links().set_path(Path {
            delay: Duration::from_millis(30),
            datagram_bytes_max: usize::MAX,
        });
        let before = cluster.status(other).membership_index;
        let (node, name) = (cluster.node(leader), format!("node{}", demoted + 1));
        let demotion = cluster.spawn(async move {
            node.admin()
                .demote_member(name, Duration::from_secs(2), None)
                .await
        });
        cluster.wait("the joint configuration", |cluster| {
            let has_arrived = cluster.status(other).membership_index > before;
            has_arrived.then_some(()).ok_or("not yet".to_owned())
        });
        cluster.links().set_around(leader, Rule::Cut);
        cluster.join(demotion).unwrap_err();
        cluster.wait("the demotion to complete", |cluster| {
            let members = cluster.status(other).members;
            let voters = members.iter().filter(|member| member.voter).count();
            let is_done = (voters, members.len()) == (4, 5);
            is_done.then_some(()).ok_or(format!("{members:?}"))
        });
    });
}

#[test]
fn new_leader_completes_interrupted_membership_change() {
    simulated(|| {
        let mut cluster = InProcessCluster::start(5, 0, |_| {});
        let _ = cluster.commit(0, &["CREATE TABLE t(v)"]);
        cluster.wait_converged();
        let leader = cluster.wait_leader();
        let others: Vec<usize> = (0..5).filter(|&node| node != leader).collect();
        let (removed, away) = (others[0], &others[2..]);
        // The joint configuration also needs a majority of the new voters, and the leader reaches
        // only one of the others. The entry is therefore in three logs: the leader's, that voter's,
        // and the log of the node being removed.
        away.iter()
            .for_each(|&node| cluster.links().set_around(node, Rule::Cut));
        let (node, name) = (cluster.node(leader), format!("node{}", removed + 1));
        let removal = cluster.spawn(async move {
            node.admin()
                .remove_member(name, true, Duration::from_millis(500), None)
                .await
        });
        assert!(
            cluster.join(removal).is_err(),
            "the removal must not complete"
        );
        let index = |cluster: &InProcessCluster, node| cluster.status(node).membership_index;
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
        // Three of the four remaining voters are a quorum, even without the old leader.
        cluster.wait("the membership change to complete", |cluster| {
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
        cluster.wait("the removed node to learn of its removal", |cluster| {
            let reason = cluster.status(removed).removed;
            reason.map(drop).ok_or_else(|| "not yet".to_owned())
        });
        cluster.stop(removed);
        cluster.wait_leader();
        let _ = cluster.commit(leader, &["INSERT INTO t VALUES(1)"]);
        cluster.wait_converged();
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn node_votes_only_once_it_has_the_large_entries() {
    simulated(|| {
        let mut cluster = InProcessCluster::prepare(1, 1, |options| {
            options.database.replication_window_bytes = 4 << 20;
        });
        cluster.start_node(0);
        cluster.wait_ready();
        let _ = cluster.commit(0, &["CREATE TABLE t(v)"]);
        for _ in 0..16 {
            let _ = cluster.commit(0, &["INSERT INTO t VALUES(randomblob(1000000))"]);
        }
        let written = cluster.status(0).last_log_index;
        cluster.links().set_path(Path {
            delay: Duration::from_millis(100),
            datagram_bytes_max: usize::MAX,
        });
        cluster.start_node(1);
        wait_members(&cluster, &[0], &ALL[..2]);
        // From now on, every write waits until the second voter has all entries.
        let missing = written.saturating_sub(cluster.status(1).last_log_index);
        assert!(missing <= 4, "the new voter lacks {missing} MB");
        cluster.wait_converged();
    });
}
