//! Deterministic simulation of whole clusters, with simulated time, threads, network and disks. See
//! `wal_tests::simulation`.
//!
//! `WAL_SIMULATIONS=n` runs `n` new seeds, or as many as start within `WAL_SECONDS`. A failing seed
//! is printed with the command that replays it. For a release build with more metrics, use `cargo
//! run --release -p tools --bin simulate`.

use std::process::Command;

use wal_tests::seed::seed;

/// Runs the simulator. Returns whether it succeeded, and its standard output.
fn simulate(arguments: &[&str]) -> (bool, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_simulated_cluster"))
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

#[test]
#[ignore = "long: cargo test-all"]
fn clusters_preserve_invariants_under_faults() {
    let wanted = std::env::var("WAL_SIMULATIONS").ok();
    let wanted: Option<u64> = wanted.map(|seeds| seeds.parse().unwrap());
    let (passed, text) = match wanted {
        Some(seeds) => {
            let first = seed();
            let seeds = format!("{first}..{}", first + seeds - 1);
            let within = std::env::var("WAL_SECONDS").unwrap_or_else(|_| u32::MAX.to_string());
            simulate(&["--seeds", &seeds, "--within", &within])
        }
        None => simulate(&["--seeds", &format!("1..{SEEDS}"), "--within", SECONDS]),
    };
    assert!(passed, "see above for the failed seeds and replay commands");
    let seeds = text
        .lines()
        .filter(|line| line.contains(": passed"))
        .count() as u64;
    assert!(
        metric(&text, "elections") > seeds,
        "no election occurred after the first"
    );
    assert!(metric(&text, "acknowledged") > 100 * seeds);
    assert!(metric(&text, "transactions") > 50 * seeds);
    assert!(metric(&text, "resent commits") > 0);
    if seeds >= FULL_COVERAGE_SEEDS {
        for what in ["installs", "truncated", "discarded", "rejected", "unknown"] {
            assert!(metric(&text, what) > 0, "no `{what}` event occurred");
        }
    }
}

#[test]
#[ignore = "long: cargo test-all"]
fn regression_seeds_pass() {
    for seed in REGRESSION_SEEDS {
        let (passed, _) = simulate(&["--seeds", &format!("{seed}..{seed}")]);
        assert!(passed);
    }
}

#[test]
#[ignore = "long: cargo test-all"]
fn same_seed_replays_same_events() {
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
}

/// Self-test: the simulation must be able to detect data loss.
#[test]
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
    assert!(text.contains("to replay: cargo run --release -p tools --bin simulate -- --seed"));
}

/// Default number of seeds. No new seed starts after `SECONDS`.
const SEEDS: u64 = 8;
const SECONDS: &str = "45";
/// Seeds that found a bug. 846: the database was closed while an entry was being applied.
const REGRESSION_SEEDS: [u64; 1] = [846];
/// The number of seeds after which every kind of event is expected to have occurred.
const FULL_COVERAGE_SEEDS: u64 = 20;
