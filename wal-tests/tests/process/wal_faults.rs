//! Injects a disk fault into each I/O call that publishes a committed transaction. The node must
//! reject the write or reopen its database, and lose no acknowledged write.

use wal_tests::faulty_cluster::{FaultOutcome, FaultyCluster};
use wal_tests::faulty_vfs::{Call, Failure, Fault};

const BINARY: &str = env!("CARGO_BIN_EXE_node_with_faults");

/// A threshold so high that the WAL size never triggers a checkpoint.
const LARGE: [&str; 2] = ["-raft-snap-wal-size", "1000000000"];
/// Triggers a checkpoint after each large write, so that the next write resets the WAL.
const SMALL: [&str; 2] = ["-raft-snap-wal-size", "65536"];

const FAILURES: [Failure; 3] = [Failure::Io, Failure::Full, Failure::Short];

fn fault(call: Call, number: u32, failure: Failure) -> Fault {
    Fault {
        call,
        number,
        failure,
        after_release: false,
    }
}

/// Fails the first `call` of a write, then the second, and so on until the fault no longer
/// triggers. Returns the number of reopenings and of rejected writes.
fn fail_each_call(node: &mut FaultyCluster, call: Call, failure: Failure, rows: u64) -> (u32, u32) {
    let (mut reopened, mut rejected) = (0, 0);
    for number in 1.. {
        match node.write_with_fault(fault(call, number, failure), rows, 3000) {
            FaultOutcome::NotTriggered => break,
            FaultOutcome::Rejected(why) => {
                println!("{call:?} {number} {failure:?}: {why}");
                rejected += 1;
            }
            FaultOutcome::Reopened => {
                // A single node is the quorum, so it must replay what it has committed.
                node.last_is_committed();
                reopened += 1;
            }
        }
    }
    (reopened, rejected)
}

#[test]
fn wal_write_failure_after_commit_reopens_and_replays() {
    let mut node = FaultyCluster::start(BINARY, 1, &LARGE);
    for failure in FAILURES {
        // 240 KB in transfers of at most 64 KiB.
        let (reopened, rejected) = fail_each_call(&mut node, Call::WalWrite, failure, 80);
        assert!(reopened >= 3, "{reopened} calls");
        assert_eq!(rejected, 0);
    }
    node.check(0);
}

#[test]
fn write_failure_at_wal_reset_reopens_and_replays() {
    let mut node = FaultyCluster::start(BINARY, 1, &SMALL);
    for failure in FAILURES {
        // This write grows the WAL beyond the threshold, so a checkpoint is due.
        let _ = node.write(0, 40).expect_success();
        let outcome = node.write_with_fault(fault(Call::WalWrite, 1, failure), 40, 3000);
        assert!(matches!(outcome, FaultOutcome::Reopened), "{outcome:?}");
        node.last_is_committed();
    }
    node.check(0);
}

/// Rows of 3000 bytes, one per frame. They fit in SQLite's page cache, so no frame is written
/// before COMMIT. A WAL-index region holds about ten times as many frames.
const ROWS_PER_WRITE: u64 = 400;
/// Upper bound on the writes needed to reach the next WAL-index region. The margin allows for idle
/// checkpoints on a busy machine, which reset the WAL.
const WRITES_MAX: usize = 100;

#[test]
fn wal_index_failure_rejects_write_or_reopens() {
    let mut node = FaultyCluster::start(BINARY, 1, &LARGE);
    for (call, failure, after_release) in [
        (Call::ShmExtend, Failure::Full, false),
        (Call::ShmExtend, Failure::Io, false),
        (Call::ShmMap, Failure::Io, true),
    ] {
        let fault = Fault {
            call,
            number: 1,
            failure,
            after_release,
        };
        let outcome = (0..WRITES_MAX).find_map(|_| {
            let outcome = node.write_with_fault(fault, ROWS_PER_WRITE, 3000);
            (!matches!(outcome, FaultOutcome::NotTriggered)).then_some(outcome)
        });
        match outcome {
            None => panic!("{fault}: a region was expected to be mapped"),
            Some(FaultOutcome::Reopened) if after_release => node.last_is_committed(),
            Some(FaultOutcome::Rejected(why)) if !after_release => {
                assert!(why.contains("no space for the WAL-index"), "{why}");
            }
            other => panic!("{fault}: {other:?}"),
        }
    }
    // SQLite maps regions itself before COMMIT when its page cache spills.
    let outcome = node.write_with_fault(fault(Call::ShmMap, 1, Failure::Io), 8, 3_600_000);
    assert!(
        matches!(
            outcome,
            FaultOutcome::Rejected(_) | FaultOutcome::NotTriggered
        ),
        "{outcome:?}"
    );
    node.check(0);
}

#[test]
fn follower_reopens_on_write_failure_and_catches_up() {
    let mut nodes = FaultyCluster::start(BINARY, 3, &LARGE);
    for (call, number, failure) in [
        (Call::WalWrite, 1, Failure::Io),
        (Call::WalWrite, 2, Failure::Full),
        (Call::WalWrite, 2, Failure::Short),
        (Call::ShmExtend, 1, Failure::Full),
    ] {
        let leader = nodes.cluster.wait_leader();
        let follower = (leader + 1) % 3;
        nodes.write_ok(leader);
        nodes.arm(follower, fault(call, number, failure));
        for _ in 0..WRITES_MAX {
            // The other two nodes form a quorum.
            let _ = nodes.write(leader, ROWS_PER_WRITE).expect_success();
            if call == Call::WalWrite || nodes.has_triggered(follower) != Some(false) {
                break;
            }
        }
        nodes.expect_reopening(follower);
    }
    nodes.check(0);
}

#[test]
fn commit_survives_write_failure_on_leader() {
    let mut nodes = FaultyCluster::start(BINARY, 3, &LARGE);
    for (number, failure) in [(1, Failure::Io), (3, Failure::Short), (4, Failure::Full)] {
        let leader = nodes.cluster.wait_leader();
        nodes.write_ok(leader);
        nodes.arm(leader, fault(Call::WalWrite, number, failure));
        // Write through a follower, which asks the next leader for the outcome.
        let _ = nodes.write((leader + 1) % 3, 80).expect_success();
        nodes.expect_reopening(leader);
        nodes.cluster.wait_all_ready();
    }
    nodes.check(0);
}
