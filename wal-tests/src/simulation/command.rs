//! The `simulate` command, which runs one simulation per seed, each in its own process.
//!
//! ```text
//! simulate --seeds 1..100 [--seconds 60] [--nodes 3] [--databases] [--lying-disks]
//!          [--twice] [--jobs 2] [--within 60]
//! simulate --seed 7 [--seconds 60] [--nodes 3] [--databases] [--lying-disks] [--quiet]
//! ```
//!
//! The first form prints the result of each seed, the summed metrics, and a replay command for each
//! failure. With `--twice`, each seed runs twice and both runs must produce the same events. No new
//! run starts after `--within` seconds. The second form runs one seed and prints its events.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use check::scratch::Scratch;

use super::trial::{self, Plan};
use super::{cpu, threads};

use crate::scratch;

/// The command-line options.
#[derive(Clone, Debug)]
pub struct Options {
    /// The first and last seed, inclusive.
    pub seeds: (u64, u64),
    /// The duration of fault injection, in simulated seconds.
    pub seconds: u64,
    /// The cluster size, or `None` to derive it from the seed.
    pub nodes: Option<usize>,
    /// Whether each seed runs twice.
    pub twice: bool,
    /// The number of concurrent runs.
    pub jobs: usize,
    /// The real time after which no new run starts.
    pub within: Option<Duration>,
    /// Whether to run a single seed in this process.
    pub is_single: bool,
    /// Whether to suppress the event log.
    pub is_quiet: bool,
    /// Whether disks acknowledge syncs early while the power fails repeatedly. Such a run must
    /// fail, which tests the checks themselves.
    pub disks_lie: bool,
    /// Whether most clients use named databases.
    pub has_databases: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            seeds: (1, 10),
            seconds: 60,
            nodes: None,
            twice: false,
            jobs: std::thread::available_parallelism().map_or(1, usize::from),
            within: None,
            is_single: false,
            is_quiet: false,
            disks_lie: false,
            has_databases: false,
        }
    }
}

impl Options {
    /// Parses the command-line arguments.
    ///
    /// # Errors
    ///
    /// Fails on an unknown flag or a missing or invalid value.
    pub fn parse(arguments: impl IntoIterator<Item = String>) -> Result<Self, String> {
        let mut options = Self::default();
        let mut arguments = arguments.into_iter();
        while let Some(flag) = arguments.next() {
            let mut value = || arguments.next().ok_or(format!("{flag} needs a value"));
            match flag.as_str() {
                "--seeds" => options.seeds = range(&value()?)?,
                "--seed" => {
                    let seed = number(&value()?)?;
                    (options.seeds, options.is_single) = ((seed, seed), true);
                }
                "--seconds" => options.seconds = number(&value()?)?,
                "--nodes" => options.nodes = Some(number(&value()?)?),
                "--jobs" => options.jobs = number(&value()?)?,
                "--within" => options.within = Some(Duration::from_secs(number(&value()?)?)),
                "--twice" => options.twice = true,
                "--lying-disks" => options.disks_lie = true,
                "--databases" => options.has_databases = true,
                "--quiet" => options.is_quiet = true,
                _ => return Err(format!("unknown flag {flag}; see simulation/command.rs")),
            }
        }
        Ok(options)
    }
}

impl Options {
    /// The arguments that run a single seed.
    fn run_arguments(&self, seed: u64) -> Vec<String> {
        let mut run_arguments = vec!["--seed".to_owned(), seed.to_string()];
        run_arguments.extend(["--seconds".to_owned(), self.seconds.to_string()]);
        if let Some(nodes) = self.nodes {
            run_arguments.extend(["--nodes".to_owned(), nodes.to_string()]);
        }
        if self.has_databases {
            run_arguments.push("--databases".to_owned());
        }
        if self.disks_lie {
            run_arguments.push("--lying-disks".to_owned());
        }
        run_arguments
    }
}

