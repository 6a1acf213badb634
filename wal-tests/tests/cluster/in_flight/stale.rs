//! A partitioned leader must not reply from its stale state.

use std::time::Duration;

use wal_tests::in_process::{InProcessCluster, Pending, WAIT_TIMEOUT};
use wal_tests::links::Rule;
use wal_tests::subprocess::simulated;
use wallaby_runtime::requests::{Level, RequestError, SqlResponse};
use wallaby_sql::StatementResult;

use crate::in_flight::fixture::{
    assert_unknown, long_lease, no_elections, others, read, texts, three_nodes,
};

/// Requests that change no pages when they run on the old leader's stale state.
struct Probes {
    update: Pending,
    constraint: Pending,
    unified: Pending,
}

impl Probes {
    /// `taken` is the id of a row that [`change`] deletes. Each set of probes needs its own id.
    fn send(cluster: &InProcessCluster, node: usize, taken: u8) -> Self {
        let update = ["UPDATE t SET v = 'updated' WHERE id = 3"];
        let insert = format!("INSERT INTO t VALUES({taken}, 'again')");
        let unified = [
            "UPDATE t SET v = v WHERE id = 99",
            "SELECT v FROM t WHERE id = 1",
        ];
        Self {
            update: cluster.begin(node, &update, WAIT_TIMEOUT),
            constraint: cluster.begin(node, &[&insert], WAIT_TIMEOUT),
            unified: cluster.begin_unified(node, Level::Weak, &unified, WAIT_TIMEOUT),
        }
    }

    fn finished(&self) -> bool {
        self.update.is_finished() || self.constraint.is_finished() || self.unified.is_finished()
    }

    /// Asserts that each probe either failed or observed the new state.
    fn check(self, cluster: &InProcessCluster) {
        let written = |response: &SqlResponse| match response.reply.outcomes[0].result {
            StatementResult::Written { rows_affected, .. } => rows_affected,
            ref other => panic!("{other:?}"),
        };
        if let Ok(response) = cluster.outcome(self.update) {
            assert_eq!(written(&response), 1, "row 3 exists in the new state");
        }
        if let Ok(response) = cluster.outcome(self.constraint) {
            assert_eq!(written(&response), 1, "the row is deleted in the new state");
        }
        if let Ok(response) = cluster.outcome(self.unified) {
            assert_eq!(texts(&response, 1), ["new"]);
        }
    }
}

/// Initial state: row 1 is `old`, rows 2 and 4 exist, and row 3 does not. [`change`] alters all
/// four.
fn prepare() -> (InProcessCluster, usize) {
    let cluster = three_nodes(long_lease);
    let leader = cluster.wait_leader();
    let _ = cluster.commit(leader, &["INSERT INTO t VALUES(2, 'taken'), (4, 'taken')"]);
    (cluster, leader)
}

fn change(cluster: &InProcessCluster, old: usize) {
    let new = cluster.wait_leader_other_than(old);
    let sql = [
        "UPDATE t SET v = 'new' WHERE id = 1",
        "DELETE FROM t WHERE id IN (2, 4)",
        "INSERT INTO t VALUES(3, 'new')",
    ];
    let _ = cluster.commit(new, &sql);
}

#[test]
fn isolated_leader_does_not_acknowledge_empty_batch() {
    simulated(|| {
        let (cluster, old) = prepare();
        let grouped = cluster.stage(old, "Grouped");
        cluster.cut_off(old);
        let probes = Probes::send(&cluster, old, 2);
        // Probe once while the lease is valid, and again after it has expired.
        cluster.wait(
            "the old leader to execute the probes",
            |cluster| match cluster.stage(old, "Grouped") {
                now if now >= grouped + 3 => Ok(()),
                now => Err(format!("{grouped}, {now}")),
            },
        );
        change(&cluster, old);
        let later = Probes::send(&cluster, old, 4);
        cluster.wait(
            "the old leader to execute more probes",
            |cluster| match cluster.stage(old, "Grouped") {
                now if now >= grouped + 6 => Ok(()),
                now => Err(format!("{grouped}, {now}")),
            },
        );
        assert!(
            !probes.finished() && !later.finished(),
            "the old leader replied from stale state"
        );
        cluster.heal();
        probes.check(&cluster);
        later.check(&cluster);
        let _ = cluster.assert_identical();
    });
}

/// The requests queue up at the paused node. On resuming, the node handles them first, while it
/// still considers itself the leader.
#[test]
#[ignore = "long: cargo test-all"]
fn resumed_leader_returns_no_stale_results() {
    simulated(|| {
        for _ in 0..10 {
            let (cluster, old) = prepare();
            cluster.pause(old);
            change(&cluster, old);
            let probes = Probes::send(&cluster, old, 2);
            let sql = "SELECT v FROM t WHERE id = 1";
            let levels = [Level::Linearizable, Level::Strong, Level::Weak];
            let reads = levels.map(|level| cluster.begin_query(old, level, sql, WAIT_TIMEOUT));
            cluster.resume(old);
            for read in reads {
                let response = cluster.outcome(read).unwrap();
                assert_eq!(texts(&response, 0), ["new"]);
            }
            probes.check(&cluster);
            let _ = cluster.assert_identical();
        }
    });
}

