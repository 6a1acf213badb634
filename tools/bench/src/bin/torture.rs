//! Fault-injection test that runs real nodes under seeded faults and checks every client response.
//!
//! ```text
//! cargo run --release -p bench --bin torture -- --seed 1 --minutes 10 --schedule all --nodes 5
//! ```
//!
//! When run as root on Linux, each node gets its own network namespace, and the links delay, drop,
//! duplicate, reorder and corrupt packets. Otherwise the nodes run on loopback and link faults are
//! partitions. The first output line states the mode. The exit code is 0 if no violation was found
//! and the run reached the minimum event counts; `--lenient` skips the latter check.

use std::process::ExitCode;
use std::time::Duration;

use bench::BoxError;
use wal_tests::torture::{self, MountProgram, Plan, Report, Schedule};
use wal_tests::workload::CommitStatus;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (plan, lenient) = match parse(&arguments) {
        Ok(parsed) => parsed,
        Err(error) => {
            eprintln!("torture: {error}\n{}", usage());
            return ExitCode::from(2);
        }
    };
    let report = torture::run(&plan);
    println!("{report}");
    let missing = if lenient {
        Vec::new()
    } else {
        missing(&report)
    };
    for what in &missing {
        println!("INSUFFICIENT COVERAGE: {what}");
    }
    if report.violations().is_empty() && missing.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn parse(arguments: &[String]) -> Result<(Plan, bool), BoxError> {
    let mut plan = Plan {
        seed: std::process::id().into(),
        nodes: 3,
        time: Duration::from_secs(60),
        events_min: 0,
        schedule: Schedule::named("all").ok_or("no schedule")?,
        clients: 12,
        transaction_clients: 0,
        transactions_min: 0,
        has_consumers: true,
        mount_programs: vec![MountProgram::shell(); 2],
    };
    let mut lenient = false;
    let mut words = arguments.iter();
    while let Some(word) = words.next() {
        if word == "--lenient" {
            lenient = true;
            continue;
        }
        let value = words
            .next()
            .ok_or_else(|| format!("{word} needs a value"))?;
        let number = || {
            value
                .parse::<u64>()
                .map_err(|_| format!("{word}: invalid number {value:?}"))
        };
        let small = || Ok::<_, BoxError>(usize::try_from(number()?).unwrap_or(usize::MAX));
        match word.as_str() {
            "--clients" => plan.clients = small()?.clamp(1, 200),
            "--events" => plan.events_min = small()?,
            "--minutes" => plan.time = Duration::from_secs(60 * number()?),
            "--nodes" => plan.nodes = small()?,
            "--schedule" => {
                let found = Schedule::named(value);
                plan.schedule = found.ok_or_else(|| format!("unknown schedule {value:?}"))?;
            }
            "--seconds" => plan.time = Duration::from_secs(number()?),
            "--seed" => plan.seed = number()?,
            "--transaction-clients" => plan.transaction_clients = small()?.min(200),
            _ => return Err(format!("unknown option {word}").into()),
        }
    }
    // Mounts cannot write while change data capture is on.
    plan.has_consumers = !plan.schedule.has_mounts() && plan.seed % 4 < 3;
    match plan.nodes {
        2..=7 => Ok((plan, lenient)),
        nodes => Err(format!("--nodes must be between 2 and 7, got {nodes}").into()),
    }
}

/// Lists the events that occurred too rarely for a run of this length to be meaningful.
fn missing(report: &Report) -> Vec<String> {
    let minutes = report.plan.time.as_secs() / 60;
    if minutes == 0 || report.plan.schedule.name() != "all" {
        return Vec::new();
    }
    let totals = &report.totals;
    let found = [
        ("elections", totals.elections as u64, 2 * minutes),
        ("snapshots installed", totals.installs, minutes),
        ("log truncations", totals.truncations, minutes / 4),
        ("transactions discarded", totals.discarded, minutes / 4),
        ("pipelined commits", totals.queues.pipelined, minutes),
        (
            "queues dropped wholly",
            totals.queues.whole_drops(),
            minutes / 15,
        ),
        (
            "queues dropped partly",
            totals.queues.partial_drops,
            minutes / 15,
        ),
        (
            "unknown outcomes",
            report.requests(CommitStatus::Unknown) as u64,
            minutes,
        ),
        (
            "requests",
            report.requests(CommitStatus::Acknowledged) as u64,
            500 * minutes,
        ),
        ("faults", report.faults.total() as u64, 15 * minutes),
    ];
    let too_few = found.into_iter().filter(|(_, count, least)| count < least);
    too_few
        .map(|(name, count, least)| format!("{name}: {count}, fewer than {least}"))
        .collect()
}

fn usage() -> String {
    format!(
        "usage: torture [--seed N] [--minutes N | --seconds N] [--events N] [--schedule NAME] \
         [--nodes N] [--clients N] [--transaction-clients N] [--lenient]\nschedules: {}",
        Schedule::names().join(", ")
    )
}
