//! Chaos tests: concurrent writes while links are cut, delayed or lossy and nodes are restarted,
//! killed or paused at random.
//!
//! `WAL_SEED` replays a run, and `WAL_ROUNDS` sets the number of faults.

use std::time::Duration;

use wal_tests::in_process::InProcessCluster;
use wal_tests::links::Rule;
use wal_tests::seed::{Random, seed};
use wal_tests::subprocess::simulated;
use wallaby_host::HostConfig;

use crate::writers::Writers;

/// Small limits, so that snapshots and chunked transactions also occur.
fn tune(options: &mut HostConfig) {
    options.database.log_tail_bytes = 64 << 10;
    options.database.checkpoint_wal_bytes = 256 << 10;
    options.database.log_segment_bytes = 1 << 20;
    options.database.entry_bytes_max = 128 << 10;
}

/// Injects one fault and usually heals it. Otherwise the link faults last into the next round.
fn inject_fault(cluster: &mut InProcessCluster, random: &mut Random) {
    let nodes = cluster.size();
    let (one, other) = {
        let one = random.below(nodes);
        (one, (one + 1 + random.below(nodes - 1)) % nodes)
    };
    let victim = match random.below(2) {
        0 => cluster.leader().unwrap_or(one),
        _ => one,
    };
    let long = Duration::from_millis(300 + random.below(1200) as u64);
    let links = cluster.links();
    match random.below(11) {
        0 | 1 => links.set_around(victim, Rule::Cut),
        2 => links.set_pair(one, other, Rule::Cut),
        3 => links.set(one, other, Rule::Cut),
        4 => links.set_all(Rule::Lossy(10)),
        5 => links.set_all(Rule::Cut),
        6 => {
            for _ in 0..5 {
                links.set_around(victim, Rule::Hold);
                std::thread::sleep(Duration::from_millis(30 + random.below(200) as u64));
                links.set_around(victim, Rule::Open);
            }
        }
        7 => {
            // Stop a node while the cluster is reacting to the partition.
            links.set_around(one, Rule::Cut);
            std::thread::sleep(long);
            cluster.stop(victim);
            cluster.heal();
            std::thread::sleep(long);
            cluster.start_node(victim);
        }
        8 => {
            cluster.stop(victim);
            std::thread::sleep(long);
            cluster.start_node(victim);
        }
        9 => {
            cluster.pause(victim);
            std::thread::sleep(long);
            cluster.resume(victim);
        }
        _ => {
            cluster.kill(victim);
            std::thread::sleep(long);
            cluster.start_node(victim);
        }
    }
    std::thread::sleep(long);
    if random.below(4) > 0 {
        cluster.heal();
        std::thread::sleep(Duration::from_millis(random.below(1500) as u64));
    }
}

fn run_chaos(nodes: usize, rounds: usize, random: &mut Random) {
    let mut cluster = InProcessCluster::start(nodes, 0, tune);
    let writers = Writers::start(&cluster, 6, random);
    for _ in 0..rounds {
        inject_fault(&mut cluster, random);
    }
    writers.finish(&cluster);
}

fn rounds() -> usize {
    std::env::var("WAL_ROUNDS").map_or(8, |rounds| rounds.parse().unwrap())
}

#[test]
#[ignore = "long: cargo test-all"]
fn three_nodes_stay_consistent() {
    simulated(|| {
        run_chaos(3, rounds(), &mut Random::new(seed()));
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn five_nodes_stay_consistent() {
    simulated(|| {
        run_chaos(5, rounds(), &mut Random::new(seed()));
    });
}
