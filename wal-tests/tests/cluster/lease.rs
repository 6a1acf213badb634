//! The margin of the lease behind weak reads. All times are simulated.

use std::thread::sleep;
use std::time::{Duration, Instant};

use wal_tests::subprocess::simulated;
use wallaby_runtime::requests::Level;

use crate::transactions::fixture::{READ, others, start};

/// Returns for how long an isolated leader with an election timeout of 4 s serves weak reads.
fn lease_with(timeout_of_followers: Duration) -> Duration {
    let (mut cluster, leader) = start(|options| options.database.election = Some(TIMEOUT));
    for node in others(leader) {
        cluster.stop(node);
        cluster.options(node).database.election = Some(timeout_of_followers);
        cluster.start_node(node);
        sleep(TIMEOUT);
    }
    let step = Duration::from_millis(20);
    let serves = || cluster.query(leader, Level::Weak, READ, step).is_ok();
    cluster.cut_off(leader);
    let started = Instant::now();
    assert!(serves());
    while serves() {
        sleep(step);
    }
    started.elapsed()
}

const TIMEOUT: Duration = Duration::from_secs(4);

#[test]
fn lease_ends_before_that_of_a_follower_with_a_fast_clock() {
    simulated(|| assert!(lease_with(TIMEOUT).mul_f64(1.08) < TIMEOUT));
}

#[test]
fn lease_ends_before_that_of_a_follower_with_a_shorter_timeout() {
    simulated(|| assert!(lease_with(TIMEOUT / 4) < TIMEOUT / 4));
}
