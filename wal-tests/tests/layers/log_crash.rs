//! Crash tests of the Raft log: power loss or an I/O error at every file system call.
//!
//! After each fault the tests check that:
//!
//! - every acknowledged operation is present;
//! - the recovered state matches a prefix of the submitted operations;
//! - recovery is idempotent;
//! - the recovered state survives another power loss;
//! - the log accepts new entries.
//!
//! Corruption of synced data is covered in `log.rs`. Openraft itself is not tested here.

use super::log_model::{Model, Op, SMALL, Session, entry, log_id, models, script};
use openraft::storage::RaftLogStorage;
use wal_tests::files::{Fault, FaultyFiles, Keep};
use wal_tests::seed::{Random, seed};
use wallaby_raft_log::log::LogOptions;

/// Runs a script until it ends or an operation fails, and returns `(acked, submitted)`. If
/// `pipelined`, waits for acknowledgements only occasionally, so that batches hold many records.
fn run(files: &FaultyFiles, ops: &[Op], options: LogOptions, pipelined: bool) -> (usize, usize) {
    let Ok(mut session) = Session::open(files, options) else {
        return (0, 0);
    };
    for (position, op) in ops.iter().enumerate() {
        let wait = !pipelined || position % 7 == 6;
        if session.submit(op).is_err() || (wait && session.wait().is_err()) {
            break;
        }
    }
    // A failure does not undo earlier acknowledgements.
    drop(session.wait());
    (session.acked, session.submitted)
}

/// Counts the file system calls of a fault-free run, including open and close.
fn calls(ops: &[Op], options: LogOptions, pipelined: bool) -> u64 {
    let files = FaultyFiles::new();
    let mut session = Session::open(&files, options).unwrap();
    for op in ops {
        session.submit(op).unwrap();
        if !pipelined {
            session.wait().unwrap();
        }
    }
    session.wait().unwrap();
    session.log.close();
    files.calls()
}

/// Recovers the log after a crash and checks it against the model states.
fn check(files: &FaultyFiles, models: &[Model], acked: usize, submitted: usize, context: &str) {
    let session = match Session::open(files, SMALL) {
        Ok(session) => session,
        Err(error) => panic!("{context}: cannot open: {error}"),
    };
    let observed = session.observe();
    let explained = models[acked..=submitted].contains(&observed);
    assert!(
        explained,
        "{context}: {acked} acknowledged of {submitted}, and found {observed:#?}\nbut expected at \
         least {:#?}",
        models[acked]
    );

    // A second recovery after a process crash must not write anything.
    let image = files.image();
    let again = files.restart(Keep::Process, 0);
    let session = Session::open(&again, SMALL).unwrap();
    assert_eq!(
        session.observe(),
        observed,
        "{context}: the second recovery found a different log"
    );
    assert!(
        again.image() == image,
        "{context}: the second recovery changed the files"
    );

    // Raft may have acted on the recovered state, so that state must be durable.
    let powerless = again.restart(Keep::Nothing, 0);
    let session = Session::open(&powerless, SMALL).unwrap();
    assert_eq!(
        session.observe(),
        observed,
        "{context}: the recovered state was not durable"
    );

    // The log must accept appends, with or without a power loss in between.
    for kept in [Keep::Process, Keep::Nothing] {
        let files = again.restart(kept, 0);
        let mut session = Session::open(&files, SMALL).unwrap();
        let mut expected = observed.clone();
        let op = Op::Append(entry(1000, expected.next_index(), 100));
        expected.apply(&op);
        session.perform(&op).unwrap();
        let session = Session::open(&files.restart(Keep::Nothing, 0), SMALL).unwrap();
        assert_eq!(
            session.observe(),
            expected,
            "{context}: an entry after recovery was lost"
        );
    }
}

fn crash_everywhere(ops: &[Op], pipelined: bool, seed: u64) {
    let models = models(ops);
    let calls = calls(ops, SMALL, pipelined);
    for call in 1..=calls {
        let files = FaultyFiles::new().with_fault(call, Fault::Crash);
        let (acked, submitted) = run(&files, ops, SMALL, pipelined);
        for keep in Keep::ALL {
            let context = format!(
                "crash at call {call} ({}), {keep:?} kept",
                files.last_call()
            );
            let found = files.restart(keep, seed ^ call);
            check(&found, &models, acked, submitted, &context);
        }
    }
}

#[test]
fn power_loss_at_any_call_keeps_acknowledged_entries() {
    let seed = seed();
    let ops = script(&mut Random::new(seed), 32, 6000);
    crash_everywhere(&ops, false, seed);
}

#[test]
#[ignore = "long: cargo test-all"]
fn power_loss_in_large_batch_keeps_acknowledged_entries() {
    let seed = seed();
    let ops = script(&mut Random::new(seed), 60, 1500);
    crash_everywhere(&ops, true, seed);
}

