//! Nodes that cannot all reach each other, or stand still: the others go on, the one that is alone
//! refuses what it cannot keep, and in the end all have the same bytes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use node::{Level, MemberRole, NodeOptions, Refusal};
use rustls::pki_types::PrivatePkcs8KeyDer;
use wal_tests::apart::simulated;
use wal_tests::linked::{LinkedCluster, PATIENCE};
use wal_tests::links::Rule;
use wal_tests::seed::{Random, seed};

use crate::writers::Writers;

/// Enough for every writer to have been through several groups.
const ROWS: usize = 40;

fn begin(tune: impl Fn(&mut NodeOptions)) -> (LinkedCluster, Writers) {
    let cluster = LinkedCluster::start(3, 0, tune);
    let writers = Writers::start(&cluster, 4, &mut Random::new(seed()));
    (cluster, writers)
}

/// A node that leads nobody and hears nobody who does serves only its own copy.
#[track_caller]
fn assert_leaderless(cluster: &LinkedCluster, node: usize) {
    let short = Duration::from_millis(400);
    let count = "SELECT count(*) FROM item";
    for level in [Level::Weak, Level::Linearizable, Level::Strong] {
        let answer = cluster.query(node, level, count, short);
        assert!(answer.is_err(), "{level:?}: {answer:?}");
    }
    let insert = "INSERT INTO item(key, payload) VALUES('cut off', '')";
    let outcome = cluster.execute(node, &[insert], short);
    let is_refused = matches!(
        outcome,
        Err(Refusal::LeaderNotFound | Refusal::NotCommitted(_) | Refusal::Unknown(_))
    );
    assert!(is_refused, "{outcome:?}");
    assert!(cluster.query(node, Level::None, count, short).is_ok());
}

#[test]
fn the_others_go_on_without_a_leader_that_is_cut_off() {
    simulated(|| {
        let (cluster, writers) = begin(|_| {});
        let old = cluster.wait_leader();
        cluster.cut_off(old);
        cluster.wait_leader_other_than(old);
        // At once: nobody is elected before the old leader's time is up.
        assert_leaderless(&cluster, old);
        writers.wait_more(&cluster, ROWS);
        writers.finish(&cluster);
    });
}

#[test]
fn a_leader_whose_words_do_not_arrive_is_replaced_although_it_hears_the_others() {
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
fn a_leader_that_hears_nobody_is_replaced_although_the_others_hear_it() {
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
fn writes_go_on_when_two_nodes_reach_each_other_only_by_way_of_the_third() {
    simulated(|| {
        let (cluster, writers) = begin(|_| {});
        let leader = cluster.wait_leader();
        let (cut, bridge) = ((leader + 1) % 3, (leader + 2) % 3);
        cluster.links().set_pair(leader, cut, Rule::Cut);
        writers.wait_more(&cluster, 2 * ROWS);
        // The bridge reaches everybody, so whatever is asked of it is served.
        for _ in 0..3 {
            let count = "SELECT count(*) FROM item";
            let served = cluster.query(bridge, Level::Linearizable, count, PATIENCE);
            assert!(served.is_ok(), "{served:?}");
        }
        // And when the one that everybody reaches is asked to lead, all three work.
        cluster.wait("the bridge to lead", |cluster| {
            let to = Some(format!("node{}", bridge + 1));
            let asked = cluster.at(bridge, |node| async move {
                node.step_down(to, true, Duration::from_secs(2), None).await
            });
            let answer = cluster.join(asked);
            let leads = cluster.leader() == Some(bridge);
            leads.then_some(()).ok_or_else(|| format!("{answer:?}"))
        });
        writers.wait_more(&cluster, ROWS);
        writers.finish(&cluster);
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn a_leader_that_stood_still_finds_that_the_others_went_on() {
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
fn a_node_whose_disk_was_wiped_is_filled_again_while_another_one_is_cut_off_in_turn() {
    simulated(|| {
        let (mut cluster, writers) = begin(|options| {
            options.log_segment_bytes = 1 << 20;
            options.log_tail_bytes = 0;
        });
        let leader = cluster.wait_leader();
        let (wiped, other) = ((leader + 1) % 3, (leader + 2) % 3);
        cluster.kill(wiped);
        cluster.wipe(wiped);
        writers.wait_more(&cluster, ROWS);
        cluster.start_node(wiped);
        // It must be a full member again, for the cluster now depends on it.
        cluster.wait("the wiped node to have its vote for good", |cluster| {
            let status = cluster.status(cluster.leader().ok_or("none leads")?);
            let voters = status.members.iter().filter(|member| member.voter).count();
            // While the change is under way, the place that it had before is there too.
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

/// Has something at this address that refuses every connection, and counts them.
async fn refuse(addr: SocketAddr, refused: Arc<AtomicUsize>) {
    let made = rcgen::generate_simple_self_signed(["refuses".to_owned()]).unwrap();
    let key = PrivatePkcs8KeyDer::from(made.signing_key.serialize_der());
    let config = quinn::ServerConfig::with_single_cert(vec![made.cert.into()], key.into());
    let endpoint = quinn::Endpoint::server(config.unwrap(), addr).unwrap();
    while let Some(call) = endpoint.accept().await {
        refused.fetch_add(1, Ordering::Relaxed);
        call.refuse();
    }
}

/// Each call costs both sides the beginning of a handshake.
#[test]
fn a_peer_that_refuses_is_not_called_again_at_once() {
    simulated(|| {
        let mut cluster = LinkedCluster::start(3, 0, |_| {});
        let follower = (cluster.wait_leader() + 1) % 3;
        cluster.stop(follower);
        let addr = cluster.options(follower).raft_addr.parse().unwrap();
        let refused = Arc::new(AtomicUsize::new(0));
        cluster.spawn(refuse(addr, Arc::clone(&refused)));
        std::thread::sleep(Duration::from_secs(10));
        let refused = refused.load(Ordering::Relaxed);
        println!("{refused} calls in 10 s");
        assert!((10..1000).contains(&refused), "{refused}");
    });
}
