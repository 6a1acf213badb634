//! Elections and leadership on disks whose syncs take up to three seconds. All times are simulated.

use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use wal_tests::checker::liveness::commit_limit;
use wal_tests::in_process::{InProcessCluster, WAIT_TIMEOUT};
use wal_tests::simulation::disk::Disk;
use wal_tests::simulation::threads::DiskSpeed;
use wal_tests::subprocess::simulated;

use crate::named::{create, write};

const TABLE: &str = "CREATE TABLE t(v)";
const INSERT: &str = "INSERT INTO t VALUES(randomblob(20000))";

/// Starts a cluster that checkpoints after a few writes. Also returns the leader.
fn start(nodes: usize) -> (InProcessCluster, usize) {
    let cluster = InProcessCluster::start(nodes, 0, |options| {
        options.database.checkpoint_wal_bytes = 256 << 10;
        options.databases.sleep_after = Duration::from_secs(2);
    });
    let leader = cluster.wait_leader();
    let _ = cluster.commit(leader, &[TABLE]);
    (cluster, leader)
}

/// Sets the sync delays, beginning with that of `first`.
fn delay(cluster: &InProcessCluster, first: usize, delays_ms: &[u64]) -> Vec<Duration> {
    let delays: Vec<_> = delays_ms
        .iter()
        .copied()
        .map(Duration::from_millis)
        .collect();
    for (step, delay) in delays.iter().enumerate() {
        cluster.set_disk_speed((first + step) % delays.len(), DiskSpeed::Delayed(*delay));
    }
    delays
}

fn assert_rows(cluster: &InProcessCluster, expected: usize) {
    delay(cluster, 0, &vec![1; cluster.size()]);
    let count = "SELECT count(*) FROM t";
    let rows: u32 = cluster
        .assert_identical()
        .query_row(count, [], |row| row.get(0))
        .unwrap();
    assert_eq!(rows as usize, expected);
}

fn transfer(cluster: &InProcessCluster, leader: usize, successor: usize) {
    let to = Some(format!("node{}", successor + 1));
    cluster.join(cluster.at(leader, |it| async move {
        it.group().transfer_leadership(to).await;
    }));
}

/// Waits until each node reports that `check` fails on exactly these nodes.
fn wait_reported(cluster: &InProcessCluster, check: &str, nodes: &[usize]) {
    let expected: Vec<_> = nodes
        .iter()
        .map(|node| format!("node{}", node + 1))
        .collect();
    for observer in cluster.running() {
        cluster.wait(check, |cluster| {
            let findings = cluster
                .node(observer)
                .monitor()
                .health()
                .findings
                .into_iter();
            let mut slow: Vec<_> = findings
                .filter(|it| it.check.name() == check)
                .map(|it| it.node)
                .collect();
            slow.sort();
            (slow == expected).then_some(()).ok_or(format!("{slow:?}"))
        });
    }
}

/// Kills the leader once for each list of delays, which begins with the leader's.
fn assert_failovers<const NODES: usize>(rounds: &[[u64; NODES]]) {
    let (mut cluster, _) = start(NODES);
    for (round, delays_ms) in rounds.iter().enumerate() {
        let old = cluster.wait_leader();
        let limit = commit_limit(&delay(&cluster, old, delays_ms), Some(0));
        cluster.kill(old);
        let started = Instant::now();
        // The wait for the leader must not give up before the limit.
        sleep(limit.saturating_sub(WAIT_TIMEOUT));
        let _ = cluster.commit(cluster.wait_leader(), &[INSERT]);
        println!("{delays_ms:?}: committed after {:?}", started.elapsed());
        assert!(started.elapsed() < limit);
        cluster.start_node(old);
        assert_rows(&cluster, round + 1);
    }
}

