//! Deterministic simulation of whole clusters, with simulated time, threads, network and disks. See
//! `wal_tests::simulation`.
//!
//! `WAL_SIMULATIONS=n` runs `n` other seeds, with faults for `WAL_SIMULATED_SECONDS` each, on
//! `WAL_SIMULATION_JOBS` CPUs. A failing seed is printed with the command that replays it. For a
//! release build with more metrics, use `cargo run --release --bin simulate`.

use std::process::Command;
use std::time::Duration;

use wal_tests::checker::liveness::{Liveness, Observation};
use wal_tests::count;
use wal_tests::seed::seed;

/// Runs the simulator. Returns whether it succeeded, and its standard output.
fn simulate(arguments: &[&str]) -> (bool, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_simulate"))
        .args(arguments)
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    println!("{text}{}", String::from_utf8_lossy(&output.stderr));
    (output.status.success(), text)
}

/// Returns the sum of a metric over all runs.
fn metric(text: &str, name: &str) -> u64 {
    let line = text
        .lines()
        .find(|line| line.trim_start().starts_with(name));
    let line = line.unwrap_or_else(|| panic!("metric {name} is missing from the output"));
    let sum = line.trim_start().trim_start_matches(name);
    sum.split_whitespace().next().unwrap().parse().unwrap()
}

/// Runs seeds that must pass. Returns the output, the number of seeds and the seconds of each.
fn run_seeds(flags: &[&str], default_seconds: &str) -> (String, u64, u64) {
    let setting = |name: &str| std::env::var(name).ok();
    let seconds = setting("WAL_SIMULATED_SECONDS").unwrap_or_else(|| default_seconds.to_owned());
    let (seeds, jobs) = (setting("WAL_SIMULATIONS"), setting("WAL_SIMULATION_JOBS"));
    let mut arguments = [flags, &["--seconds", &seconds]].concat();
    arguments.extend(jobs.iter().flat_map(|jobs| ["--jobs", jobs]));
    let range = match seeds {
        Some(seeds) => {
            let first = seed();
            format!("{first}..{}", first + seeds.parse::<u64>().unwrap() - 1)
        }
        None => {
            arguments.extend(["--within", SECONDS]);
            format!("1..{SEEDS}")
        }
    };
    arguments.extend(["--seeds", &range]);
    let (passed, text) = simulate(&arguments);
    assert!(passed, "see above for the failed seeds and replay commands");
    let seeds = text
        .lines()
        .filter(|line| line.contains(": passed"))
        .count() as u64;
    let seconds = seconds.parse().unwrap();
    count("Simulation seeds: all", seeds);
    if seconds >= 60 {
        count("Simulation seeds: with a minute of faults", seeds);
    }
    (text, seeds, seconds)
}

#[test]
#[ignore = "long: cargo test-all"]
fn databases_preserve_invariants_under_faults() {
    let (text, seeds, _) = run_seeds(&["--databases"], "15");
    count("Simulation of many databases: seeds", seeds);
    assert!(metric(&text, "tenant writes") > 0);
    for name in [
        "faults",
        "drills",
        "wipes",
        "created",
        "deleted",
        "woken",
        "moved",
        "tenant writes",
    ] {
        let sum = metric(&text, name);
        count(&format!("Simulation of many databases: {name}"), sum);
        assert!(sum > 0 || seeds < FULL_COVERAGE_SEEDS, "{name} is 0");
    }
}

#[test]
#[ignore = "long: cargo test-all"]
fn clusters_preserve_invariants_under_faults() {
    let (text, seeds, seconds_each) = run_seeds(&[], "60");
    let seconds = seeds * seconds_each;
    count("Simulation: seeds", seeds);
    count("Simulation: simulated seconds of faults", seconds);
    for (name, what) in [
        ("faults", "faults"),
        ("acknowledged", "acknowledged writes"),
        ("transactions", "committed transactions"),
        ("feed events", "change events checked"),
        ("restores", "restores from the archive checked"),
    ] {
        count(&format!("Simulation: {what}"), metric(&text, name));
        assert!(metric(&text, name) > 0, "no {what}");
    }
    assert!(
        metric(&text, "elections") > seeds,
        "no election occurred after the first"
    );
    assert!(metric(&text, "acknowledged") * 60 > 100 * seconds);
    assert!(metric(&text, "transactions") * 60 > 50 * seconds);
    assert!(metric(&text, "resent commits") > 0);
    assert!(metric(&text, "maintained") > 0);
    assert_queues_were_exercised(&text, seconds);
    if seeds >= FULL_COVERAGE_SEEDS && seconds_each >= 60 {
        for what in [
            "drills",
            "installs",
            "truncated",
            "discarded",
            "rejected",
            "unknown",
        ] {
            assert!(metric(&text, what) > 0, "no `{what}` event occurred");
        }
    }
}

