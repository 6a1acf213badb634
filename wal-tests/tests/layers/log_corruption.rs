//! Finding and discarding corrupt segments of the Raft log.

use std::sync::Arc;

use super::log_model::{IDENTITY, Model, Op, SMALL, Session, entry, log_id, script, vote};
use wal_tests::files::{Fault, FaultyFiles, Keep};
use wal_tests::seed::{Random, seed};
use wallaby_raft_log::log::{Files, Log, LogError, SegmentName};
use wallaby_raft_log::{LogId, position_of};

/// An open log of several segments. Only the first has a record of the vote.
fn filled() -> (FaultyFiles, Session, Vec<String>) {
    let files = FaultyFiles::new();
    let mut session = Session::open(&files, SMALL).unwrap();
    session.perform(&Op::Vote(vote(8))).unwrap();
    for index in 0..20 {
        session.perform(&Op::Append(entry(8, index, 700))).unwrap();
    }
    session.block_on(session.log.wait_deleted()).unwrap();
    let names = files.image().into_keys().collect();
    (files, session, names)
}

fn discard(files: &FaultyFiles, recorded: Option<LogId>) -> Result<(), LogError> {
    let files: Arc<dyn Files> = Arc::new(files.clone());
    let (log, prefix) = Log::open_intact_suffix(&files, IDENTITY, SMALL)?;
    let recorded = recorded.as_ref().map(position_of);
    let discarded = prefix.map(|it| it.covered_by(recorded)?.discard(&log));
    log.close();
    discarded.transpose().map(drop)
}

fn observe(files: &FaultyFiles) -> Model {
    let files = files.restart(Keep::Nothing, 0);
    Session::open(&files, SMALL).unwrap().observe()
}

fn last_before(segment: &str) -> LogId {
    log_id(8, SegmentName::parse(segment).unwrap().first_index - 1)
}

#[test]
fn prefix_after_checkpoint_is_kept() {
    let (files, session, names) = filled();
    session.log.close();
    files.corrupt(&names[1], |bytes| bytes[600] ^= 1);
    let (image, index) = (files.image(), last_before(&names[2]).index);
    for recorded in [None, Some(log_id(8, index - 1)), Some(log_id(9, index))] {
        let result = discard(&files, recorded);
        assert!(
            matches!(result, Err(LogError::Corrupt { .. })),
            "{recorded:?}"
        );
        assert!(files.image() == image);
    }
    files.corrupt(names.last().unwrap(), |bytes| bytes[600] ^= 1);
    assert!(discard(&files, Some(log_id(8, 19))).is_err());
}

#[test]
fn vote_survives_crash_during_discard() {
    for keep in Keep::ALL {
        for call in 1.. {
            let (files, session, names) = filled();
            let (mut expected, last) = (session.observe(), last_before(&names[2]));
            expected.apply(&Op::Purge(last));
            session.log.close();
            files.corrupt(&names[1], |bytes| bytes[600] ^= 1);
            let files = files.with_fault(call, Fault::Crash);
            drop(discard(&files, Some(last)));
            let (has_crashed, files) = (files.faulted(), files.restart(keep, call));
            discard(&files, Some(last)).unwrap();
            assert_eq!(observe(&files), expected, "{keep:?} at call {call}");
            if !has_crashed {
                break;
            }
        }
    }
}

#[test]
fn discard_equals_purge() {
    let mut random = Random::new(seed());
    for _ in 0..40 {
        let files = FaultyFiles::new();
        let mut session = Session::open(&files, SMALL).unwrap();
        for op in script(&mut random, 40, 3000) {
            session.perform(&op).unwrap();
        }
        let mut expected = session.observe();
        session.log.close();
        for name in files.image().keys().rev().skip(1) {
            let offset = random.below(1000);
            match random.below(8) {
                0 => files.lose(name),
                1 => files.corrupt(name, |bytes| bytes.truncate(offset)),
                2 => files.corrupt(name, |bytes| bytes[offset] ^= 1),
                _ => {}
            }
        }
        discard(&files, expected.last()).unwrap();
        let found = observe(&files);
        if found.purged != expected.purged {
            let index = found.purged.unwrap().index;
            expected.apply(&Op::Purge(expected.entries[&index].log_id));
        }
        assert_eq!(found, expected);
    }
}

#[test]
fn scrub_finds_corruption_outside_entries_too() {
    // The segment header, a batch header, the vote, and an entry.
    for offset in [120, 520, 565, 2000] {
        let (files, mut session, names) = filled();
        let scrub = |log: &Log| {
            let mut scrub = log.scrub();
            while scrub.step(1000).is_some() {}
            log.corrupt_segment().map(|it| it.last_index)
        };
        assert_eq!(scrub(&session.log), None);
        files.corrupt(&names[0], |bytes| bytes[offset] ^= 1);
        let last = last_before(&names[1]);
        assert_eq!(scrub(&session.log), Some(last.index), "offset {offset}");
        session.perform(&Op::Purge(last)).unwrap();
        session.block_on(session.log.wait_deleted()).unwrap();
        assert_eq!(scrub(&session.log), None);
    }
}