#[test]
fn empty_batch_behind_proposal_sees_new_state() {
    simulated(|| {
        let (cluster, old) = prepare();
        let in_flight = cluster.propose_without_quorum(
            old,
            &["INSERT INTO t VALUES(9, 'in flight')"],
            |links| {
                links.set_around(old, Rule::Cut);
            },
        );
        let probes = Probes::send(&cluster, old, 2);
        change(&cluster, old);
        assert!(!probes.finished());
        cluster.heal();
        assert_unknown(cluster.outcome(in_flight));
        probes.check(&cluster);
        assert_eq!(
            read(&cluster, old, "SELECT count(*) || '' FROM t WHERE id = 9"),
            ["0"]
        );
        let _ = cluster.assert_identical();
    });
}

#[test]
fn isolated_leader_stops_serving_reads() {
    simulated(|| {
        let (cluster, old) = prepare();
        cluster.cut_off(old);
        let sql = "SELECT v FROM t WHERE id = 1";
        let soon = Duration::from_secs(4);
        let linearizable = cluster.begin_query(old, Level::Linearizable, sql, WAIT_TIMEOUT);
        let strong = cluster.begin_query(old, Level::Strong, sql, soon);
        change(&cluster, old);
        // The new leader has committed a write, so any result from the old leader would be stale.
        for level in [Level::Linearizable, Level::Strong] {
            let result = cluster.query(old, level, sql, soon);
            assert!(
                matches!(
                    result,
                    Err(RequestError::LeaderNotFound | RequestError::TimedOut(_))
                ),
                "{result:?}"
            );
        }
        cluster.wait("weak reads to be rejected", |cluster| {
            match cluster.query(old, Level::Weak, sql, Duration::from_millis(200)) {
                Err(_) => Ok(()),
                Ok(response) => Err(format!("{response:?}")),
            }
        });
        assert!(
            cluster.query(old, Level::Weak, sql, soon).is_err(),
            "weak reads must keep failing"
        );
        let local = cluster.query(old, Level::None, sql, soon).unwrap();
        assert_eq!(texts(&local, 0), ["old"], "local reads may be stale");
        if let Ok(response) = cluster.outcome(strong) {
            panic!("replied while partitioned: {response:?}");
        }
        let error = cluster.outcome(linearizable).unwrap_err();
        assert_eq!(error, RequestError::LeaderNotFound);
        cluster.heal();
        let weak = cluster.query(old, Level::Weak, sql, WAIT_TIMEOUT).unwrap();
        assert_eq!(
            texts(&weak, 0),
            ["new"],
            "the current leader serves weak reads again"
        );
        let _ = cluster.assert_identical();
    });
}

/// The lease is valid throughout, and the leader takes every follower for reachable.
#[test]
fn read_needs_any_majority_and_no_less() {
    simulated(|| {
        let cluster = InProcessCluster::start(5, 0, no_elections);
        let leader = cluster.wait_leader();
        let _ = cluster.commit(leader, &["CREATE TABLE t AS SELECT 'old' AS v"]);
        for cut in 0..16_u32 {
            std::thread::sleep(Duration::from_millis(200));
            for follower in (0..4).filter(|it| cut & 1 << it != 0) {
                cluster
                    .links()
                    .set_pair(leader, (leader + 1 + follower) % 5, Rule::Hold);
            }
            let read =
                cluster.begin_query(leader, Level::Linearizable, "SELECT v FROM t", WAIT_TIMEOUT);
            std::thread::sleep(Duration::from_millis(200));
            assert_eq!(read.is_finished(), cut.count_ones() <= 2, "{cut:04b}");
            cluster.heal();
            assert_eq!(texts(&cluster.outcome(read).unwrap(), 0), ["old"]);
        }
    });
}

#[test]
fn earlier_ack_does_not_confirm_read() {
    simulated(|| {
        let (cluster, old) = prepare();
        let (links, followers) = (cluster.links(), others(old));
        // The followers receive this batch, and the links hold their acknowledgements.
        let in_flight = cluster.propose_without_quorum(
            old,
            &["INSERT INTO t VALUES(9, 'in flight')"],
            |links| {
                for follower in followers {
                    links.set(follower, old, Rule::Hold);
                }
            },
        );
        cluster.wait("the followers to append the entry", |cluster| {
            let end = |node| cluster.status(node).last_log_index;
            let ends = [old, followers[0], followers[1]].map(end);
            let are_equal = ends == [ends[0]; 3];
            are_equal.then_some(()).ok_or_else(|| format!("{ends:?}"))
        });
        // Wait for the acknowledgements to be sent. If that takes longer, the test is vacuous.
        std::thread::sleep(Duration::from_millis(100));
        for follower in followers {
            links.set(old, follower, Rule::Cut);
        }
        let sql = "SELECT v FROM t WHERE id = 1";
        let read = cluster.begin_query(old, Level::Linearizable, sql, WAIT_TIMEOUT);
        std::thread::sleep(Duration::from_millis(50));
        // The first acknowledgement commits the batch, so the leader sends a new append to the
        // other follower. That follower's earlier acknowledgement must not count as a reply to it.
        for follower in followers {
            links.set(follower, old, Rule::Open);
            links.set(follower, old, Rule::Cut);
            std::thread::sleep(Duration::from_millis(100));
        }
        assert!(!read.is_finished(), "no quorum has confirmed the read");
        cluster.heal();
        let _ = cluster.outcome(in_flight);
        let response = cluster.outcome(read).unwrap();
        assert_eq!(texts(&response, 0), ["old"]);
        let _ = cluster.assert_identical();
    });
}
