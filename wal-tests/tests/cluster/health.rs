//! Health checks that depend on elapsed time, on a simulated clock.

use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant, UNIX_EPOCH};

use wal_tests::in_process::{InProcessCluster, WAIT_TIMEOUT};
use wal_tests::links::Rule;
use wal_tests::subprocess::simulated;
use wallaby_replica::Database;
use wallaby_runtime::health::checks::{Check, Problem, Severity};
use wallaby_runtime::health::promises::{Promise, Verdict};
use wallaby_runtime::health::report::{ClusterHealth, Finding};

/// The simulated time within which every node knows of a change.
const PROPAGATION: Duration = Duration::from_secs(3);

/// The time after which the status may no longer rely on evidence.
const STALE_AFTER: Duration = Duration::from_secs(10);

fn health(cluster: &InProcessCluster, observer: usize) -> Arc<ClusterHealth> {
    let host = cluster.host(observer);
    cluster.join(cluster.at(observer, |_| async move { host.health().await }))
}

fn wait_healthy(cluster: &InProcessCluster, observer: usize) {
    cluster.wait("a healthy cluster", |cluster| {
        let health = health(cluster, observer);
        health
            .is_healthy()
            .then_some(())
            .ok_or(format!("{health:?}"))
    });
}

/// The nodes that `observer` allows to be stopped.
fn stoppable(cluster: &InProcessCluster, observer: usize) -> Vec<usize> {
    let health = health(cluster, observer);
    let nodes = health.stop.values().enumerate();
    nodes
        .filter_map(|(node, stop)| stop.verdict.passes().then_some(node))
        .collect()
}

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
    let found = findings.find(|it| it.check.name() == check.name() && it.node == name);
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
#[ignore = "long: cargo test-all"]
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
        sleep(PROPAGATION);
        let archive = cluster.node(follower).monitor().health().archive.unwrap();
        assert_eq!(archive.recovery_window_us, Some((0, 1_000_000)));
        assert!(archive.unarchived_ms.is_some());
        for (seconds, severity) in [(10, Severity::Warning), (300, Severity::Critical)] {
            sleep(Duration::from_secs(seconds));
            let health = health(&cluster, follower);
            assert_eq!(
                health.promises[Promise::Recoverable].verdict,
                Verdict::Broken
            );
            assert_eq!(health.severity(), Some(severity));
        }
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
        sleep(STALE_AFTER);
        let health = health(&cluster, observer);
        let is_behind = |it: &Finding| {
            it.node == cluster.status(stalled).name && it.problem.cause.contains("is behind")
        };
        assert!(health.findings.iter().any(is_behind), "{health:?}");
        assert_eq!(stoppable(&cluster, observer), [stalled]);
        cluster.heal();
        wait_healthy(&cluster, observer);
    });
}

/// The leader reaches both followers, but they could not elect its successor.
#[test]
fn leader_between_separated_followers_cannot_be_stopped() {
    simulated(|| {
        let cluster = InProcessCluster::start(3, 0, |_| {});
        let leader = cluster.wait_leader();
        wait_healthy(&cluster, leader);
        assert_eq!(stoppable(&cluster, leader), [0, 1, 2]);
        let followers: Vec<usize> = (0..3).filter(|node| *node != leader).collect();
        cluster
            .links()
            .set_pair(followers[0], followers[1], Rule::Cut);
        sleep(STALE_AFTER);
        assert!(!health(&cluster, leader).is_healthy());
        assert_eq!(stoppable(&cluster, leader), followers);
    });
}

#[test]
fn verdicts_follow_the_number_of_running_voters_at_once() {
    simulated(|| {
        let mut cluster = InProcessCluster::start(5, 0, |_| {});
        let leader = cluster.wait_leader();
        wait_healthy(&cluster, leader);
        for (down, available, redundant, can_stop) in [
            (1, Verdict::Kept, Verdict::Kept, 5),
            (2, Verdict::Kept, Verdict::Broken, 2),
            (3, Verdict::Broken, Verdict::Broken, 0),
        ] {
            cluster.kill((leader + down) % 5);
            let health = health(&cluster, leader);
            assert!(!health.is_healthy());
            assert_eq!(health.promises[Promise::Available].verdict, available);
            assert_eq!(health.promises[Promise::Redundant].verdict, redundant);
            assert_eq!(stoppable(&cluster, leader).len(), can_stop);
        }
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
#[ignore = "long: cargo test-all"]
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