#[test]
#[ignore = "long: cargo test-all"]
fn power_loss_during_recovery_keeps_acknowledged_entries() {
    let seed = seed();
    let mut random = Random::new(seed);
    let ops = script(&mut random, 60, 6000);
    let models = models(&ops);
    let calls = calls(&ops, SMALL, false);
    for _ in 0..12 {
        let call = 1 + random.bits() % calls;
        let files = FaultyFiles::new().with_fault(call, Fault::Crash);
        let (acked, submitted) = run(&files, &ops, SMALL, false);
        let first = Keep::ALL[random.below(5)];
        let noise = random.bits();
        for second_call in 1.. {
            let recovering = files
                .restart(first, noise)
                .with_fault(second_call, Fault::Crash);
            let opened = Session::open(&recovering, SMALL).is_ok();
            for second in Keep::ALL {
                let context =
                    format!("crash at {call}, {first:?}, then at {second_call}, {second:?}");
                let found = recovering.restart(second, noise ^ second_call);
                check(&found, &models, acked, submitted, &context);
            }
            if opened {
                break;
            }
        }
    }
}

#[test]
#[ignore = "long: cargo test-all"]
fn power_loss_during_segment_growth_keeps_acknowledged_entries() {
    let seed = seed();
    let options = LogOptions {
        segment_bytes: 3 << 20,
        ..LogOptions::default()
    };
    let ops: Vec<Op> = (0..9)
        .map(|index| Op::Append(entry(1, index, 600_000)))
        .collect();
    let models = models(&ops);
    for call in 1..=calls(&ops, options, false) {
        let files = FaultyFiles::new().with_fault(call, Fault::Crash);
        let (acked, submitted) = run(&files, &ops, options, false);
        let keep = Keep::ALL[(seed.wrapping_add(call) % 5) as usize];
        let context = format!(
            "crash at call {call} ({}), {keep:?} kept",
            files.last_call()
        );
        check(
            &files.restart(keep, seed ^ call),
            &models,
            acked,
            submitted,
            &context,
        );
    }
}

/// The commit position is written with the next batch. If it were written before its entry, the
/// next startup would find a committed entry missing from the log.
#[test]
fn commit_position_is_never_durable_before_its_entry() {
    let last = 30;
    for call in 1.. {
        let files = FaultyFiles::new().with_fault(call, Fault::Crash);
        if let Ok(mut session) = Session::open(&files, SMALL) {
            let mut log = session.log.clone();
            // One append that spans many batches. The position is saved while they are queued.
            let queued = session.append((0..=last).map(|index| entry(1, index, 1500)).collect());
            drop(session.block_on(log.save_committed(Some(log_id(1, last)))));
            let waited = session.wait();
            if queued.is_ok() && waited.is_ok() {
                break;
            }
        }
        let found = Session::open(&files.restart(Keep::All, 0), SMALL)
            .unwrap()
            .observe();
        let ahead =
            found.committed.map(|committed| committed.index) > found.last().map(|l| l.index);
        assert!(
            !ahead,
            "crash at call {call}: committed {:?} of {:?}",
            found.committed,
            found.last()
        );
    }
}

/// A failed call latches the log, which then reports the failure, acknowledges nothing and stops
/// accessing its files. The next process recovers every acknowledged operation durably.
#[test]
fn any_io_error_latches_log_without_loss() {
    let seed = seed();
    let ops = script(&mut Random::new(seed), 24, 6000);
    let models = models(&ops);
    let calls = calls(&ops, SMALL, false);
    let mut latched = 0;
    for fault in [Fault::Io, Fault::Full, Fault::Short] {
        for call in 1..=calls {
            let context = format!("{fault:?} at call {call}");
            let files = FaultyFiles::new().with_fault(call, fault);
            let Ok(mut session) = Session::open(&files, SMALL) else {
                check(&files.restart(Keep::Process, 0), &models, 0, 0, &context);
                continue;
            };
            let rejected = ops.iter().position(|op| session.perform(op).is_err());
            let (acked, submitted) = (session.acked, session.submitted);
            if rejected.is_some() {
                latched += 1;
                let failure = session.log.failure();
                assert!(
                    failure.is_some(),
                    "{context}: an operation failed but the log is not latched"
                );
                let before = files.calls();
                for op in &ops {
                    assert!(
                        session.perform(op).is_err(),
                        "{context}: a latched log accepted {op:?}"
                    );
                }
                session.log.close();
                assert_eq!(
                    files.calls(),
                    before,
                    "{context}: a latched log touched its files"
                );
            }
            for keep in Keep::ALL {
                let context = format!("{context}, then {keep:?} kept");
                check(
                    &files.restart(keep, seed ^ call),
                    &models,
                    acked,
                    submitted,
                    &context,
                );
            }
        }
    }
    assert!(
        latched > calls / 2,
        "only {latched} of the faults were detected"
    );
}

#[test]
fn short_write_is_continued() {
    let ops = script(&mut Random::new(seed()), 25, 6000);
    let models = models(&ops);
    for call in 1..=calls(&ops, SMALL, false) {
        let files = FaultyFiles::new().with_fault(call, Fault::Short);
        let (acked, submitted) = run(&files, &ops, SMALL, false);
        assert_eq!(
            (acked, submitted),
            (ops.len(), ops.len()),
            "short write at call {call}"
        );
        let found = files.restart(Keep::Nothing, 0);
        check(
            &found,
            &models,
            acked,
            submitted,
            &format!("short write at call {call}"),
        );
    }
}
