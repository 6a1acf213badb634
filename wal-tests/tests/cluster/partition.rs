//! Network partitions and paused nodes: the majority stays available, the isolated node rejects
//! requests that it cannot guarantee, and all nodes end up byte-identical.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use rustls::pki_types::PrivatePkcs8KeyDer;
use wal_tests::in_process::{InProcessCluster, WAIT_TIMEOUT};
use wal_tests::links::Rule;
use wal_tests::seed::{Random, seed};
use wal_tests::subprocess::simulated;
use wallaby_host::HostConfig;
use wallaby_runtime::requests::{Level, RequestError};
use wallaby_runtime::status::MemberRole;

use crate::writers::Writers;

/// Enough rows for every writer to take part in several batches.
const ROWS: usize = 40;

fn begin(tune: impl Fn(&mut HostConfig)) -> (InProcessCluster, Writers) {
    let cluster = InProcessCluster::start(3, 0, tune);
    let writers = Writers::start(&cluster, 4, &mut Random::new(seed()));
    (cluster, writers)
}

/// Asserts that a node without a leader serves only reads at level `none`.
#[track_caller]
fn assert_leaderless(cluster: &InProcessCluster, node: usize) {
    let short = Duration::from_millis(400);
    let count = "SELECT count(*) FROM item";
    for level in [Level::Weak, Level::Linearizable, Level::Strong] {
        let result = cluster.query(node, level, count, short);
        assert!(result.is_err(), "{level:?}: {result:?}");
    }
    let insert = "INSERT INTO item(key, payload) VALUES('cut off', '')";
    let outcome = cluster.execute(node, &[insert], short);
    let is_rejected = matches!(
        outcome,
        Err(RequestError::LeaderNotFound
            | RequestError::NotCommitted(_)
            | RequestError::Unknown(_))
    );
    assert!(is_rejected, "{outcome:?}");
    assert!(cluster.query(node, Level::None, count, short).is_ok());
}

#[test]
fn majority_replaces_isolated_leader() {
    simulated(|| {
        let (cluster, writers) = begin(|_| {});
        let old = cluster.wait_leader();
        cluster.cut_off(old);
        cluster.wait_leader_other_than(old);
        // No wait is needed: a new leader is elected only after the old lease has expired.
        assert_leaderless(&cluster, old);
        writers.wait_more(&cluster, ROWS);
        writers.finish(&cluster);
    });
}

#[test]
fn leader_that_cannot_send_is_replaced() {
    simulated(|| {
        let (cluster, writers) = begin(|_| {});
        let old = cluster.wait_leader();
        for other in (0..3).filter(|&other| other != old) {
            cluster.links().set(old, other, Rule::Cut);
        }
        cluster.wait_leader_other_than(old);
        writers.wait_more(&cluster, ROWS);
        writers.finish(&cluster);
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn leader_that_cannot_receive_is_replaced() {
    simulated(|| {
        let (cluster, writers) = begin(|_| {});
        let old = cluster.wait_leader();
        for other in (0..3).filter(|&other| other != old) {
            cluster.links().set(other, old, Rule::Cut);
        }
        cluster.wait_leader_other_than(old);
        writers.wait_more(&cluster, ROWS);
        writers.finish(&cluster);
    });
}

#[test]
fn writes_continue_under_bridge_partition() {
    simulated(|| {
        let (cluster, writers) = begin(|_| {});
        let leader = cluster.wait_leader();
        let (cut, bridge) = ((leader + 1) % 3, (leader + 2) % 3);
        cluster.links().set_pair(leader, cut, Rule::Cut);
        writers.wait_more(&cluster, 2 * ROWS);
        // The bridge node reaches both others, so it can serve every request.
        for _ in 0..3 {
            let count = "SELECT count(*) FROM item";
            let response = cluster.query(bridge, Level::Linearizable, count, WAIT_TIMEOUT);
            assert!(response.is_ok(), "{response:?}");
        }
        // With the bridge node as the leader, all three nodes are available.
        cluster.wait("the bridge to lead", |cluster| {
            let to = Some(format!("node{}", bridge + 1));
            let transfer = cluster.at(bridge, |node| async move {
                node.admin()
                    .step_down(to, true, Duration::from_secs(2), None)
                    .await
            });
            let result = cluster.join(transfer);
            let leads = cluster.leader() == Some(bridge);
            leads.then_some(()).ok_or_else(|| format!("{result:?}"))
        });
        writers.wait_more(&cluster, ROWS);
        writers.finish(&cluster);
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn paused_leader_is_replaced() {
    simulated(|| {
        let (cluster, writers) = begin(|_| {});
        for _ in 0..5 {
            let old = cluster.wait_leader();
            cluster.pause(old);
            cluster.wait_leader_other_than(old);
            writers.wait_more(&cluster, ROWS);
            cluster.resume(old);
            writers.wait_more(&cluster, ROWS);
        }
        writers.finish(&cluster);
    });
}

#[test]
fn wiped_node_recovers_and_restores_quorum() {
    simulated(|| {
        let (mut cluster, writers) = begin(|options| {
            options.database.log_segment_bytes = 1 << 20;
            options.database.log_tail_bytes = 0;
        });
        let leader = cluster.wait_leader();
        let (wiped, other) = ((leader + 1) % 3, (leader + 2) % 3);
        cluster.kill(wiped);
        cluster.wipe(wiped);
        writers.wait_more(&cluster, ROWS);
        cluster.start_node(wiped);
        // The wiped node must be a voter again, because the quorum is about to depend on it.
        cluster.wait("the wiped node to become a voter", |cluster| {
            let status = cluster.status(cluster.leader().ok_or("no leader")?);
            let voters = status.members.iter().filter(|member| member.voter).count();
            // During the membership change, the node's old Raft id is still listed.
            let is_done = (voters, status.members.len()) == (3, 3)
                && status.committed_index >= status.membership_index
                && cluster.status(wiped).role == MemberRole::Voter;
            is_done
                .then_some(())
                .ok_or_else(|| format!("{:?}", status.members))
        });
        cluster.cut_off(other);
        writers.wait_more(&cluster, ROWS);
        writers.finish(&cluster);
    });
}

/// Listens on `addr`, refuses every connection and counts the attempts.
async fn refuse(addr: SocketAddr, refused: Arc<AtomicUsize>) {
    let certified = rcgen::generate_simple_self_signed(["refuses".to_owned()]).unwrap();
    let key = PrivatePkcs8KeyDer::from(certified.signing_key.serialize_der());
    let config = quinn::ServerConfig::with_single_cert(vec![certified.cert.into()], key.into());
    let endpoint = quinn::Endpoint::server(config.unwrap(), addr).unwrap();
    while let Some(incoming) = endpoint.accept().await {
        refused.fetch_add(1, Ordering::Relaxed);
        incoming.refuse();
    }
}

/// Each connection attempt costs both sides the start of a handshake.
#[test]
fn reconnect_backs_off_after_refused_connection() {
    simulated(|| {
        let mut cluster = InProcessCluster::start(3, 0, |_| {});
        let follower = (cluster.wait_leader() + 1) % 3;
        cluster.stop(follower);
        let addr = cluster.options(follower).node.raft_addr.parse().unwrap();
        let refused = Arc::new(AtomicUsize::new(0));
        cluster.spawn(refuse(addr, Arc::clone(&refused)));
        std::thread::sleep(Duration::from_secs(10));
        let refused = refused.load(Ordering::Relaxed);
        println!("{refused} connection attempts in 10 s");
        assert!((10..1000).contains(&refused), "{refused}");
    });
}
