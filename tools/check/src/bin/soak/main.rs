//! Runs the soak, or chosen [shards] of the nightly tier (`cargo nightly`).

mod fuzz;
mod summary;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use check::BoxError;
use check::programs;
use check::scratch::Scratch;
use check::shards::{self, Build, Shard};
use check::test::Test;

use summary::Summary;

const USAGE: &str = "\
usage: cargo nightly            run the soak, for at most 75 minutes after its builds
       cargo nightly SHARD...   run these shards; `torture` means torture-1, torture-2, ...
       cargo nightly --list     list the shards";

fn main() -> ExitCode {
    match run(&Vec::from_iter(env::args().skip(1))) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("nightly: {error}");
            ExitCode::from(2)
        }
    }
}

/// Returns whether every check has run and passed.
fn run(names: &[String]) -> Result<bool, BoxError> {
    let mut shards = shards::all()?;
    if names == ["--list"] {
        for shard in &shards {
            let mark = if shard.is_in_soak() { "soak" } else { "" };
            println!(
                "{:26} {:2} min  {mark:4}  {}",
                shard.name, shard.minutes, shard.sizes
            );
        }
        return Ok(true);
    }
    let is_unknown = |name: &&String| !shards.iter().any(|shard| shard.is_named(name));
    if let Some(name) = names.iter().find(is_unknown) {
        return Err(format!("{name} is neither an option nor a shard\n{USAGE}").into());
    }
    let is_soak = names.is_empty();
    shards.retain(|shard| {
        (is_soak && shard.is_in_soak()) || names.iter().any(|name| shard.is_named(name))
    });
    let commit = is_soak.then(clean_commit).transpose()?;
    // A finding ends the soak before its builds. A skip does not, so that it can run offline.
    let advisories = is_soak.then(check::advisories::check).transpose()?;
    let runner = Runner::build(&shards)?;
    let started = Instant::now();
    let summary = runner.run_all(&shards, is_soak.then_some(started + SOAK_TIME_MAX))?;
    println!("\n{summary}");
    if let Some(advisories) = advisories {
        println!("{advisories}");
    }
    if let Some(commit) = commit {
        // Tests also read files of the checkout.
        if clean_commit()? != commit {
            return Err("the code has changed during the soak; edit in another checkout".into());
        }
        let outcome = if summary.has_passed() {
            "passed"
        } else {
            "FAILED"
        };
        let minutes = started.elapsed().as_secs().div_ceil(60);
        println!("The soak of commit `{commit}` {outcome} after {minutes} minutes.");
    }
    Ok(summary.has_passed())
}

/// The commit that is checked out. Fails if a soak would test anything else.
fn clean_commit() -> Result<String, BoxError> {
    let prefixes = ["WAL_", "FUZZ_", "CARGO_PROFILE_", "RUSTFLAGS"];
    let mut variables = env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    if let Some(name) = variables.find(|name| prefixes.iter().any(|start| name.starts_with(start)))
    {
        return Err(format!("{name} would change the soak; unset it, or name the shards").into());
    }
    let git = |arguments: &[&str]| -> Result<String, BoxError> {
        let output = Command::new("git")
            .args(arguments)
            .current_dir(programs::root())
            .output();
        let output = output.ok().filter(|output| output.status.success());
        Ok(String::from_utf8(
            output.ok_or("the soak needs a Git checkout")?.stdout,
        )?)
    };
    let changed = git(&[
        "status",
        "--porcelain",
        "--untracked-files=no",
        "--",
        ":!fuzz/corpus",
    ])?;
    if !changed.is_empty() {
        return Err(format!("the soak needs committed code; commit or revert:\n{changed}").into());
    }
    Ok(git(&["rev-parse", "--short", "HEAD"])?.trim().to_owned())
}

/// The builds that some shards need, and the results so far.
struct Runner {
    /// The server or the fuzzer of each build.
    binaries: BTreeMap<Build, PathBuf>,
    tests: BTreeMap<Build, Vec<Test>>,
    scratch: Scratch,
    summary: Mutex<Summary>,
}

impl Runner {
    fn build(shards: &[Shard]) -> Result<Self, BoxError> {
        let mut tests = BTreeMap::new();
        let mut binaries = BTreeMap::new();
        for build in shards.iter().map(Shard::build).collect::<BTreeSet<_>>() {
            let (binary, programs) = match build {
                Build::Instrumented => (fuzz::build()?, Vec::new()),
                Build::Test => programs::build_all()?,
                Build::Soak => {
                    let shards = shards.iter().filter(|shard| shard.build() == build);
                    let titles = shards.flat_map(|shard| shard.tests);
                    let names: BTreeSet<_> =
                        titles.filter_map(|title| title.split(' ').next()).collect();
                    programs::build_for_soak(&Vec::from_iter(names))?
                }
            };
            let listed: Result<Vec<_>, _> = programs.iter().map(Test::list).collect();
            tests.insert(build, listed?.concat());
            binaries.insert(build, binary);
        }
        fs::create_dir_all(logs_dir())?;
        Ok(Self {
            binaries,
            tests,
            scratch: Scratch::open()
                .map_err(|error| format!("cannot create the scratch directory: {error}"))?,
            summary: Mutex::default(),
        })
    }

