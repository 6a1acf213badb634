//! `--leader-priority`. All times are simulated.

use std::thread::sleep;
use std::time::{Duration, Instant};

use wal_tests::in_process::{InProcessCluster, WAIT_TIMEOUT};
use wal_tests::simulation::threads::DiskSpeed;
use wal_tests::subprocess::simulated;

use crate::transactions::fixture::{Connection, assert_rows, others, start};

const PROMISED: Duration = Duration::from_secs(30);

fn restart_with_priority(cluster: &mut InProcessCluster, node: usize) {
    cluster.stop(node);
    cluster.options(node).leader_priority = 1;
    cluster.start_node(node);
}

#[track_caller]
fn assert_takes_over(cluster: &InProcessCluster, node: usize) {
    let started = Instant::now();
    while cluster.leader() != Some(node) {
        assert!(started.elapsed() < PROMISED);
        sleep(Duration::from_millis(100));
    }
}

#[track_caller]
fn assert_stays(cluster: &InProcessCluster, leader: usize) {
    let term = cluster.node(leader).group().leading_term().unwrap();
    sleep(PROMISED);
    assert_eq!(cluster.node(leader).group().leading_term(), Some(term));
}

#[test]
#[ignore = "long: cargo test-all"]
fn leader_hands_over_between_transactions_and_yields_to_a_move() {
    simulated(|| {
        let (mut cluster, old) = start(|_| {});
        let preferred = others(old)[0];
        let mut holder = Connection::writing(&cluster, old, 1);
        restart_with_priority(&mut cluster, preferred);
        assert_stays(&cluster, old);
        holder.must(&cluster, old, "COMMIT");
        assert_takes_over(&cluster, preferred);

        let moving = cluster.at(old, |node| async move {
            node.admin().step_down(None, true, WAIT_TIMEOUT, None).await
        });
        cluster.join(moving).unwrap();
        sleep(Duration::from_secs(1));
        assert_stays(&cluster, cluster.wait_leader_other_than(preferred));
        restart_with_priority(&mut cluster, preferred);
        assert_takes_over(&cluster, preferred);
        assert_rows(&cluster, &[1]);
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn unsteady_or_slow_node_gets_no_leadership() {
    simulated(|| {
        let (mut cluster, old) = start(|_| {});
        let preferred = others(old)[0];
        restart_with_priority(&mut cluster, preferred);
        for _ in 0..3 {
            sleep(Duration::from_secs(8));
            assert_eq!(cluster.leader(), Some(old));
            cluster.cut_off(preferred);
            sleep(Duration::from_secs(5));
            cluster.heal();
        }
        cluster.set_disk_speed(preferred, DiskSpeed::Delayed(Duration::from_millis(500)));
        assert_stays(&cluster, old);
        cluster.set_disk_speed(preferred, DiskSpeed::Fast);
        assert_takes_over(&cluster, preferred);
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn draining_node_gets_no_leadership() {
    simulated(|| {
        let (mut cluster, old) = start(|_| {});
        let preferred = others(old)[0];
        // Only a cluster with named databases drains its nodes.
        crate::named::create(&cluster, "acme");
        restart_with_priority(&mut cluster, preferred);
        let (host, name) = (cluster.host(old), cluster.status(preferred).name);
        let started = Instant::now();
        let draining = cluster.at(old, move |_| async move {
            while started.elapsed() < PROMISED {
                drop(host.databases().admin().drain(&name, Duration::ZERO).await);
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        });
        assert_stays(&cluster, old);
        cluster.join(draining);
        // The drain expires, because the test does not remove the node.
        sleep(PROMISED * 2);
        assert_takes_over(&cluster, preferred);
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn queue_for_the_lock_does_not_keep_the_leader() {
    simulated(|| {
        let (mut cluster, old) = start(|_| {});
        let preferred = others(old)[0];
        restart_with_priority(&mut cluster, preferred);
        // Each of these clients waits for two seconds, and then holds the lock briefly.
        let has_moved = || cluster.leader() == Some(preferred);
        let started = Instant::now();
        let saves = || {
            let mut count = 0;
            while !has_moved() && started.elapsed() < PROMISED {
                let mut client = Connection::writing(&cluster, old, 1);
                sleep(Duration::from_millis(100));
                client.must(&cluster, old, "COMMIT");
                count += 1;
            }
            count
        };
        let count = std::thread::scope(|scope| {
            let clients = [(); 20].map(|()| scope.spawn(saves));
            clients.map(|client| client.join().unwrap()).iter().sum()
        });
        assert!(has_moved() && started.elapsed() < PROMISED);
        assert_rows(&cluster, &vec![1; count]);
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn node_that_keeps_failing_waits_longer_each_time() {
    simulated(|| {
        let (mut cluster, old) = start(|_| {});
        let preferred = others(old)[0];
        // Each of the other two nodes hands over three times without a further delay.
        let is_delayed = (0..9).any(|_| {
            restart_with_priority(&mut cluster, preferred);
            sleep(PROMISED);
            cluster.leader() != Some(preferred)
        });
        assert!(is_delayed);
        sleep(PROMISED);
        assert_eq!(cluster.leader(), Some(preferred));
    });
}