#[test]
#[ignore = "long: cargo test-all"]
fn transfer_lasts_while_the_installation_advances() {
    simulated(|| {
        // With these segments, the installation syncs after every fourth page.
        let mut cluster = InProcessCluster::start(1, 1, |options| {
            options.database.log_segment_bytes = 64 << 10;
            options.database.log_tail_bytes = 0;
        });
        let _ = cluster.commit(0, &[TABLE, "INSERT INTO t VALUES(zeroblob(4000000))"]);
        let purging = cluster.at(0, |node| async move { node.admin().snapshot(0).await });
        cluster.join(purging).unwrap();
        cluster.start_node(1);
        cluster.set_disk_speed(1, DiskSpeed::Delayed(Duration::from_secs(3)));
        let installed_percent = |node| {
            let transfer = cluster.status(node).transfers.pop()?;
            (transfer.phase == "installing").then_some(transfer.percent)
        };
        // The sender gives up after 600 s without progress.
        let mut percents = Vec::new();
        for _ in 0..80 {
            sleep(Duration::from_secs(10));
            percents.extend(installed_percent(0).and(installed_percent(1)));
        }
        assert!(percents.len() > 63 && percents.is_sorted(), "{percents:?}");
        assert!(percents.last() > Some(&80), "{percents:?}");
        assert_rows(&cluster, 1);
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn three_nodes_fail_over_at_any_sync_delay() {
    simulated(|| {
        assert_failovers(&[
            [1; 3],
            [1, 1, 700],
            [1, 1, 3000],
            [350; 3],
            [600; 3],
            [3000; 3],
        ]);
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn five_nodes_fail_over_at_any_sync_delay() {
    simulated(|| {
        assert_failovers(&[
            [1, 1, 1, 3000, 3000],
            [1, 1, 400, 1500, 3000],
            [700; 5],
            [3000; 5],
        ]);
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn idle_disk_is_reported_when_slow_or_hung() {
    simulated(|| {
        let (cluster, leader) = start(3);
        let follower = (leader + 1) % 3;
        let slow = DiskSpeed::Delayed(Duration::from_millis(900));
        for (check, speed) in [("disk_slow", slow), ("disk_hung", DiskSpeed::SyncsHang)] {
            sleep(Duration::from_secs(20));
            cluster.set_disk_speed(follower, speed);
            wait_reported(&cluster, check, &[follower]);
            cluster.set_disk_speed(follower, DiskSpeed::Fast);
            wait_reported(&cluster, check, &[]);
        }
        // The time is simulated, so the bounds on the age of the evidence are exact.
        let is_reported = || {
            let findings = cluster.node(follower).monitor().health().findings;
            findings
                .iter()
                .any(|it| it.check.name().starts_with("disk_"))
        };
        for delay_ms in [1900, 4900] {
            let speed = DiskSpeed::Delayed(Duration::from_millis(delay_ms));
            cluster.set_disk_speed(follower, speed);
            for seconds in [10, 1, 1, 1, 1] {
                sleep(Duration::from_secs(seconds));
                assert!(is_reported(), "{delay_ms} ms");
            }
            cluster.set_disk_speed(follower, DiskSpeed::Fast);
            sleep(Duration::from_secs(20));
            assert!(!is_reported(), "{delay_ms} ms");
        }
        assert_rows(&cluster, 0);
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn slow_leader_hands_over_once_and_is_reported() {
    simulated(|| {
        let (cluster, _) = start(3);
        for delay_ms in [400, 900, 3000] {
            let old = cluster.wait_leader();
            let term = cluster.status(old).term;
            delay(&cluster, old, &[delay_ms, 1, 1]);
            for _ in 0..15 {
                let _ = cluster.commit((old + 1) % 3, &[INSERT]);
            }
            wait_reported(&cluster, "disk_slow", &[old]);
            let new = cluster.wait_leader();
            assert_ne!(new, old, "{delay_ms} ms");
            assert_eq!(cluster.status(new).term, term + 1, "{delay_ms} ms");
            // The check recovers without a write.
            delay(&cluster, old, &[1; 3]);
            wait_reported(&cluster, "disk_slow", &[]);
        }
        assert_rows(&cluster, 45);
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn leader_stays_without_a_clearly_faster_majority() {
    simulated(|| {
        let (cluster, leader) = start(3);
        let term = cluster.status(leader).term;
        for delays_ms in [[900, 1, 900], [900, 700, 700], [3000; 3]] {
            delay(&cluster, leader, &delays_ms);
            for _ in 0..10 {
                let _ = cluster.commit(leader, &[INSERT]);
            }
            assert_eq!(cluster.status(leader).term, term, "{delays_ms:?}");
        }
        wait_reported(&cluster, "disk_slow", &[0, 1, 2]);
        // An operator can still move leadership, also in the middle of a sync.
        let (successor, pending) = (
            (leader + 1) % 3,
            cluster.begin(leader, &[INSERT], WAIT_TIMEOUT),
        );
        sleep(Duration::from_millis(2900));
        transfer(&cluster, leader, successor);
        let _ = cluster.outcome(pending).unwrap();
        assert_eq!(cluster.wait_leader_other_than(leader), successor);
        assert_rows(&cluster, 31);
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn slowdown_during_a_checkpoint_moves_leadership_only_to_faster_disks() {
    simulated(|| {
        let (cluster, leader) = start(3);
        let term = cluster.status(leader).term;
        for (delays_ms, elections) in [([3000; 3], 0), ([3000, 400, 400], 1)] {
            delay(&cluster, leader, &[400; 3]);
            sleep(Duration::from_secs(30));
            let _ = cluster.commit(leader, &["INSERT INTO t VALUES(randomblob(300000))"]);
            sleep(Duration::from_secs(1));
            delay(&cluster, leader, &delays_ms);
            sleep(Duration::from_secs(60));
            let now = cluster.status(cluster.wait_leader()).term;
            assert_eq!(now, term + elections, "{delays_ms:?}");
        }
        assert_rows(&cluster, 2);
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn disk_that_is_busy_with_a_large_transaction_causes_no_election() {
    simulated(|| {
        let (cluster, leader) = start(3);
        let (term, before) = (
            cluster.status(leader).term,
            cluster.stage(leader, "Committed"),
        );
        let large = ["INSERT INTO t VALUES(zeroblob(1000000))"; 70];
        let pending = cluster.begin(leader, &large, WAIT_TIMEOUT);
        cluster.wait("the first chunk", |it| {
            (it.stage(leader, "Committed") > before)
                .then_some(())
                .ok_or(String::new())
        });
        cluster.set_disk_speed(leader, DiskSpeed::SyncsHang);
        sleep(Duration::from_secs(7));
        assert!(!pending.is_finished());
        let findings = cluster.node(leader).monitor().health().findings;
        assert!(
            findings
                .iter()
                .any(|finding| finding.check.name() == "disk_hung"),
            "{findings:?}"
        );
        cluster.set_disk_speed(leader, DiskSpeed::Fast);
        let _ = cluster.outcome(pending).unwrap();
        assert_rows(&cluster, large.len());
        assert_eq!(cluster.status(leader).term, term);
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn followers_that_are_slow_to_apply_keep_their_leader() {
    simulated(|| {
        let cluster = InProcessCluster::start(3, 0, |options| {
            options.database.log_files = Some(Arc::new(Disk::new(false)));
        });
        let leader = cluster.wait_leader();
        let _ = cluster.commit(leader, &[TABLE]);
        let term = cluster.status(leader).term;
        for step in [1, 2] {
            cluster.set_disk_speed((leader + step) % 3, DiskSpeed::WritesHang);
        }
        for _ in 0..1100 {
            let _ = cluster.commit(leader, &["INSERT INTO t VALUES(1)"]);
        }
        assert_rows(&cluster, 1100);
        assert_eq!(cluster.status(leader).term, term);
    });
}

#[test]
fn checkpoints_on_a_slow_disk_leave_time_for_writes() {
    simulated(|| {
        let (cluster, leader) = start(1);
        let sync = delay(&cluster, leader, &[400])[0];
        let started = Instant::now();
        // Each write makes a checkpoint due, whose final step takes about a dozen syncs.
        for _ in 0..30 {
            let _ = cluster.commit(leader, &["INSERT INTO t VALUES(randomblob(300000))"]);
        }
        let per_write = started.elapsed() / 30;
        assert!(per_write < sync * 6, "{per_write:?}");
        assert_rows(&cluster, 30);
    });
}

#[test]
fn leader_stands_again_if_its_successor_has_died() {
    simulated(|| {
        let (mut cluster, leader) = start(3);
        let (successor, lagging) = ((leader + 1) % 3, (leader + 2) % 3);
        cluster.cut_off(lagging);
        let _ = cluster.commit(leader, &[INSERT]);
        cluster.kill(successor);
        transfer(&cluster, leader, successor);
        cluster.heal();
        let _ = cluster.commit(leader, &[INSERT]);
        assert_rows(&cluster, 2);
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn database_sleeps_and_wakes_at_any_sync_delay() {
    simulated(|| {
        let (cluster, _) = start(3);
        let uuid = create(&cluster, "a");
        let mut term = write(&cluster, uuid, TABLE).unwrap().term;
        let mut sleep_time = Duration::from_secs(5);
        for delays_ms in [[1; 3], [600; 3], [1, 3000, 3000], [3000; 3]] {
            sleep(sleep_time);
            let (delays, started) = (delay(&cluster, 0, &delays_ms), Instant::now());
            let limit = match delays_ms {
                // No replica waits for the lease of the leader from before the sleep.
                [1, 1, 1] => Duration::from_millis(500),
                _ => commit_limit(&delays, None),
            };
            let woken = cluster.wait("a write", |it| write(it, uuid, INSERT)).term;
            println!(
                "{delays_ms:?}: committed after {:?} in term {woken}",
                started.elapsed()
            );
            assert!(started.elapsed() < limit);
            assert!(woken > term, "the database has not slept");
            (term, sleep_time) = (woken, Duration::from_secs(5) + delays[2] * 25);
        }
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn cluster_forms_and_creates_a_database_on_slow_disks() {
    simulated(|| {
        let mut cluster = InProcessCluster::prepare(3, 0, |_| {});
        for node in 0..3 {
            cluster.start_node(node);
            cluster.set_disk_speed(node, DiskSpeed::Delayed(Duration::from_secs(3)));
        }
        sleep(WAIT_TIMEOUT);
        let _ = cluster.commit(cluster.wait_leader(), &[TABLE, INSERT]);
        write(&cluster, create(&cluster, "a"), TABLE).unwrap();
        assert_rows(&cluster, 1);
    });
}

#[test]
fn database_wakes_with_a_long_election_timeout() {
    simulated(|| {
        let cluster = InProcessCluster::start(3, 0, |options| {
            options.database.election = Some(Duration::from_secs(10));
            options.databases.sleep_after = Duration::from_secs(1);
        });
        cluster.wait_leader();
        let uuid = create(&cluster, "a");
        let before = write(&cluster, uuid, TABLE).unwrap();
        // So soon after the start, each replica still honors the lease of an earlier process.
        sleep(Duration::from_secs(3));
        assert!(cluster.wait("a write", |it| write(it, uuid, INSERT)).term > before.term);
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn unacknowledged_entries_do_not_hold_up_a_sleep() {
    simulated(|| {
        let (cluster, _) = start(3);
        let uuid = create(&cluster, "a");
        let before = write(&cluster, uuid, TABLE).unwrap();
        let leads = |name| before.members.iter().any(|it| it.leader && it.name == name);
        let hung = if leads("node2") { 2 } else { 1 };
        cluster.set_disk_speed(hung, DiskSpeed::SyncsHang);
        write(&cluster, uuid, "INSERT INTO t VALUES(randomblob(400000))").unwrap();
        sleep(Duration::from_secs(20));
        assert!(write(&cluster, uuid, INSERT).unwrap().term > before.term);
        cluster.set_disk_speed(hung, DiskSpeed::Fast);
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn long_commit_fails_write_wait_only_without_progress() {
    simulated(|| {
        let cluster = InProcessCluster::start(3, 0, |options| {
            options.database.entry_bytes_max = 128 << 10;
        });
        let leader = cluster.wait_leader();
        let _ = cluster.commit(leader, &[TABLE]);
        delay(&cluster, leader, &[1, 900, 900]);
        let large = "CREATE TABLE large AS SELECT randomblob(10000000)";
        let timeout = Duration::from_secs(300);
        let commit = cluster.begin((leader + 1) % 3, &[large], timeout);
        sleep(Duration::from_secs(1));
        let waiting = cluster.begin(leader, &[INSERT], timeout);
        for _ in 0..15 {
            sleep(Duration::from_secs(1));
            let findings = cluster.node(leader).monitor().health().findings;
            assert!(
                findings.iter().all(|it| it.check.name() == "disk_slow"),
                "{findings:?}"
            );
        }
        for step in [1, 2] {
            cluster.set_disk_speed((leader + step) % 3, DiskSpeed::SyncsHang);
        }
        sleep(Duration::from_secs(12));
        let findings = cluster.node(leader).monitor().health().findings;
        assert!(
            findings.iter().any(|it| it.check.name() == "write_wait"),
            "{findings:?}"
        );
        delay(&cluster, leader, &[1; 3]);
        for pending in [commit, waiting] {
            let _ = cluster.outcome(pending).unwrap();
        }
        assert_rows(&cluster, 1);
    });
}
