//! Runs fuzz targets without libFuzzer and prints statistics.
//!
//! Usage: `campaign all --seconds 10`, `campaign wal_reader delta --seconds 60 --seed 7`, or
//! `campaign wal_reader --input FILE` to run a single input.

use std::io;
use std::process::ExitCode;
use std::time::Duration;

use fuzz::campaign::{Outcome, run};
use fuzz::{TARGETS, Target};

/// The parsed command line.
struct Task {
    targets: Vec<&'static Target>,
    seconds: u64,
    seed: u64,
    input: Option<String>,
}

/// Why a campaign cannot start.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("{option} requires a number, got {value:?}")]
    InvalidNumber { option: String, value: String },
    #[error("unknown target {0:?}; available targets: {names}", names = target_names())]
    UnknownTarget(String),
    #[error("no target given; name one or more targets, or `all`")]
    NoTarget,
    #[error("cannot read {path}: {source}")]
    ReadInput { path: String, source: io::Error },
}

fn target_names() -> String {
    let names: Vec<&str> = TARGETS.iter().map(|target| target.name).collect();
    names.join(", ")
}

fn main() -> ExitCode {
    match task(std::env::args().skip(1)).and_then(|task| execute(&task)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("campaign: {error}");
            ExitCode::from(2)
        }
    }
}

fn task(mut arguments: impl Iterator<Item = String>) -> Result<Task, Error> {
    let mut task = Task {
        targets: Vec::new(),
        seconds: 10,
        seed: wal_tests::seed::Random::new(u64::from(std::process::id())).bits() >> 32,
        input: None,
    };
    while let Some(argument) = arguments.next() {
        let mut number = || -> Result<u64, Error> {
            let value = arguments.next().unwrap_or_default();
            value.parse().map_err(|_| Error::InvalidNumber {
                option: argument.clone(),
                value,
            })
        };
        match argument.as_str() {
            "--seconds" => task.seconds = number()?,
            "--seed" => task.seed = number()?,
            "--input" => task.input = arguments.next(),
            "all" => task.targets.extend(&TARGETS),
            name => {
                let found = TARGETS.iter().find(|target| target.name == name);
                let unknown = || Error::UnknownTarget(name.to_owned());
                task.targets.push(found.ok_or_else(unknown)?);
            }
        }
    }
    if task.targets.is_empty() {
        return Err(Error::NoTarget);
    }
    Ok(task)
}

fn execute(task: &Task) -> Result<(), Error> {
    if let Some(path) = &task.input {
        let bytes = std::fs::read(path).map_err(|source| Error::ReadInput {
            path: path.clone(),
            source,
        })?;
        for target in &task.targets {
            println!("{}: {:?}", target.name, (target.body)(&bytes));
        }
        return Ok(());
    }
    println!(
        "seed {}; a panic stops the run and saves its input",
        task.seed
    );
    println!(
        "{:12} {:>12} {:>10} {:>9} {:>14}",
        "target", "executions", "per s", "accepted", "decoder peak"
    );
    let mut total = 0;
    for target in &task.targets {
        let outcome = run(target, task.seed, Duration::from_secs(task.seconds));
        println!("{}", line(target.name, &outcome));
        total += outcome.executions;
    }
    println!(
        "{:12} {total:>12}; 0 crashes; peak resident memory {}",
        "all",
        resident()
    );
    Ok(())
}

#[expect(clippy::cast_precision_loss, reason = "display only")]
fn line(name: &str, outcome: &Outcome) -> String {
    let executions = outcome.executions;
    format!(
        "{name:12} {executions:>12} {:>10.0} {:>8.1}% {:>10} KiB",
        executions as f64 / outcome.elapsed.as_secs_f64(),
        outcome.accepted as f64 * 100.0 / executions as f64,
        outcome.highest.div_ceil(1024)
    )
}

/// Returns the peak resident memory of this process, as formatted by the kernel.
fn resident() -> String {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    line.unwrap_or("unknown").trim().to_owned()
}
