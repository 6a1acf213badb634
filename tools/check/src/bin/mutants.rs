//! Which test convicts which bug.
//!
//! ```text
//! cargo test-mutants                 every bug
//! cargo test-mutants --fast       for CI: those that `cargo test` convicts
//! cargo test-mutants FenceIgnored VoteNotSynced
//! ```
//!
//! Any debug build can have a bug planted. First the tests have to pass without one (with `--fast`
//! they have, a moment ago); then each runs with its bug planted, and has to fail. A bug that is not
//! convicted makes the command fail.

use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use std::{env, thread};

use check::programs;
use check::scratch::Scratch;
use check::test::{Ended, Test};
use mutants::Bug;

fn main() -> ExitCode {
    let (flags, names): (Vec<String>, Vec<String>) =
        env::args().skip(1).partition(|word| word.starts_with('-'));
    if let Some(unknown) = flags.iter().find(|flag| *flag != "--fast") {
        eprintln!("planted: there is no {unknown}; usage: planted [--fast] [BUG ...]");
        return ExitCode::from(2);
    }
    match try_all(!flags.is_empty(), &names) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(why) => {
            eprintln!("planted: {why}");
            ExitCode::from(2)
        }
    }
}

/// Whether every bug was convicted.
fn try_all(only_fast: bool, names: &[String]) -> Result<bool, String> {
    let bugs = chosen(only_fast, names)?;
    let court = Court::open()?;
    let mut tests: Vec<_> = bugs.iter().map(|bug| bug.detected_by()).collect();
    tests.retain(|_| !only_fast);
    tests.sort_unstable();
    tests.dedup();
    for ended in at_once(&tests, |test| court.run(*test, None)) {
        for Ended { name, failure, .. } in ended? {
            if let Some(why) = failure {
                return Err(format!("{name} fails without any bug:\n{why}"));
            }
        }
    }
    println!("| bug | tier | convicted by | seconds |\n|---|---|---|---|");
    let convicted = at_once(&bugs, |bug| {
        let ended = court.run(bug.detected_by(), Some(*bug))?;
        let failed = ended.iter().find(|ended| ended.failure.is_some());
        let (by, seconds) = failed.map_or(("nothing", 0.0), |ended| {
            (ended.name.as_str(), ended.seconds)
        });
        println!("| {} | {} | {by} | {seconds:.1} |", bug.name(), tier(*bug));
        if failed.is_none() {
            for seed in ended.iter().filter_map(|ended| ended.seeds.first()) {
                eprintln!("WAL_MUTANT={} went unnoticed with {seed}", bug.name());
            }
        }
        Ok(failed.is_some())
    });
    let convicted: Vec<bool> = convicted.into_iter().collect::<Result<_, String>>()?;
    let count = convicted.iter().filter(|convicted| **convicted).count();
    println!("{count} of {} convicted", bugs.len());
    Ok(count == bugs.len())
}

/// The command that convicts it.
fn tier(bug: Bug) -> &'static str {
    match bug.detected_by() {
        ("process", _) => "cargo test-all",
        _ => "cargo test",
    }
}

fn chosen(only_fast: bool, names: &[String]) -> Result<Vec<Bug>, String> {
    let is_known = |name: &&String| Bug::ALL.iter().any(|bug| bug.name() == **name);
    if let Some(unknown) = names.iter().find(|name| !is_known(name)) {
        return Err(format!("there is no bug {unknown}"));
    }
    let is_wanted = |bug: &Bug| {
        (names.is_empty() || names.contains(&bug.name()))
            && (!only_fast || tier(*bug) == "cargo test")
    };
    Ok(Bug::ALL.into_iter().filter(is_wanted).collect())
}

/// All tests, and where they run.
struct Court {
    tests: Vec<Test>,
    server: String,
    root: Scratch,
    runs: AtomicUsize,
}

impl Court {
    fn open() -> Result<Self, String> {
        let (server, programs) = programs::build_all(true)?;
        let mut tests = Vec::new();
        for program in programs {
            tests.extend(Test::all_of(&program)?);
        }
        Ok(Self {
            tests,
            server: server.display().to_string(),
            root: Scratch::open()
                .map_err(|error| format!("no place for temporary files: {error}"))?,
            runs: AtomicUsize::new(0),
        })
    }

    /// Runs the tests that this stands for, until one fails.
    fn run(&self, (program, name): (&str, &str), bug: Option<Bug>) -> Result<Vec<Ended>, String> {
        let planted = bug.map(Bug::name).unwrap_or_default();
        let settings = [
            ("WAL_BINARY", self.server.as_str()),
            ("WAL_MUTANT", &planted),
        ];
        let is_meant = |test: &&Test| test.program.name == program && test.name.contains(name);
        let run = |test: &Test| {
            let run = self.runs.fetch_add(1, Ordering::Relaxed);
            let scratch = self.root.below(&run.to_string());
            let scratch = scratch.expect("there is room for a directory");
            let ended = test.run(&scratch, &settings, PATIENCE);
            if bug.is_some() {
                // It was to fail. What it kept is of no use.
                drop(scratch.remove());
            }
            ended
        };
        let mut ended: Vec<Ended> = Vec::new();
        for test in self.tests.iter().filter(is_meant) {
            if ended.iter().all(|it| it.failure.is_none()) {
                ended.push(run(test));
            }
        }
        if ended.is_empty() {
            return Err(format!("there is no test {name:?} in {program}"));
        }
        Ok(ended)
    }
}

/// Some bugs show as a hang. Without one none of these tests takes as long.
const PATIENCE: Duration = Duration::from_secs(120);

/// Does something with each, two at a time. The results are in the order of the items.
fn at_once<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let next = AtomicUsize::new(0);
    let results: Mutex<Vec<(usize, R)>> = Mutex::default();
    thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                loop {
                    let place = next.fetch_add(1, Ordering::Relaxed);
                    let Some(item) = items.get(place) else { return };
                    let result = work(item);
                    let mut results = results.lock().unwrap_or_else(PoisonError::into_inner);
                    results.push((place, result));
                }
            });
        }
    });
    let mut results = results.into_inner().unwrap_or_else(PoisonError::into_inner);
    results.sort_by_key(|(place, _)| *place);
    results.into_iter().map(|(_, result)| result).collect()
}
