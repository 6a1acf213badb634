//! Mutation test runner: verifies that each injected bug is detected by a test.
//!
//! ```text
//! cargo test-mutants           all bugs, as in the soak
//! cargo test-mutants --ci      only the bugs whose tests are outside `process` and `nightly`
//! cargo test-mutants FenceIgnored VoteNotSynced
//! ```
//!
//! The tests are first run without a bug and must pass. `--ci` skips this step, because CI has
//! just run them. Each test is then run with its bug enabled and must fail. The command fails if
//! any bug goes undetected, unless its test was skipped on this machine.

use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use std::{env, thread};

use check::BoxError;
use check::programs;
use check::scratch::Scratch;
use check::test::{Test, TestResult};
use wallaby_mutants::Bug;

fn main() -> ExitCode {
    let (flags, names): (Vec<String>, Vec<String>) =
        env::args().skip(1).partition(|word| word.starts_with('-'));
    if let Some(unknown) = flags.iter().find(|flag| *flag != "--ci") {
        eprintln!("mutants: unknown option {unknown}; usage: mutants [--ci] [BUG ...]");
        return ExitCode::from(2);
    }
    match try_all(!flags.is_empty(), &names) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("mutants: {error}");
            ExitCode::from(2)
        }
    }
}

/// Returns whether every selected bug that could be tried was detected.
fn try_all(is_ci: bool, names: &[String]) -> Result<bool, BoxError> {
    let bugs = chosen(is_ci, names)?;
    let runner = Runner::open()?;
    let mut tests: Vec<_> = bugs.iter().map(|bug| bug.detected_by()).collect();
    tests.retain(|_| !is_ci);
    tests.sort_unstable();
    tests.dedup();
    for ended in parallel_map(&tests, |test| runner.run(*test, None)) {
        for TestResult { name, failure, .. } in ended? {
            if let Some(error) = failure {
                return Err(format!("{name} fails without an injected bug:\n{error}").into());
            }
        }
    }
    println!("| bug | detected by | seconds |\n|---|---|---|");
    let detected = parallel_map(&bugs, |bug| {
        let ended = runner.run(bug.detected_by(), Some(*bug))?;
        let failed = ended.iter().find(|ended| ended.failure.is_some());
        if let (None, Some(line)) = (failed, ended.iter().find_map(|it| it.skipped.first())) {
            println!("{line}, so {} was not tried", bug.name());
            return Ok(None);
        }
        let (by, seconds) = failed.map_or(("nothing", 0.0), |ended| {
            (ended.name.as_str(), ended.seconds)
        });
        println!("| {} | {by} | {seconds:.1} |", bug.name());
        if failed.is_none() {
            for seed in ended.iter().filter_map(|ended| ended.seeds.first()) {
                eprintln!("WAL_MUTANT={} was not detected with {seed}", bug.name());
            }
        }
        Ok(Some(failed.is_some()))
    });
    let detected: Vec<Option<bool>> = detected.into_iter().collect::<Result<_, BoxError>>()?;
    let count = detected.iter().filter(|it| **it == Some(true)).count();
    println!("{count} of {} detected", bugs.len());
    check::test::count("Mutation testing: injected bugs that were detected", count);
    Ok(!detected.contains(&Some(false)))
}

/// Whether CI tries this bug. A test with real processes often fails only after a long timeout.
fn is_in_ci(bug: Bug) -> bool {
    !matches!(bug.detected_by(), ("process" | "nightly", _))
}

fn chosen(is_ci: bool, names: &[String]) -> Result<Vec<Bug>, BoxError> {
    let is_known = |name: &&String| Bug::ALL.iter().any(|bug| bug.name() == **name);
    if let Some(unknown) = names.iter().find(|name| !is_known(name)) {
        return Err(format!("unknown bug {unknown}").into());
    }
    let is_wanted =
        |bug: &Bug| (names.is_empty() || names.contains(&bug.name())) && (!is_ci || is_in_ci(*bug));
    Ok(Bug::ALL.into_iter().filter(is_wanted).collect())
}

/// The built tests and the scratch directory in which they run.
struct Runner {
    tests: Vec<Test>,
    server: String,
    root: Scratch,
    runs: AtomicUsize,
}

impl Runner {
    fn open() -> Result<Self, BoxError> {
        let (server, programs) = programs::build_all()?;
        let mut tests = Vec::new();
        for program in programs {
            tests.extend(Test::list(&program)?);
        }
        Ok(Self {
            tests,
            server: server.display().to_string(),
            root: Scratch::open()
                .map_err(|error| format!("cannot create the scratch directory: {error}"))?,
            runs: AtomicUsize::new(0),
        })
    }

    /// Runs the tests of `program` whose names contain `name`, stopping at the first failure.
    fn run(
        &self,
        (program, name): (&str, &str),
        bug: Option<Bug>,
    ) -> Result<Vec<TestResult>, BoxError> {
        let mutant = bug.map(Bug::name).unwrap_or_default();
        let settings = [
            ("WAL_BINARY", self.server.as_str()),
            ("WAL_MUTANT", &mutant),
        ];
        let is_meant = |test: &&Test| test.program.name == program && test.name.contains(name);
        let run = |test: &Test| {
            let run = self.runs.fetch_add(1, Ordering::Relaxed);
            let scratch = self.root.subdirectory(&run.to_string());
            let scratch = scratch.expect("cannot create the test's scratch directory");
            let ended = test.run(&scratch, &settings, TIMEOUT);
            if bug.is_some() {
                // The failure is expected, so the test's files are not needed for debugging.
                drop(scratch.remove());
            }
            ended
        };
        let mut ended: Vec<TestResult> = Vec::new();
        for test in self.tests.iter().filter(is_meant) {
            if ended.iter().all(|it| it.failure.is_none()) {
                ended.push(run(test));
            }
        }
        if ended.is_empty() {
            return Err(format!("no test in {program} matches {name:?}").into());
        }
        Ok(ended)
    }
}

/// Some bugs cause a hang. Without a bug, all of these tests finish well within this timeout.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Maps the items on two threads and returns the results in input order.
fn parallel_map<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let next = AtomicUsize::new(0);
    let results: Mutex<Vec<(usize, R)>> = Mutex::default();
    thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                loop {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    let Some(item) = items.get(index) else { return };
                    let result = work(item);
                    let mut results = results.lock().unwrap_or_else(PoisonError::into_inner);
                    results.push((index, result));
                }
            });
        }
    });
    let mut results = results.into_inner().unwrap_or_else(PoisonError::into_inner);
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}
