//! The leader retains the log entries that a snapshot receiver needs next, up to a limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use wal_tests::tap::{Direction, FrameAction, SNAPSHOT, Tap};

use crate::snapshot_transfer::fixture::Fixture;
use crate::snapshot_transfer::transit::RESULT;

/// Passes the snapshot, then holds the result frame and all later frames, so that the receiver
/// appears to be still installing. The returned flag is set once the result is held.
fn silence_after_the_transfer(tap: &Tap) -> Arc<AtomicBool> {
    let is_silent = Arc::new(AtomicBool::new(false));
    let signal = Arc::clone(&is_silent);
    tap.set(move |frame| {
        let is_result = frame.kind == SNAPSHOT
            && frame.direction == Direction::Out
            && frame.bytes.first() == Some(&RESULT);
        if is_result {
            signal.store(true, Ordering::Release);
        }
        if signal.load(Ordering::Acquire) {
            FrameAction::Hold
        } else {
            FrameAction::Pass
        }
    });
    is_silent
}

/// Stalls a transfer after the receiver has installed the snapshot but before the leader learns of
/// it. Returns the fixture, the tap, the leader, the receiver and the snapshot index.
fn stall_after_install(flags: &[&str]) -> (Fixture, Tap, usize, usize, u64) {
    let mut fixture = Fixture::build(1, flags);
    let (lagging, _) = fixture.kill_follower();
    fixture.change_all();
    fixture.purge();
    let tap = fixture.tap(lagging);
    let is_silent = silence_after_the_transfer(&tap);
    fixture.cluster.start_node(lagging);
    fixture.cluster.wait("the snapshot to be installed", |_| {
        let is_silent = is_silent.load(Ordering::Acquire);
        is_silent.then_some(()).ok_or_else(|| "not yet".to_owned())
    });
    let leader = fixture.cluster.wait_leader();
    let transfers = fixture.status(leader)["snapshots"]["transfers"].clone();
    let index = transfers[0]["index"].as_u64().unwrap();
    // Wait until the leader considers the receiver unreachable.
    std::thread::sleep(Duration::from_secs(2));
    (fixture, tap, leader, lagging, index)
}

/// Writes far more than the log normally retains, with a checkpoint after each write.
fn write_and_checkpoint(fixture: &mut Fixture, leader: usize) {
    let address = fixture.cluster.address(leader).to_owned();
    for _ in 0..6 {
        fixture.change_all();
        let response = fixture.client.post(&address, "/snapshot", "", b"").unwrap();
        assert!(response.status < 300, "{}", response.body);
    }
    // A purge follows its checkpoint promptly, so entries that remain after this are retained.
    std::thread::sleep(Duration::from_millis(500));
}

#[test]
fn log_is_retained_until_receiver_catches_up() {
    let (mut fixture, tap, leader, lagging, index) = stall_after_install(&[]);
    write_and_checkpoint(&mut fixture, leader);
    let purged = fixture.purged(leader);
    assert!(
        purged <= index,
        "purged up to {purged}, needed after {index}"
    );
    tap.set(|_| FrameAction::Pass);
    fixture.assert_caught_up();
    assert_eq!(fixture.installed(lagging), 1, "the log was not retained");
    // Once the receiver has caught up, the log can be purged.
    fixture.purge();
}

#[test]
fn log_over_catch_up_limit_is_purged() {
    let (mut fixture, tap, leader, lagging, index) =
        stall_after_install(&["-log-catch-up", "1048576"]);
    write_and_checkpoint(&mut fixture, leader);
    fixture.cluster.wait_purged_beyond(leader, index);
    tap.set(|_| FrameAction::Pass);
    fixture.assert_caught_up();
    assert_eq!(fixture.installed(lagging), 2, "expected a second snapshot");
}
