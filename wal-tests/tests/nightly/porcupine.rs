//! Checks the torture test's register histories with Porcupine, a third-party linearizability
//! checker. The model is in `clients/porcupine`, and shares no code with `checker::register`.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};
use wal_tests::history::{Action, CommitStatus, Operation, Output};
use wal_tests::seed::seed;
use wal_tests::subprocess;
use wal_tests::third_party::{self, Setup};
use wal_tests::torture::{self, Plan, Report, Schedule};

/// With this bug, a follower serves linearizable reads without asking the leader. The server must
/// be built with the injected bugs.
#[test]
fn injected_stale_read_is_rejected() {
    subprocess::isolated_with(&[("WAL_MUTANT", "LocalReadIndex")], || {
        let first_seed = seed();
        // The bug shows only if a client reads a register on a follower that lacks its last write.
        for attempt in 0..10 {
            let report = torture::run(&Plan {
                seed: first_seed.wrapping_add(attempt),
                nodes: 3,
                time: Duration::from_secs(15),
                events_min: 5,
                schedule: Schedule::named("partitions").unwrap(),
                clients: 8,
                transaction_clients: 0,
                transactions_min: 0,
                has_consumers: false,
                mount_programs: Vec::new(),
            });
            let Some(keys) = keys_by_verdict(&report) else {
                return;
            };
            let ours = &report.verdicts.registers.wrong;
            println!("our checker rejects {ours:?}; Porcupine: {keys:?}");
            assert!(keys["Ok"].iter().all(|key| !ours.contains(key)));
            if let Some(rejected) = keys.get("Illegal") {
                assert!(rejected.iter().all(|key| ours.contains(key)));
                wal_tests::count("Porcupine: registers rejected with a bug", rejected.len());
                return;
            }
        }
        panic!("Porcupine found no stale read; is the server built with the injected bugs?");
    });
}

/// If `WAL_PORCUPINE` is set, as in the soak, requires that Porcupine accepts every register.
pub(crate) fn assert_linearizable(report: &Report) {
    if std::env::var_os("WAL_PORCUPINE").is_none() {
        return;
    }
    let Some(mut keys) = keys_by_verdict(report) else {
        return;
    };
    let accepted = keys.remove("Ok").unwrap_or_default().len();
    assert!(keys.is_empty(), "Porcupine did not accept {keys:?}");
    let ours = &report.verdicts.registers;
    assert_eq!(accepted, ours.right + ours.undecided.len());
    wal_tests::count("Porcupine: linearizable registers", accepted);
    wal_tests::count("Porcupine: operations", ours.operations);
}

/// Runs Porcupine. Returns `None` if that is skipped, which fails the soak.
fn keys_by_verdict(report: &Report) -> Option<BTreeMap<String, Vec<u64>>> {
    let mut histories: BTreeMap<u64, Vec<Value>> = BTreeMap::new();
    for (key, request) in report.verdicts.history.iter().filter_map(register_request) {
        histories.entry(key).or_default().push(request);
    }
    let exported: usize = histories.values().map(Vec::len).sum();
    assert_eq!(exported, report.verdicts.registers.operations);
    let setup = Setup::new("Porcupine");
    let project = setup.go(&third_party::sources("porcupine"))?;
    let text = serde_json::to_string(&histories).unwrap();
    std::fs::write(project.join("histories.json"), text).unwrap();
    let output = setup.run(third_party::go(&project, &["run", ".", "histories.json"]));
    Some(serde_json::from_str(output.lines().last().unwrap()).unwrap())
}

/// Converts a request for one register, unless it was rejected or was allowed to read stale data.
fn register_request(operation: &Operation) -> Option<(u64, Value)> {
    if operation.commit_status == CommitStatus::Rejected || !operation.is_current() {
        return None;
    }
    let output = operation.outputs.first();
    let (key, kind, value, expected) = match (operation.actions.as_slice(), output) {
        ([Action::ReadRegister(key)], Some(Output::Numbers(seen))) => {
            (*key, "read", seen.first().copied().unwrap_or(0), 0)
        }
        ([Action::Set { key, value }], _) => (*key, "set", *value, 0),
        ([Action::Cas { key, from, to }], _) => (*key, "cas", *to, *from),
        _ => return None,
    };
    let is_swapped = output == Some(&Output::Changed(1));
    let request = json!({
        "Kind": kind,
        "Value": value,
        "Expected": expected,
        "Swapped": is_swapped,
        "Acknowledged": operation.is_acknowledged(),
        "Begun": operation.begun,
        "Ended": operation.ended,
    });
    Some((key, request))
}
