//! A short torture run: real nodes, every kind of fault, every kind of client, the change feed, the
//! archive and all checkers. For other schedules, use the `torture` binary in `tools`.
//!
//! `WAL_SECONDS=n` sets the minimum duration of fault injection, and `WAL_EVENTS=n` the minimum
//! number of faults. `WAL_PORCUPINE=1` adds a check by Porcupine, which needs Go and its registry.

use std::time::Duration;

use wal_tests::seed::seed;
use wal_tests::torture::{self, Fault, Plan, Schedule};
use wal_tests::workload::CommitStatus;

use crate::porcupine;

/// The number of faults after which leaders are expected to have dropped queues wholly and partly.
const DROP_COVERAGE_FAULTS: usize = 300;

pub(crate) fn setting(name: &str, default: usize) -> usize {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

#[test]
fn invariants_hold_under_all_faults() {
    let plan = Plan {
        seed: seed(),
        nodes: 3,
        time: Duration::from_secs(setting("WAL_SECONDS", 30) as u64),
        events_min: setting("WAL_EVENTS", 60),
        schedule: Schedule::named("short").unwrap(),
        clients: 8,
        transaction_clients: 2,
        transactions_min: 0,
        has_consumers: true,
        mount_programs: Vec::new(),
    };
    let report = torture::run(&plan);
    println!("{report}");
    report.count("Torture");
    assert_eq!(report.violations(), [""; 0]);
    porcupine::assert_linearizable(&report);
    assert_eq!(report.verdicts.registers.undecided, [0; 0]);
    assert!(report.faults.total() >= plan.events_min);
    // Guard against a vacuous run.
    assert!(report.faults.events.len() >= 10, "kinds of faults");
    assert!(
        report
            .faults
            .events
            .keys()
            .any(|fault| Fault::makes_unavailable(*fault))
    );
    assert!(
        report.requests(CommitStatus::Acknowledged) >= 500,
        "requests"
    );
    assert!(
        report.requests(CommitStatus::Unknown) >= 1,
        "unknown outcomes"
    );
    assert!(report.totals.elections >= 2, "elections");
    assert!(report.verdicts.checked.writes >= 200);
    assert!(report.verdicts.checked.current_reads >= 50);
    assert!(report.verdicts.checked.other_reads >= 20);
    assert!(report.verdicts.registers.operations >= 50);
    assert!(report.verdicts.set_reads >= 20);
    assert!(report.transactions.count(CommitStatus::Acknowledged) > 0);
    assert!(report.consumers.unwrap().events >= 100, "change events");
    let queues = report.totals.queues;
    assert!(queues.pipelined > 0, "no queue was deeper than one");
    if report.faults.total() >= DROP_COVERAGE_FAULTS {
        assert!(queues.whole_drops() > 0, "no queue was dropped wholly");
        assert!(queues.partial_drops > 0, "no queue was dropped partly");
        assert!(
            queues.dropped_commits > queues.drops,
            "no drop had several commits"
        );
    }
}

/// Few kills and no partitions, so that the other nodes stay healthy for long enough to check liveness.
#[test]
fn writes_continue_while_disks_stall() {
    let plan = Plan {
        seed: seed(),
        nodes: 3,
        time: Duration::from_secs(setting("WAL_STALL_SECONDS", 45) as u64),
        events_min: 10,
        schedule: Schedule::named("stalls").unwrap(),
        clients: 4,
        transaction_clients: 1,
        transactions_min: 0,
        has_consumers: false,
        mount_programs: Vec::new(),
    };
    let report = torture::run(&plan);
    println!("{report}");
    report.count("Torture with stalled disks");
    assert_eq!(report.violations(), [""; 0]);
    porcupine::assert_linearizable(&report);
    assert!(report.requests(CommitStatus::Acknowledged) >= 50);
}