fn number<T: std::str::FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| format!("invalid number {text:?}"))
}

fn range(text: &str) -> Result<(u64, u64), String> {
    match text.split_once("..") {
        Some((first, last)) => Ok((number(first)?, number(last.trim_start_matches('='))?)),
        None => number(text).map(|seed| (seed, seed)),
    }
}

/// Runs the command.
#[must_use]
pub fn main(arguments: impl IntoIterator<Item = String>) -> ExitCode {
    match Options::parse(arguments) {
        Err(why) => {
            eprintln!("simulate: {why}");
            ExitCode::from(2)
        }
        Ok(options) if options.is_single => run_single(&options),
        Ok(options) => {
            if run_seeds(&options) {
                ExitCode::SUCCESS
            } else {
                ExitCode::FAILURE
            }
        }
    }
}

fn run_single(options: &Options) -> ExitCode {
    scheduler::system::restart_with_fixed_addresses();
    // A watchdog outside the simulation ends a run that blocks in real time.
    std::thread::spawn(|| {
        std::thread::sleep(TIMEOUT);
        println!("VIOLATION: the run timed out");
        std::process::exit(4);
    });
    let plan = Plan {
        seed: options.seeds.0,
        nodes: options.nodes,
        length: Duration::from_secs(options.seconds),
        prints: !options.is_quiet,
        disks_lie: options.disks_lie,
        has_databases: options.has_databases,
    };
    // Choose the directory name outside the simulation. Inside, concurrent runs would choose the
    // same name, and the retries after a collision would make the runs nondeterministic.
    let dir = scratch::in_memory();
    let path = padded_subdirectory(dir.path());
    threads::run(plan.seed, move || {
        let verdict = trial::run(plan, &path);
        drop(dir);
        for violation in &verdict.violations {
            println!("VIOLATION: {violation}");
        }
        println!("{DIGEST}{:08x}", crc32fast::hash(verdict.events.as_bytes()));
        for (name, value) in verdict.metrics.all() {
            println!("{METRIC}{name}={value}");
        }
        println!("{}", verdict.metrics);
        if verdict.violations.is_empty() {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        }
    });
}

/// Creates a subdirectory whose path has the same length in every run. Health reports contain the
/// archive's path, so its length changes the size of datagrams, and through that the events.
fn padded_subdirectory(parent: &Path) -> PathBuf {
    let padding_bytes = PATH_BYTES.saturating_sub(parent.as_os_str().len());
    assert!(
        padding_bytes > 0,
        "{} is too long; set TMPDIR",
        parent.display()
    );
    let path = parent.join("_".repeat(padding_bytes));
    std::fs::create_dir(&path).expect("failed to create the directory of the simulation");
    path
}

/// The parsed output of one run.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
struct RunOutput {
    is_good: bool,
    digest: String,
    metrics: Vec<(String, u64)>,
    violations: Vec<String>,
}

/// Runs all seeds and returns whether all of them passed.
fn run_seeds(options: &Options) -> bool {
    let begun = Instant::now();
    let (first, last) = options.seeds;
    let next = Mutex::new(first);
    let sums: Mutex<Sums> = Mutex::default();
    std::thread::scope(|scope| {
        let (next, sums) = (&next, &sums);
        for _ in 0..options.jobs.max(1) {
            scope.spawn(move || {
                let _cpu = cpu::reserve();
                loop {
                    let seed = {
                        let mut next = next.lock().unwrap_or_else(PoisonError::into_inner);
                        *next += 1;
                        *next - 1
                    };
                    let is_late = options.within.is_some_and(|time| begun.elapsed() > time);
                    if seed > last || is_late {
                        return;
                    }
                    let begun = Instant::now();
                    let run = check_seed(options, seed);
                    let took = begun.elapsed().as_secs_f64();
                    let mut sums = sums.lock().unwrap_or_else(PoisonError::into_inner);
                    sums.add(options, seed, &run, took);
                }
            });
        }
    });
    let sums = sums.into_inner().unwrap_or_else(PoisonError::into_inner);
    println!(
        "{} seeds, {} failed, {:.0} s",
        sums.good + sums.bad,
        sums.bad,
        begun.elapsed().as_secs_f64()
    );
    for (name, sum, runs) in &sums.metrics {
        println!("{name:>14} {sum:>12} in {runs} runs");
    }
    sums.bad == 0
}