/// Leaders must have had several pending commits, and must have dropped all and only some of them.
fn assert_queues_were_exercised(text: &str, seconds: u64) {
    let [pipelined, dropped, whole, partial] = [
        ("pipelined", "pipelined commits"),
        ("dropped commits", "pending commits dropped"),
        ("whole drops", "queues dropped wholly"),
        ("partial drops", "queues dropped partly"),
    ]
    .map(|(name, what)| {
        count(&format!("Simulation: {what}"), metric(text, name));
        metric(text, name)
    });
    // One seed may have only crashes, and a busy machine runs few seeds.
    assert!(
        pipelined > 0 || seconds < 180,
        "no queue was deeper than one"
    );
    if seconds >= DROP_COVERAGE_SECONDS {
        assert!(whole > 0, "no queue was dropped wholly");
        assert!(partial > 0, "no queue was dropped partly");
        assert!(dropped > whole + partial, "no drop had several commits");
    }
}

#[test]
#[ignore = "long: cargo test-all"]
fn regression_seeds_pass() {
    for arguments in REGRESSION_RUNS {
        assert!(simulate(arguments).0, "{arguments:?}");
    }
}

#[test]
#[ignore = "long: cargo test-all"]
fn same_seed_replays_same_events() {
    // Seed 101 has an archive and a change feed, and seed 102 has neither.
    let (passed, text) = simulate(&["--seeds", "101..102", "--seconds", "5", "--twice"]);
    assert!(passed);
    let digests: Vec<&str> = text
        .lines()
        .filter(|line| line.contains("passed"))
        .collect();
    assert_eq!(digests.len(), 2);
    let events = |line: &str| line.rsplit(' ').next().unwrap().to_owned();
    assert_ne!(
        events(digests[0]),
        events(digests[1]),
        "different seeds must produce different events"
    );
    assert!(simulate(&["--seeds", "103", "--seconds", "5", "--twice", "--databases"]).0);
}

/// Self-test: the simulation must be able to detect data loss.
#[test]
#[ignore = "long: cargo test-all"]
fn lost_syncs_are_detected() {
    // A run loses data only if a write was acknowledged just before one of its power failures.
    let run = |seed: u64| {
        simulate(&[
            "--seeds",
            &seed.to_string(),
            "--seconds",
            "10",
            "--lying-disks",
        ])
    };
    let failed = (202..210).map(run).find(|(passed, _)| !passed);
    let (_, text) = failed.expect("the loss of acknowledged writes was not detected");
    assert!(text.contains("to replay: cargo run --release --bin simulate -- --seed"));
}

/// Self-test: each rule of the liveness checker must be able to fail.
#[test]
fn stopped_writes_are_detected() {
    let first_violation = |healthy_nodes: usize, is_ok: bool, writes_per_second: u64| {
        let mut liveness = Liveness::default();
        (0..60).find_map(|second| {
            let violation = liveness.observe(&Observation {
                now: Duration::from_secs(second),
                nodes: 3,
                writes: second * writes_per_second,
                is_healthy: &|from, to| from.max(to) < healthy_nodes,
                reports_ok: &|_| is_ok,
            });
            violation.map(|_| second)
        })
    };
    assert_eq!(first_violation(2, false, 0), Some(15));
    assert_eq!(first_violation(1, true, 0), Some(19));
    assert_eq!(first_violation(1, false, 0), None);
    assert_eq!(first_violation(3, true, 1), None);
}

/// Default number of seeds. No new seed starts after `SECONDS`.
const SEEDS: u64 = 8;
const SECONDS: &str = "45";
/// Runs that found a bug.
const REGRESSION_RUNS: [&[&str]; 4] = [
    // The database was closed while an entry was being applied.
    &["--seeds", "846"],
    // A sleeping database kept reporting a hung disk that had recovered.
    &["--seeds", "2243054092", "--seconds", "5", "--databases"],
    // A slow leader kept writes waiting for its log, and then for a checkpoint.
    &["--seeds", "3012095911", "--seconds", "60"],
    // The same, with the waits for the chunks of a small transaction in between.
    &["--seeds", "97393521", "--seconds", "60"],
];
/// The number of one-minute seeds after which every kind of event is expected to have occurred.
const FULL_COVERAGE_SEEDS: u64 = 20;
/// The seconds of faults, summed over all seeds, after which both kinds of drop are expected.
const DROP_COVERAGE_SECONDS: u64 = 600;