    /// Runs one shard on each CPU. A shard that has not ended by `deadline` fails.
    fn run_all(self, shards: &[Shard], deadline: Option<Instant>) -> Result<Summary, BoxError> {
        let queue = Mutex::new(shards.iter());
        let next = || queue.lock().unwrap_or_else(PoisonError::into_inner).next();
        let work = || -> Result<(), BoxError> {
            while let Some(shard) = next() {
                let own = Instant::now() + SHARD_TIMEOUT;
                self.run_shard(shard, deadline.map_or(own, |deadline| deadline.min(own)))?;
            }
            Ok(())
        };
        let jobs = thread::available_parallelism()?.get();
        thread::scope(|scope| {
            let workers: Vec<_> = (0..jobs).map(|_| scope.spawn(work)).collect();
            workers
                .into_iter()
                .try_for_each(|worker| worker.join().expect("a worker panicked"))
        })?;
        Ok(self
            .summary
            .into_inner()
            .unwrap_or_else(PoisonError::into_inner))
    }

    /// Runs a shard, and stores its output.
    fn run_shard(&self, shard: &Shard, deadline: Instant) -> Result<(), BoxError> {
        let name = &shard.name;
        let started = Instant::now();
        println!("== {name}: started, takes about {} minutes", shard.minutes);
        let mut log = String::new();
        let mut outcome = "ended";
        let mut add = |title: &str, output: &str, has_failed: bool| {
            let mut summary = self.summary.lock().unwrap_or_else(PoisonError::into_inner);
            summary.add(title, output, has_failed);
            log += &format!("== {title}\n{output}\n");
            if has_failed {
                outcome = "FAILED";
            }
        };
        let binary = &self.binaries[&shard.build()];
        let tests = &self.tests[&shard.build()];
        if let Some(target) = shard.fuzz_target() {
            match fuzz::run(binary, target, &self.scratch.subdirectory(name)?, deadline) {
                Ok(output) => add(name, &output, false),
                Err(error) => add(name, &error.to_string(), true),
            }
        } else if name == shards::MUTANTS {
            let output = programs::cargo(&["test-mutants"]).output()?;
            let text = [output.stdout, output.stderr].concat();
            add(
                name,
                &String::from_utf8_lossy(&text),
                !output.status.success(),
            );
        } else if !tests.iter().any(|test| shard.contains(test)) {
            add(name, "the shard matches no test", true);
        }
        let sizes = shard
            .sizes
            .split(' ')
            .filter_map(|size| size.split_once('='));
        let mut settings: Vec<_> = sizes
            .filter(|(name, _)| env::var_os(name).is_none())
            .collect();
        // Captured output, and with it the seed, would be lost when a test is killed. With a single
        // thread, libtest prints the test's name on the first line of that output.
        settings.extend([("RUST_TEST_NOCAPTURE", "1"), ("RUST_TEST_THREADS", "2")]);
        let server = binary.to_string_lossy();
        settings.extend([("WAL_BINARY", &*server), ("WAL_NEW_SEEDS", "1")]);
        let tests = tests.iter().filter(|test| shard.contains(test));
        for (number, test) in tests.enumerate() {
            let scratch = self.scratch.subdirectory(&format!("{name}.{number}"))?;
            let timeout = deadline.saturating_duration_since(Instant::now());
            let result = test.run(&scratch, &settings, timeout);
            let output = result.failure.as_ref().unwrap_or(&result.output);
            add(&result.name, output, result.failure.is_some());
        }
        let path = logs_dir().join(format!("{name}.{}.log", std::process::id()));
        fs::write(&path, log).map_err(|error| format!("{}: {error}", path.display()))?;
        let seconds = started.elapsed().as_secs();
        println!(
            "== {name}: {outcome} after {seconds} s; see {}",
            path.display()
        );
        Ok(())
    }
}

fn logs_dir() -> PathBuf {
    programs::root().join("target/nightly")
}

/// A shard that takes longer has failed.
const SHARD_TIMEOUT: Duration = Duration::from_secs(30 * 60);
const SOAK_TIME_MAX: Duration = Duration::from_secs(75 * 60);
