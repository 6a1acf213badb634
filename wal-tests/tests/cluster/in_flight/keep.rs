//! Other entries of the same term must not discard an in-flight proposal.

use wal_tests::in_process::{InProcessCluster, WAIT_TIMEOUT};
use wal_tests::links::Rule;
use wal_tests::simulation::threads::DiskSpeed;
use wal_tests::subprocess::simulated;
use wallaby_runtime::requests::Level;

use crate::in_flight::fixture::{count, no_elections, others, texts};

/// Cuts all links between the three voters, so that there is no quorum and no election.
fn without_quorum(links: &wal_tests::links::Links, leader: usize, rule: Rule) {
    for other in others(leader) {
        links.set_pair(leader, other, rule);
    }
    let [one, other] = others(leader);
    links.set_pair(one, other, Rule::Cut);
}

#[test]
fn proposal_survives_strong_read_and_join() {
    simulated(|| {
        let mut cluster = InProcessCluster::start(3, 1, no_elections);
        let leader = cluster.wait_leader();
        let _ = cluster.commit(leader, &["CREATE TABLE t(id INTEGER PRIMARY KEY, v TEXT)"]);
        cluster.wait_converged();
        let (before, term) = {
            let status = cluster.status(leader);
            (status.last_log_index, status.term)
        };
        let wait_end = |cluster: &InProcessCluster, end: u64| {
            cluster.wait("the next entry in the log", |cluster| {
                let found = cluster.status(leader).last_log_index;
                (found >= end)
                    .then_some(())
                    .ok_or_else(|| format!("{found} of {end}"))
            });
        };
        // The followers commit nothing, but still confirm the leader, which a join requires.
        for other in others(leader) {
            cluster.set_disk_speed(other, DiskSpeed::SyncsHang);
        }
        // Two entries precede the batch and are applied while it waits. One entry follows it.
        let sql = "SELECT count(*) || '' FROM t";
        let first = cluster.begin_query(leader, Level::Strong, sql, WAIT_TIMEOUT);
        wait_end(&cluster, before + 1);
        cluster.start_node(3);
        wait_end(&cluster, before + 2);
        let in_flight = cluster.begin(leader, &["INSERT INTO t(v) VALUES('waits')"], WAIT_TIMEOUT);
        wait_end(&cluster, before + 3);
        let last = cluster.begin_query(leader, Level::Strong, sql, WAIT_TIMEOUT);
        wait_end(&cluster, before + 4);
        for pending in [&first, &in_flight, &last] {
            assert!(!pending.is_finished());
        }
        for other in others(leader) {
            cluster.set_disk_speed(other, DiskSpeed::Fast);
        }
        let response = cluster.outcome(in_flight).unwrap();
        assert_eq!(response.raft_index, Some(before + 3));
        assert!(cluster.outcome(first).is_ok());
        let last = cluster.outcome(last).unwrap();
        assert_eq!(
            texts(&last, 0),
            ["1"],
            "the read follows the batch in the log"
        );
        cluster.wait("the fourth node to become a voter", |cluster| {
            let members = cluster.status(leader).members;
            let voters = members.iter().filter(|member| member.voter).count();
            (voters == 4)
                .then_some(())
                .ok_or_else(|| format!("{voters}"))
        });
        assert_eq!(cluster.status(leader).term, term, "an election occurred");
        assert_eq!(count(&cluster.assert_identical(), "waits"), 1);
    });
}

#[test]
fn batch_commits_after_delayed_quorum() {
    simulated(|| {
        let cluster = crate::in_flight::fixture::three_nodes(no_elections);
        let leader = cluster.wait_leader();
        for round in 0..5 {
            let sql = format!("INSERT INTO t(v) VALUES('late {round}')");
            let in_flight = cluster.propose_without_quorum(leader, &[&sql], |links| {
                without_quorum(links, leader, Rule::Hold);
            });
            let waiting: Vec<_> = (0..3)
                .map(|_| {
                    cluster.begin_query(
                        leader,
                        Level::Strong,
                        "SELECT count(*) FROM t",
                        WAIT_TIMEOUT,
                    )
                })
                .collect();
            for other in others(leader) {
                cluster.links().set_pair(leader, other, Rule::Open);
            }
            let _ = cluster.outcome(in_flight).unwrap();
            for strong in waiting {
                let _ = cluster.outcome(strong).unwrap();
            }
        }
        cluster.heal();
        let database = cluster.assert_identical();
        for round in 0..5 {
            assert_eq!(count(&database, &format!("late {round}")), 1);
        }
    });
}
