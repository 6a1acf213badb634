//! Health checks that depend on elapsed time, on a simulated clock.

use std::thread::sleep;
use std::time::{Duration, Instant, UNIX_EPOCH};

use replica::Database;
use runtime::checks::{Check, Problem, Severity};
use wal_tests::in_process::{InProcessCluster, WAIT_TIMEOUT};
use wal_tests::links::Rule;
use wal_tests::subprocess::simulated;

/// The simulated time within which every node knows of a change.
const PROPAGATION: Duration = Duration::from_secs(3);

/// The problem that `observer` shows for a check on `node`.
fn problem(
    cluster: &InProcessCluster,
    observer: usize,
    check: Check,
    node: usize,
) -> Option<Problem> {
    let name = cluster.status(node).name;
    let mut findings = cluster
        .node(observer)
        .monitor()
        .health()
        .findings
        .into_iter();
    let found = findings.find(|it| it.check == check.name() && it.node == name);
    found.map(|finding| finding.problem)
}

#[test]
fn problems_propagate_while_member_is_down() {
    simulated(|| {
        let mut cluster = InProcessCluster::start(3, 0, |_| {});
        cluster.kill(2);
        let seen = || {
            sleep(PROPAGATION);
            problem(&cluster, 1, Check::Archive, 0)
        };
        let hangs = Problem::critical("the upload hangs", "check the store");
        let fails = Problem::critical("access denied", "check the credentials");
        let (node, timeout) = (cluster.node(0), Duration::from_secs(5));
        let watchdog = node
            .monitor()
            .watchdog(Check::Archive, timeout, hangs.clone());
        for _ in 0..3 {
            assert_eq!(seen(), None);
            watchdog.reset();
        }
        sleep(timeout);
        assert_eq!(seen(), Some(hangs.clone()));
        node.monitor().report(Check::Archive, Some(fails.clone()));
        assert_eq!(seen(), Some(fails));
        node.monitor().report(Check::Archive, None);
        assert_eq!(seen(), Some(hangs));
        drop(watchdog);
        assert_eq!(seen(), None);
    });
}

#[test]
fn follower_reports_leader_archive_status() {
    simulated(|| {
        let cluster = InProcessCluster::start(3, 0, |options| options.database.is_archived = true);
        let leader = cluster.wait_leader();
        let follower = (leader + 1) % 3;
        cluster
            .node(leader)
            .archiving()
            .update_archive_status(|status| {
                status.recovery_window = Some((UNIX_EPOCH, UNIX_EPOCH + Duration::from_secs(1)));
                status.unarchived_since = Some(Instant::now());
            });
        let lag = || problem(&cluster, follower, Check::ArchiveLag, leader).map(|it| it.severity);
        sleep(PROPAGATION);
        let archive = cluster.node(follower).monitor().health().archive.unwrap();
        assert_eq!(archive.recovery_window_us, Some((0, 1_000_000)));
        assert!(archive.unarchived_ms.is_some());
        assert_eq!(lag(), None);
        sleep(Duration::from_secs(30));
        assert_eq!(lag(), Some(Severity::Warning));
    });
}

#[test]
fn stalled_member_is_reported() {
    simulated(|| {
        let cluster = InProcessCluster::start(3, 0, |_| {});
        let leader = cluster.wait_leader();
        let (stalled, observer) = ((leader + 1) % 3, (leader + 2) % 3);
        cluster.links().set_pair(leader, stalled, Rule::Cut);
        let _ = cluster.commit(leader, &["CREATE TABLE t(v)"]);
        let lag = || problem(&cluster, observer, Check::ReplicationLag, stalled);
        cluster.wait("the stall to be reported", |_| {
            lag().ok_or_else(String::new)
        });
        cluster.heal();
        cluster.wait("the recovery", |_| lag().map_or(Ok(()), |it| Err(it.cause)));
    });
}

#[test]
fn election_is_not_reported_as_failing_requests() {
    simulated(|| {
        let mut cluster = InProcessCluster::start(3, 0, |_| {});
        let leader = cluster.wait_leader();
        let follower = (leader + 1) % 3;
        let _ = cluster.commit(follower, &["CREATE TABLE t(v)"]);
        cluster.kill(leader);
        let mut failures = 0;
        for _ in 0..100 {
            let timeout = Duration::from_millis(250);
            let written = cluster.execute(follower, &["INSERT INTO t VALUES(1)"], timeout);
            failures += usize::from(written.is_err());
            assert_eq!(
                problem(&cluster, follower, Check::RequestFailures, follower),
                None
            );
            sleep(Duration::from_millis(100));
        }
        assert!(failures > 0);
    });
}

#[test]
fn rare_failing_writes_are_reported_and_forgotten_without_traffic() {
    simulated(|| {
        let cluster = InProcessCluster::start(3, 0, |_| {});
        let follower = (cluster.wait_leader() + 1) % 3;
        let is_reported =
            || problem(&cluster, follower, Check::RequestFailures, follower).is_some();
        cluster.cut_off(follower);
        for expected in [false, true, true] {
            let written = cluster.execute(follower, &["CREATE TABLE t(v)"], Duration::from_secs(1));
            assert!(written.is_err());
            sleep(Duration::from_secs(12));
            assert_eq!(is_reported(), expected);
        }
        cluster.heal();
        sleep(Duration::from_secs(12));
        let health = cluster.node(follower).monitor().health();
        assert!(
            health.findings.is_empty() && health.pending.is_empty(),
            "{health:?}"
        );
    });
}

/// A load balancer must stop using a leader, and its followers, that are cut off from the majority.
#[test]
fn minority_is_not_ready() {
    simulated(|| {
        let cluster = InProcessCluster::start(5, 0, |_| {});
        let leader = cluster.wait_leader();
        let minority = [leader, (leader + 1) % 5];
        let is_ready = |node| {
            let check = |node: Database| async move {
                node.monitor().check_leader_reachable(WAIT_TIMEOUT).await
            };
            cluster.join(cluster.at(node, check)).is_ok()
        };
        assert_eq!(minority.map(is_ready), [true, true]);
        for other in (0..5).filter(|node| !minority.contains(node)) {
            for node in minority {
                cluster.links().set_pair(node, other, Rule::Cut);
            }
        }
        sleep(PROPAGATION * 2);
        assert_eq!(minority.map(is_ready), [false, false]);
        assert!(is_ready((leader + 2) % 5));
        cluster.heal();
        cluster.wait("the minority to be ready", |_| {
            minority
                .into_iter()
                .all(is_ready)
                .then_some(())
                .ok_or_else(String::new)
        });
    });
}
