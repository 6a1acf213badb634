//! Runs the [shards] of the nightly tier (`cargo nightly`), and reports on them.

mod record;
mod report;

use std::collections::VecDeque;
use std::path::PathBuf;
use std::process::{ExitCode, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use check::BoxError;
use check::programs;
use check::scratch::Scratch;
use check::shards::{self, Shard};
use check::test::Test;

use record::{Outcome, Record, Tree};

const USAGE: &str = "\
usage: cargo nightly [--any-commit] [--jobs N]   run the shards that have not passed on this tree
       cargo nightly [--jobs N] SHARD...         run these shards; `fuzz` means fuzz-1, fuzz-2, ...
       cargo nightly --list                      list the shards
       cargo nightly --report                    print the results as tables for the manual
--any-commit also skips the shards that passed on another commit. --jobs is the number of shards
that run at once, by default the number of CPUs.";

fn main() -> ExitCode {
    match run(env::args().skip(1)) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("nightly: {error}");
            ExitCode::from(2)
        }
    }
}

fn run(mut arguments: impl Iterator<Item = String>) -> Result<bool, BoxError> {
    let (all, tree) = (shards::all(), Tree::current()?);
    let records = record::read(&results_dir())?;
    let mut jobs = thread::available_parallelism().map_or(1, usize::from);
    let (mut chosen, mut accepts_any_commit) = (Vec::new(), false);
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--any-commit" => accepts_any_commit = true,
            "--jobs" => {
                let number = arguments.next().and_then(|it| it.parse().ok());
                jobs = number.filter(|it| *it > 0).ok_or(USAGE)?;
            }
            "--list" => {
                print!("{}", report::list(&all, &records, &tree));
                return Ok(true);
            }
            "--report" => {
                let (tables, problems) = report::tables(&all, &records, &tree);
                print!("{tables}");
                problems.iter().for_each(|it| eprintln!("nightly: {it}"));
                return Ok(problems.is_empty());
            }
            name => chosen.extend(named(&all, name)?),
        }
    }
    if chosen.is_empty() {
        let has_passed = |shard: &Shard| {
            record::latest(&records, shard, &tree).is_some_and(|record| {
                record.outcome != Outcome::Failed
                    && record.sizes == shard.sizes
                    && (accepts_any_commit || record.tree == tree)
            })
        };
        chosen.extend(all.iter().filter(|shard| !has_passed(shard)));
    }
    println!(
        "== {} of {} shards to run on {tree}",
        chosen.len(),
        all.len()
    );
    if chosen.is_empty() {
        return Ok(true);
    }
    Runner::build(tree)?.run_all(chosen, jobs)
}

/// The shard with this name, or all shards of the group with this name.
fn named<'a>(all: &'a [Shard], name: &str) -> Result<Vec<&'a Shard>, BoxError> {
    let is_named = |shard: &&Shard| {
        let group = shard.name.trim_end_matches(char::is_numeric);
        shard.name == name || group.strip_suffix('-') == Some(name)
    };
    let found: Vec<&Shard> = all.iter().filter(is_named).collect();
    if found.is_empty() {
        return Err(format!("{name} is neither an option nor a shard\n{USAGE}").into());
    }
    Ok(found)
}

/// The built tests, and the tree that they were built from.
struct Runner {
    tree: Tree,
    tests: Vec<Test>,
    server: String,
    scratch: Scratch,
}

impl Runner {
    fn build(tree: Tree) -> Result<Self, BoxError> {
        // The injected bugs are compiled in but inactive, so that their shard needs no other build.
        let (server, programs) = programs::build_all(true)?;
        let mut tests = Vec::new();
        for program in programs {
            tests.extend(Test::list(&program)?);
        }
        shards::check(&tests)?;
        fs::create_dir_all(results_dir())?;
        Ok(Self {
            tree,
            tests,
            server: server.display().to_string(),
            scratch: Scratch::open()
                .map_err(|error| format!("cannot create the scratch directory: {error}"))?,
        })
    }

    /// Returns whether no shard failed.
    fn run_all(&self, shards: Vec<&Shard>, jobs: usize) -> Result<bool, BoxError> {
        let queue = Mutex::new(VecDeque::from(shards));
        let next = || {
            queue
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .pop_front()
        };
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
        println!("== {name}: started, takes about {} minutes", shard.minutes);
        let mut record = Record::new(name, self.tree.clone(), effective_sizes(shard));
        let mut log = String::new();
        let mut add = |record: &mut Record, title: &str, output: &str, has_failed: bool| {
            record.add(title, output, has_failed);
            let seconds = started.elapsed().as_secs();
            log += &format!("== {title}\n{output}\n== ended {seconds} s after the shard's start\n");
        };
        if name == shards::MUTANTS {
            let output = programs::cargo(&["test-mutants"])
                .stdin(Stdio::null())
                .output()?;
            let text = [output.stdout, output.stderr].concat();
            add(
                &mut record,
                name,
                &String::from_utf8_lossy(&text),
                !output.status.success(),
            );
            // That command builds again, from the tree as it is now.
            record.tree = Tree::current()?;
        }
        let sizes = record.sizes.clone();
        let mut settings: Vec<_> = sizes
            .split(' ')
            .filter_map(|it| it.split_once('='))
            .collect();
        // Captured output, and with it the seed, would be lost when a test is killed. With a single
        // thread, libtest prints the test's name on the first line of that output.
        settings.extend([("RUST_TEST_NOCAPTURE", "1"), ("RUST_TEST_THREADS", "2")]);
        settings.push(("WAL_BINARY", &self.server));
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
        let log_path = results_dir().join(format!("{name}.{}.log", record.started_at));
        fs::write(&log_path, log).map_err(|error| format!("{}: {error}", log_path.display()))?;
        record.append(&results_dir())?;
        let (outcome, seconds) = (record.outcome, record.seconds);
        let notes: String = record.notes.iter().map(|it| format!("\n   {it}")).collect();
        println!(
            "== {name}: {outcome} after {seconds:.0} s; see {}{notes}",
            log_path.display()
        );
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

/// The directory of the results file and the logs.
fn results_dir() -> PathBuf {
    programs::root().join("target/nightly")
}

/// A shard that takes longer has failed.
const SHARD_TIMEOUT: Duration = Duration::from_secs(20 * 60);
