//! Clusters with default settings on slow networks, and with nodes that stall or restart.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use wal_tests::in_process::{InProcessCluster, WAIT_TIMEOUT};
use wal_tests::links::{Path, Rule};
use wal_tests::seed::{self, Random};
use wal_tests::subprocess::simulated;
use wallaby_host::HostConfig;
use wallaby_runtime::requests::Level;
use wallaby_runtime::status::counters::{Counted as _, NodeCounter};
use wallaby_transport::{Resolver, Sockets, SystemSockets};

use crate::in_flight::catch_up::purge_eagerly;
use crate::in_flight::fixture::others;

const INSERT: &[&str] = &["INSERT INTO t VALUES(1)"];

/// The system's sockets, with a name server that takes two seconds.
#[derive(Debug)]
struct SlowDns;

impl Sockets for SlowDns {
    fn bind(&self, addr: SocketAddr) -> io::Result<Arc<dyn quinn::AsyncUdpSocket>> {
        SystemSockets.bind(addr)
    }

    fn resolver(&self) -> Resolver {
        Box::new(|addr| {
            Box::pin(async move {
                tokio::time::sleep(Duration::from_secs(2)).await;
                SystemSockets.resolver()(addr).await
            })
        })
    }
}

/// Starts three nodes with a table, and prepares a fourth. Also returns the leader.
fn start(
    round_trip_ms: u64,
    rule: Rule,
    tune: impl Fn(&mut HostConfig),
) -> (InProcessCluster, usize) {
    let mut cluster = InProcessCluster::prepare(3, 1, tune);
    let delay = Duration::from_millis(round_trip_ms) / 2;
    // An MTU of 1,280 bytes, less the headers of IPv6 and UDP.
    cluster.links().set_path(Path {
        delay,
        datagram_bytes_max: 1232,
    });
    cluster.links().set_all(rule);
    (0..3).for_each(|node| cluster.start_node(node));
    cluster.wait_ready();
    let _ = cluster.commit(cluster.wait_leader(), &["CREATE TABLE t(v)"]);
    cluster.wait_converged();
    let leader = cluster.wait_leader();
    (cluster, leader)
}

fn term(cluster: &InProcessCluster, node: usize) -> u64 {
    cluster.status(node).term
}

