//! Runs the steps of CI (`cargo check-all`).
//!
//! Stops at the first step that fails. `cargo check-all lint` runs a single step.

use std::env;
use std::process::{ExitCode, Stdio};
use std::time::Instant;

use check::programs;

/// The name of a step, and its arguments for cargo.
type Step = (&'static str, &'static str);

/// The last three steps share one build, in which the injected bugs are compiled in but inactive.
const STEPS: [Step; 8] = [
    ("format", "fmt --all -- --check"),
    (DEPENDENCIES, "deny --locked check bans licenses sources"),
    (
        "lint",
        "clippy --locked --workspace --all-targets -- -D warnings",
    ),
    // `--all-targets` skips the test programs with `test = false`.
    (
        "lint-tests",
        "clippy --locked --workspace --test * -- -D warnings",
    ),
    ("doc", "doc --locked --workspace --no-deps"),
    (
        "test",
        "test --locked --profile=optimized --features=wallaby-mutants/enabled",
    ),
    ("test-all", "test-all --ci"),
    ("mutants", "test-mutants --ci"),
];

/// The step that needs cargo-deny. Its settings are in `.deny.toml`.
const DEPENDENCIES: &str = "dependencies";

fn main() -> ExitCode {
    let wanted: Vec<String> = env::args().skip(1).collect();
    let known: Vec<&str> = STEPS.iter().map(|(name, _)| *name).collect();
    if let Some(unknown) = wanted.iter().find(|name| !known.contains(&name.as_str())) {
        eprintln!(
            "check: unknown step {unknown:?}; the steps are {}",
            known.join(", ")
        );
        return ExitCode::from(2);
    }
    let start = Instant::now();
    let is_wanted = |step: &&Step| wanted.is_empty() || wanted.iter().any(|it| it == step.0);
    if !STEPS.iter().filter(is_wanted).all(passes) {
        println!("== FAILED: see above");
        return ExitCode::FAILURE;
    }
    println!("== all ok after {:.1} s", start.elapsed().as_secs_f64());
    ExitCode::SUCCESS
}

/// Runs a step and prints its outcome and duration.
fn passes(&(name, arguments): &Step) -> bool {
    let has_deny = || programs::cargo(&["deny", "--version"]).output();
    if name == DEPENDENCIES && !has_deny().is_ok_and(|it| it.status.success()) {
        println!("== {name}: skipped: needs `cargo install --locked cargo-deny`");
        return true;
    }
    println!("== {name}: cargo {arguments}");
    let start = Instant::now();
    let status = programs::cargo(&arguments.split(' ').collect::<Vec<_>>())
        .env("RUSTDOCFLAGS", "-D warnings")
        // A test that reads its input must fail here as it would in CI, and not wait.
        .stdin(Stdio::null())
        .status();
    let seconds = start.elapsed().as_secs_f64();
    match &status {
        Ok(status) if status.success() => println!("== {name}: ok after {seconds:.1} s"),
        Ok(status) => println!("== {name}: FAILED after {seconds:.1} s: {status}"),
        Err(error) => println!("== {name}: FAILED: cannot start cargo: {error}"),
    }
    status.is_ok_and(|status| status.success())
}
