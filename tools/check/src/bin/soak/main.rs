//! Runs the [shards] of the nightly tier (`cargo nightly`), and reports on them.

mod fuzz;
mod record;
mod report;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use check::BoxError;
use check::programs;
use check::scratch::Scratch;
use check::shards::{self, Build, Shard};
use check::test::Test;

use record::{CarryOver, Entry, Outcome, Record};

const USAGE: &str = "\
usage: cargo nightly [--jobs N] [SHARD...]   run the shards that have no result for this code
       cargo nightly --list                  list the shards
       cargo nightly --report                print the results as tables for the manual
       cargo nightly --carry-over CODE REASON [SHARD...]
           after a fix, let the results of CODE count for this code, except those of SHARD...
SHARD may be a group: `torture` means torture-1, torture-2, ... --jobs is the number of shards that
run at once, by default the number of CPUs. wal-tests/README.md has the details.";

fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    match run(&Vec::from_iter(arguments.iter().map(String::as_str))) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("nightly: {error}");
            ExitCode::from(2)
        }
    }
}

fn run(arguments: &[&str]) -> Result<bool, BoxError> {
    let (all, entries) = (shards::all()?, record::read()?);
    match *arguments {
        ["--list"] => {
            // Uncommitted code has no results.
            let code = record::code().unwrap_or_default();
            print!("{}", report::list(&all, &entries, &code));
            Ok(true)
        }
        ["--report"] => {
            let (tables, problems) = report::tables(&all, &entries, &record::code()?);
            print!("{tables}");
            problems.iter().for_each(|it| eprintln!("nightly: {it}"));
            Ok(problems.is_empty())
        }
        ["--carry-over", from, reason, ref repeat @ ..] => {
            check_names(&all, repeat)?;
            let is_target = |it: &Entry| matches!(it, Entry::CarryOver(it) if it.to == from);
            if !record::runs(&entries).any(|it| it.code == from) && !entries.iter().any(is_target) {
                return Err(format!("the code {from} has no results; see --list").into());
            }
            if !reason.contains(' ') {
                return Err(format!("give the reason as a sentence in quotes\n{USAGE}").into());
            }
            let carry_over = CarryOver {
                from: from.to_owned(),
                to: record::code()?,
                reason: reason.to_owned(),
                repeat: repeat.iter().map(|it| (*it).to_owned()).collect(),
            };
            Entry::CarryOver(carry_over).append().map(|()| true)
        }
        ["--jobs", jobs, ref names @ ..] => {
            let jobs = jobs.parse().ok().filter(|it| *it > 0).ok_or(USAGE)?;
            soak(&all, &entries, names, jobs)
        }
        _ => soak(
            &all,
            &entries,
            arguments,
            thread::available_parallelism()?.get(),
        ),
    }
}

fn check_names(all: &[Shard], names: &[&str]) -> Result<(), BoxError> {
    match names
        .iter()
        .find(|name| !all.iter().any(|it| it.is_named(name)))
    {
        Some(name) => Err(format!("{name} is neither an option nor a shard\n{USAGE}").into()),
        None => Ok(()),
    }
}

/// Runs the named shards, or all, except those with a result. Returns whether none has failed.
fn soak(all: &[Shard], entries: &[Entry], names: &[&str], jobs: usize) -> Result<bool, BoxError> {
    check_names(all, names)?;
    let code = match trial_variable() {
        Some(name) => {
            println!("== a trial, whose results are not recorded, because {name} is set");
            None
        }
        None => Some(record::code()?),
    };
    let (mut chosen, mut has_passed) = (Vec::new(), true);
    let is_named = |shard: &&Shard| names.is_empty() || names.iter().any(|it| shard.is_named(it));
    for shard in all.iter().filter(is_named) {
        let run = code
            .as_ref()
            .and_then(|it| record::standing(entries, shard, it));
        match run.map(|run| run.outcome) {
            Some(Outcome::Failed) => {
                println!(
                    "== {}: failed earlier; fix the cause, then see --carry-over",
                    shard.name
                );
                has_passed = false;
            }
            Some(Outcome::Passed) => {}
            Some(Outcome::Partial) if names.is_empty() => {}
            _ => chosen.push(shard),
        }
    }
    println!("== {} of {} shards to run", chosen.len(), all.len());
    // No build runs beside a shard, and an interrupted run has not paid for the later builds.
    for shards in chosen.chunk_by(|one, next| one.build() == next.build()) {
        has_passed &= Runner::build(shards[0].build(), all, code.clone())?.run_all(shards, jobs)?;
    }
    Ok(has_passed)
}

/// An environment variable that changes the sizes, the seeds or the build.
fn trial_variable() -> Option<String> {
    let prefixes = ["WAL_", "FUZZ_", "CARGO_PROFILE_"];
    let mut names = env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    names.find(|it| it.ends_with("RUSTFLAGS") || prefixes.iter().any(|start| it.starts_with(start)))
}

/// One build, and the code that it was made from. A trial has no such ID.
struct Runner {
    code: Option<String>,
    /// The server or the fuzzer.
    binary: PathBuf,
    tests: Vec<Test>,
    scratch: Scratch,
}

