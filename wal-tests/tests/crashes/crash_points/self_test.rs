//! Self-test of the crash checker. Removing syncs from the trace of a correct node simulates a node
//! that omits them, and the checker must detect each such bug.

use std::collections::HashMap;

use wal_tests::seed::{Random, seed};
use wal_tests::torn_disk::{Tear, TornDisk};
use wal_tests::trace::Event;

use crate::crash_points::Checker;
use crate::crash_points::scenario::{self, NodeTrace};

/// The kind of sync to omit.
#[derive(Clone, Copy, Debug)]
enum MissingSync {
    /// Log syncs. Every write is acknowledged before it is durable.
    Log,
    /// The sync of the main file before the checkpoint record that describes it is written.
    MainFile,
    /// The sync of the new checkpoint record before it replaces the old one.
    Record,
    /// Directory syncs. Directory entries can be lost.
    Names,
}

/// Returns whether `event` is one of the omitted syncs. `paths` maps inodes to file names.
fn is_omitted(missing: MissingSync, event: &Event, paths: &HashMap<u64, String>) -> bool {
    let of_file =
        |inode: &u64, found: fn(&str) -> bool| paths.get(inode).is_some_and(|it| found(it));
    match (missing, event) {
        (MissingSync::Log, Event::Sync { inode, .. }) => {
            of_file(inode, |path| path.starts_with("log/"))
        }
        (MissingSync::MainFile, Event::Sync { inode, .. }) => {
            of_file(inode, |path| path == "db.sqlite")
        }
        (MissingSync::Record, Event::Sync { inode, .. }) => {
            of_file(inode, |path| path == "checkpoint.tmp")
        }
        (MissingSync::Names, Event::SyncDir { .. }) => true,
        _ => false,
    }
}

/// Returns the first violation that the checker finds, if any.
fn detect(
    checker: &mut Checker,
    node_trace: &NodeTrace,
    missing: MissingSync,
    seed: u64,
) -> Option<String> {
    let mut disk = TornDisk::default();
    let mut paths = HashMap::new();
    let mut random = Random::new(seed);
    for (event, length) in &node_trace.events {
        if let Event::Known { path, inode } | Event::Create { path, inode } = event {
            paths.insert(*inode, path.clone());
        }
        if is_omitted(missing, event, &paths) {
            continue;
        }
        disk.apply(event);
        let is_step = matches!(event, Event::SyncDir { .. } | Event::Write { .. });
        let expected = node_trace.expected_at(*length);
        if !is_step || expected.floor == 0 {
            continue;
        }
        for tear in [Tear::Everything, Tear::Bytes, Tear::Sectors] {
            let dir = checker.write(&disk.crash(tear, &mut random));
            let found = checker.check(&dir, node_trace, &expected);
            std::fs::remove_dir_all(&dir).unwrap();
            if let Err(error) = found {
                return Some(format!("tear mode {tear:?}: {error}"));
            }
        }
    }
    None
}

#[test]
fn missing_sync_is_detected() {
    let seed = seed();
    let node_trace = scenario::with_fault(None);
    let mut checker = Checker::new();
    for missing in [
        MissingSync::Log,
        MissingSync::MainFile,
        MissingSync::Record,
        MissingSync::Names,
    ] {
        let result = detect(&mut checker, &node_trace, missing, seed);
        let result = result.unwrap_or_else(|| panic!("missing sync not detected: {missing:?}"));
        println!(
            "{missing:?}: {}",
            result.chars().take(150).collect::<String>()
        );
    }
}