#[derive(Default)]
struct Sums {
    good: u64,
    bad: u64,
    /// The name and sum of each metric, and the number of runs in which it was nonzero.
    metrics: Vec<(String, u64, u64)>,
}

impl Sums {
    fn add(&mut self, options: &Options, seed: u64, run: &RunOutput, took: f64) {
        for (name, value) in &run.metrics {
            let found = self.metrics.iter_mut().find(|(known, ..)| known == name);
            if let Some((_, sum, runs)) = found {
                *sum += value;
                *runs += u64::from(*value > 0);
            } else {
                let runs = u64::from(*value > 0);
                self.metrics.push((name.clone(), *value, runs));
            }
        }
        if run.is_good {
            self.good += 1;
            println!("seed {seed}: passed, {took:.1} s, events {}", run.digest);
            return;
        }
        self.bad += 1;
        println!("seed {seed}: FAILED, {took:.1} s");
        for violation in &run.violations {
            println!("    {violation}");
        }
        println!(
            "    to replay: cargo run --release --bin simulate -- {}",
            options.run_arguments(seed).join(" ")
        );
    }
}

fn check_seed(options: &Options, seed: u64) -> RunOutput {
    let mut run = spawn_run(options, seed, None);
    if options.twice {
        // A replay on another machine has other directories, so the second run does too.
        let dirs = [scratch::on_disk(), scratch::in_memory()];
        let [disk, memory] = dirs.each_ref().map(|dir| dir.path().to_owned());
        let again = spawn_run(options, seed, Some(&Scratch { disk, memory }));
        if again != run {
            run.is_good = false;
            let what = format!("two runs differ: {} and {}", run.digest, again.digest);
            run.violations.push(what);
        }
    }
    run
}

fn spawn_run(options: &Options, seed: u64, scratch: Option<&Scratch>) -> RunOutput {
    let this = std::env::current_exe().expect("failed to locate the current executable");
    let mut command = Command::new(this);
    command.arg("--quiet").args(options.run_arguments(seed));
    if let Some(scratch) = scratch {
        scratch.give(&mut command);
    }
    command.stdin(Stdio::null()).stderr(Stdio::inherit());
    match command.output() {
        Ok(output) => {
            let text = String::from_utf8_lossy(&output.stdout).into_owned();
            read(&text, output.status.success(), &output.status.to_string())
        }
        Err(error) => RunOutput {
            violations: vec![error.to_string()],
            ..RunOutput::default()
        },
    }
}

fn read(text: &str, is_good: bool, status: &str) -> RunOutput {
    let mut run = RunOutput {
        is_good,
        ..RunOutput::default()
    };
    for line in text.lines() {
        if let Some(digest) = line.strip_prefix(DIGEST) {
            digest.clone_into(&mut run.digest);
        } else if let Some(violation) = line.strip_prefix("VIOLATION: ") {
            run.violations.push(violation.to_owned());
        } else if let Some((name, value)) = line
            .strip_prefix(METRIC)
            .and_then(|metric| metric.split_once('='))
        {
            run.metrics
                .push((name.to_owned(), value.parse().unwrap_or(0)));
        }
    }
    if !is_good && run.violations.is_empty() {
        run.violations.push(format!("the run ended with {status}"));
    }
    run
}

/// The real-time limit of one run.
const TIMEOUT: Duration = Duration::from_secs(900);
/// Longer than the path of any scratch directory.
const PATH_BYTES: usize = 160;
const DIGEST: &str = "events: ";
const METRIC: &str = "metric: ";
