//! Measures the failover time of a three-node cluster and the stability of its leader under load.
//!
//! ```text
//! cargo run --release -p bench --bin failover -- --runs 50
//! cargo run --release -p bench --bin failover -- --runs 50 kill pause
//! cargo run --release -p bench --bin failover -- steady --minutes 10
//! ```
//!
//! Timings depend on the load of the machine, which is printed with them, so no thresholds are
//! enforced. The exit code is non-zero only on errors: an acknowledged write is missing, a rejected
//! write is present, nodes diverge, or the cluster does not recover.

mod leader_failure;
mod steady;

use std::process::ExitCode;

use bench::BoxError;

use leader_failure::Failure;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let result = match words[..] {
        ["steady"] => steady::run(10),
        ["steady", "--minutes", minutes] => number(minutes).and_then(steady::run),
        [] => leader_failure::run(50, &Failure::ALL),
        ["--runs", runs, ref named @ ..] => {
            number(runs).and_then(|runs| leader_failure::run(runs, &parse_failures(named)?))
        }
        _ => Err(USAGE.into()),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("failover: {error}");
            ExitCode::FAILURE
        }
    }
}

fn number(text: &str) -> Result<usize, BoxError> {
    match text.parse() {
        Ok(number) if number > 0 => Ok(number),
        _ => Err(format!("{text:?} is not a positive integer\n{USAGE}").into()),
    }
}

fn parse_failures(names: &[&str]) -> Result<Vec<Failure>, BoxError> {
    if names.is_empty() {
        return Ok(Failure::ALL.to_vec());
    }
    let by_name = |name: &&str| {
        let found = Failure::ALL
            .into_iter()
            .find(|failure| failure.name() == *name);
        found.ok_or_else(|| format!("unknown failure kind {name:?}\n{USAGE}").into())
    };
    names.iter().map(by_name).collect()
}

/// The system load averages over 1, 5 and 15 minutes.
fn load() -> String {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let averages: Vec<&str> = text.split_whitespace().take(3).collect();
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    format!("load average {} on {cores} cores", averages.join(" "))
}

const USAGE: &str = "usage: failover [--runs N [kill] [stop] [pause]] | steady [--minutes N]";
