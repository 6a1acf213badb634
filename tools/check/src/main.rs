//! What CI runs, on a laptop: `cargo check-all`; and what takes a night: `cargo night`.
//!
//! Stops at the first phase that fails, and says how long each step took. `cargo check-all -- build`
//! runs one step.

use std::process::{ExitCode, Stdio};
use std::time::Instant;
use std::{env, thread};

use check::programs;

/// A cargo command and what it stands for.
struct Step {
    name: &'static str,
    arguments: &'static [&'static str],
    /// Set for this step only.
    environment: &'static [(&'static str, &'static str)],
}

fn main() -> ExitCode {
    let (flags, wanted): (Vec<String>, Vec<String>) =
        env::args().skip(1).partition(|word| word == "--night");
    let phases: &[&[Step]] = if flags.is_empty() { &PHASES } else { &NIGHT };
    let steps: Vec<&Step> = phases.iter().copied().flatten().collect();
    if let Some(unknown) = wanted
        .iter()
        .find(|name| steps.iter().all(|step| step.name != **name))
    {
        let known: Vec<&str> = steps.iter().map(|step| step.name).collect();
        eprintln!(
            "check: no step {unknown:?}; there are: {}",
            known.join(", ")
        );
        return ExitCode::from(2);
    }
    let begin = Instant::now();
    let is_wanted = |step: &&Step| wanted.is_empty() || wanted.iter().any(|it| it == step.name);
    for phase in phases {
        let passed = thread::scope(|scope| {
            let steps = phase.iter().filter(is_wanted);
            let running: Vec<_> = steps.map(|step| scope.spawn(|| passes(step))).collect();
            running.into_iter().all(|step| step.join().unwrap_or(false))
        });
        if !passed {
            println!("== FAILED: see above");
            return ExitCode::FAILURE;
        }
    }
    println!("== all ok after {:.1} s", begin.elapsed().as_secs_f64());
    ExitCode::SUCCESS
}

/// Runs it, and says how that went.
fn passes(step: &Step) -> bool {
    println!("== {}: cargo {}", step.name, step.arguments.join(" "));
    let begin = Instant::now();
    let result = run(step);
    let seconds = begin.elapsed().as_secs_f64();
    match &result {
        Ok(()) => println!("== {}: ok after {seconds:.1} s", step.name),
        Err(reason) => println!("== {}: FAILED after {seconds:.1} s: {reason}", step.name),
    }
    result.is_ok()
}

fn run(step: &Step) -> Result<(), String> {
    let status = programs::cargo(step.arguments)
        .envs(step.environment.iter().copied())
        // A test that asks for input should fail here as it would in CI, and not wait.
        .stdin(Stdio::null())
        .status()
        .map_err(|error| format!("cargo does not start: {error}"))?;
    if status.success() {
        Ok(())
    } else {
        Err(status.to_string())
    }
}

/// Has clippy look at our own packages while they are built, as `cargo clippy` would without building
/// them: the tests then run what was looked at, and nothing is compiled twice. What separates the words
/// is clippy's own. And optimised: see the profile `dev` in `Cargo.toml`.
const LINTED: &[(&str, &str)] = &[
    ("CARGO_PROFILE_DEV_OPT_LEVEL", "2"),
    // Nothing is inlined from one unit into another.
    ("CARGO_PROFILE_DEV_CODEGEN_UNITS", "1"),
    ("RUSTC_WORKSPACE_WRAPPER", "clippy-driver"),
    ("CLIPPY_ARGS", "-Dwarnings__CLIPPY_HACKERY__"),
];

/// The steps of a phase run side by side. The tests include the night's in short samples.
const PHASES: [&[Step]; 4] = [
    &[Step {
        name: "format",
        arguments: &["fmt", "--all", "--", "--check"],
        environment: &[],
    }],
    &[Step {
        name: "build",
        // `--test *` has the test programs that `cargo test` leaves out.
        arguments: &[
            "test",
            "--locked",
            "--no-run",
            "--workspace",
            "--lib",
            "--bins",
            "--test",
            "*",
        ],
        environment: LINTED,
    }],
    &[
        Step {
            name: "documents",
            arguments: &["run", "--locked", "--quiet", "--bin", "documents"],
            environment: LINTED,
        },
        Step {
            name: "test",
            arguments: &["test-all", "--sample"],
            environment: LINTED,
        },
    ],
    &[Step {
        name: "planted",
        arguments: &[
            "run", "--locked", "--quiet", "--bin", "planted", "--", "--fast",
        ],
        environment: LINTED,
    }],
];

const NIGHT: [&[Step]; 2] = [
    &[Step {
        name: "test",
        arguments: &["test-all", "--night"],
        environment: LINTED,
    }],
    &[Step {
        name: "planted",
        arguments: &["run", "--locked", "--quiet", "--bin", "planted"],
        environment: LINTED,
    }],
];