#[test]
#[ignore = "long: cargo test-all"]
fn cluster_works_across_continents() {
    simulated(|| {
        let tune = |options: &mut HostConfig| options.sockets = Arc::new(SlowDns);
        let (mut cluster, old) = start(300, Rule::Lossy(1), tune);
        let first_term = term(&cluster, old);
        for node in (0..3).cycle().take(9) {
            let _ = cluster.commit(node, INSERT);
            for level in [Level::Weak, Level::Linearizable, Level::Strong] {
                let _ = cluster
                    .query(node, level, "SELECT 1", WAIT_TIMEOUT)
                    .unwrap();
            }
        }
        assert_eq!(term(&cluster, old), first_term, "the leader is stable");
        cluster.kill(old);
        let new = cluster.wait_leader_other_than(old);
        let _ = cluster.commit(new, &["INSERT INTO t VALUES(randomblob(1000000))"]);
        cluster.start_node(old);
        cluster.start_node(3);
        cluster.wait_ready();
        cluster.wait_converged();
        let transfer = |node: wallaby_replica::Database| async move {
            node.admin().step_down(None, true, WAIT_TIMEOUT, None).await
        };
        cluster
            .join(cluster.at(cluster.wait_leader(), transfer))
            .unwrap();
        (0..4).for_each(|node| cluster.kill(node));
        (0..4).for_each(|node| cluster.start_node(node));
        let _ = cluster.commit(cluster.wait_leader(), INSERT);
        cluster.wait_converged();
        drop(cluster.assert_identical());
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn failover_on_a_local_network_takes_under_a_second() {
    simulated(|| {
        let (mut cluster, _) = start(0, Rule::Open, |_| {});
        for _ in 0..5 {
            let old = cluster.wait_leader();
            let begun = Instant::now();
            cluster.kill(old);
            let _ = cluster.commit(cluster.wait_leader_other_than(old), INSERT);
            assert!(
                begun.elapsed() < Duration::from_secs(1),
                "{:?}",
                begun.elapsed()
            );
            cluster.start_node(old);
            cluster.wait_converged();
            sleep(Duration::from_secs(1));
        }
    });
}

#[test]
fn short_stall_of_the_leader_fails_no_request() {
    simulated(|| {
        let (cluster, leader) = start(0, Rule::Open, |_| {});
        let first_term = term(&cluster, leader);
        let mut requests = Vec::new();
        cluster.pause(leader);
        for node in others(leader).into_iter().cycle().take(9) {
            requests.push(cluster.begin(node, INSERT, WAIT_TIMEOUT));
            for level in [Level::Weak, Level::Linearizable] {
                requests.push(cluster.begin_query(node, level, "SELECT 1", WAIT_TIMEOUT));
            }
            sleep(Duration::from_millis(50));
        }
        cluster.resume(leader);
        for request in requests {
            let _ = cluster.outcome(request).unwrap();
        }
        assert_eq!(term(&cluster, leader), first_term);
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn restarted_voter_causes_no_election() {
    simulated(|| {
        let mut random = Random::new(seed::seed());
        for round_trip_ms in [0, 140] {
            let (mut cluster, leader) = start(round_trip_ms, Rule::Open, |_| {});
            let first_term = term(&cluster, leader);
            for round in 0..6 {
                let follower = others(leader)[random.below(2)];
                [InProcessCluster::kill, InProcessCluster::stop][round % 2](&mut cluster, follower);
                if random.below(2) == 0 {
                    let _ = cluster.commit(leader, INSERT);
                }
                sleep(Duration::from_millis(random.below(4000) as u64));
                cluster.start_node(follower);
                cluster.wait_ready();
                sleep(Duration::from_secs(2));
                assert_eq!(term(&cluster, leader), first_term, "round {round}");
            }
        }
    });
}

/// The clock is simulated, so the times count only the network.
#[test]
fn overlapping_linearizable_reads_take_one_round_trip() {
    simulated(|| {
        let (cluster, leader) = start(100, Rule::Open, |_| {});
        let read = || cluster.begin_query(leader, Level::Linearizable, "SELECT 1", WAIT_TIMEOUT);
        let _ = cluster.outcome(read()).unwrap();
        for offset_ms in [10, 30, 50] {
            let earlier = read();
            sleep(Duration::from_millis(offset_ms));
            let begun = Instant::now();
            let _ = cluster.outcome(read()).unwrap();
            let took = begun.elapsed();
            assert!((100..115).contains(&took.as_millis()), "{took:?}");
            let _ = cluster.outcome(earlier).unwrap();
        }
        let status = cluster.status(leader);
        let peers = status.members.iter().filter(|member| !member.leader);
        for round_trip in peers.map(|peer| peer.round_trip.unwrap()) {
            assert!(
                (100..115).contains(&round_trip.as_millis()),
                "{round_trip:?}"
            );
        }
    });
}

/// The simulated link has no bandwidth limit and computing takes no time, so only the protocol's
/// windows limit the rates. They also depend on `net.core.rmem_max`, which should be 4 MiB.
///
/// The first 48 MB on a connection open its congestion window, so they are timed separately.
#[test]
#[ignore = "a measurement; run manually after changing a window: cargo test --test cluster long_link -- --ignored --nocapture"]
fn measure_bulk_transfers_on_a_long_link_by_hand() {
    const ROWS: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 48) \
                        INSERT INTO t SELECT randomblob(1000000) FROM n";
    simulated(|| {
        let (mut cluster, leader) = start(50, Rule::Open, purge_eagerly);
        let rate = |megabytes: f64, begun: Instant| megabytes / begun.elapsed().as_secs_f64();
        let transactions = [(); 2].map(|()| {
            let begun = Instant::now();
            let _ = cluster.commit(leader, &[ROWS]);
            rate(48.0, begun)
        });
        cluster.wait("the log to be purged", |cluster| {
            let purged = cluster.status(leader).purged_index;
            (purged > 20).then_some(()).ok_or(purged.to_string())
        });
        let begun = Instant::now();
        cluster.start_node(3);
        let wait_transfers = |count| {
            cluster.wait("the transfer to start or end", |cluster| {
                let found = cluster.status(leader).transfers.len();
                (found == count).then(Instant::now).ok_or(found.to_string())
            })
        };
        let started = wait_transfers(1);
        cluster.wait("half of the snapshot", |cluster| {
            let counters = cluster.node(3).counters().all();
            let bytes = counters[NodeCounter::SnapshotBytesReceived.index()].value;
            (bytes >= 48_000_000).then_some(()).ok_or(bytes.to_string())
        });
        let (first_half, halfway) = (rate(48.0, started), Instant::now());
        wait_transfers(0);
        let halves = [first_half, rate(48.0, halfway)];
        cluster.wait_ready();
        cluster.wait_converged();
        println!("two transactions: {transactions:.0?} MB/s");
        println!("two halves of a snapshot: {halves:.0?} MB/s");
        println!("from start to ready: {:.0} MB/s", rate(96.0, begun));
    });
}

#[test]
fn blocked_port_is_reported_with_the_step_and_udp() {
    simulated(|| {
        let (mut cluster, _) = start(0, Rule::Open, |_| {});
        cluster.cut_off(3);
        cluster.start_node(3);
        cluster.wait("the node to report the failed step", |cluster| {
            let status = format!("{:?}", cluster.status(3));
            let is_clear = status.contains("QUIC handshake") && status.contains("allow UDP");
            is_clear.then_some(()).ok_or(status)
        });
    });
}