impl Runner {
    fn build(build: Build, all: &[Shard], code: Option<String>) -> Result<Self, BoxError> {
        let mut tests = Vec::new();
        let binary = match build {
            Build::Instrumented => fuzz::build()?,
            Build::Development => programs::build_all(true)?.0,
            Build::Optimized => {
                let titles = all.iter().flat_map(|shard| shard.tests);
                let names: BTreeSet<_> = titles.filter_map(|it| it.split(' ').next()).collect();
                let (server, programs) = programs::build_optimized(&Vec::from_iter(names))?;
                for program in programs {
                    tests.extend(Test::list(&program)?);
                }
                shards::check(&tests)?;
                server
            }
        };
        fs::create_dir_all(logs_dir())?;
        Ok(Self {
            code,
            binary,
            tests,
            scratch: Scratch::open()
                .map_err(|error| format!("cannot create the scratch directory: {error}"))?,
        })
    }

    /// Returns whether no shard failed.
    fn run_all(&self, shards: &[&Shard], jobs: usize) -> Result<bool, BoxError> {
        let queue = Mutex::new(shards.iter());
        let next = || queue.lock().unwrap_or_else(PoisonError::into_inner).next();
        let work = || -> Result<bool, BoxError> {
            let mut has_passed = true;
            while let Some(shard) = next() {
                has_passed &= self.run_shard(shard)? != Outcome::Failed;
            }
            Ok(has_passed)
        };
        thread::scope(|scope| {
            let workers: Vec<_> = (0..jobs).map(|_| scope.spawn(work)).collect();
            let mut results = workers
                .into_iter()
                .map(|it| it.join().expect("a worker panicked"));
            results.try_fold(true, |all, one| Ok(all & one?))
        })
    }

    /// Runs a shard, and stores its output and its record.
    fn run_shard(&self, shard: &Shard) -> Result<Outcome, BoxError> {
        let (name, started) = (&shard.name, Instant::now());
        let code = self.code.as_deref().unwrap_or_default();
        // The code may have changed during the build, and tests also read files of the checkout.
        if self.code.is_some() && record::code()? != code {
            return Err("the code has changed during the run; edit in another checkout".into());
        }
        println!("== {name}: started, takes about {} minutes", shard.minutes);
        let mut record = Record::new(name, code, record::commit()?, effective_sizes(shard));
        let mut log = String::new();
        let mut add = |record: &mut Record, title: &str, output: &str, has_failed: bool| {
            record.add(title, output, has_failed);
            let seconds = started.elapsed().as_secs();
            log += &format!("== {title}\n{output}\n== ended {seconds} s after the shard's start\n");
        };
        if let Some(target) = shard.fuzz_target() {
            let scratch = self.scratch.subdirectory(name)?;
            match fuzz::run(&self.binary, target, &scratch, &mut record) {
                Ok(output) => add(&mut record, name, &output, false),
                Err(error) => add(&mut record, name, &error.to_string(), true),
            }
        } else if shard.build() == Build::Development {
            let output = programs::cargo(&["test-mutants"]).output()?;
            let text = [output.stdout, output.stderr].concat();
            let text = String::from_utf8_lossy(&text);
            add(&mut record, name, &text, !output.status.success());
        }
        let sizes = record.sizes.clone();
        let mut settings: Vec<_> = sizes
            .split(' ')
            .filter_map(|it| it.split_once('='))
            .collect();
        // Captured output, and with it the seed, would be lost when a test is killed. With a single
        // thread, libtest prints the test's name on the first line of that output.
        settings.extend([("RUST_TEST_NOCAPTURE", "1"), ("RUST_TEST_THREADS", "2")]);
        let server = self.binary.to_string_lossy();
        settings.push(("WAL_BINARY", &server));
        let tests = self.tests.iter().filter(|test| shard.contains(test));
        for (number, test) in tests.enumerate() {
            let scratch = self.scratch.subdirectory(&format!("{name}.{number}"))?;
            let timeout = SHARD_TIMEOUT.saturating_sub(started.elapsed());
            let result = test.run(&scratch, &settings, timeout);
            let output = result.failure.as_ref().unwrap_or(&result.output);
            add(&mut record, &result.name, output, result.failure.is_some());
            record.cpu_seconds += result.cpu_seconds;
        }
        record.seconds = started.elapsed().as_secs_f64();
        let log_path = logs_dir().join(format!("{name}.{}.log", record.started_at));
        fs::write(&log_path, log).map_err(|error| format!("{}: {error}", log_path.display()))?;
        let (outcome, seconds) = (record.outcome, record.seconds);
        let notes: String = record.notes.iter().map(|it| format!("\n   {it}")).collect();
        println!(
            "== {name}: {outcome} after {seconds:.0} s; see {}{notes}",
            log_path.display()
        );
        match self.code {
            Some(_) => Entry::Run(record).append()?,
            None => println!("   {:?}", record.counts),
        }
        Ok(outcome)
    }
}

/// A shard's sizes, with the values of the variables that are already set.
fn effective_sizes(shard: &Shard) -> String {
    let sizes = shard.sizes.split(' ').filter_map(|it| it.split_once('='));
    let sizes =
        sizes.map(|(name, value)| format!("{name}={}", env::var(name).as_deref().unwrap_or(value)));
    sizes.collect::<Vec<_>>().join(" ")
}

fn logs_dir() -> PathBuf {
    programs::root().join("target/nightly")
}

/// A shard that takes longer has failed.
const SHARD_TIMEOUT: Duration = Duration::from_secs(30 * 60);
