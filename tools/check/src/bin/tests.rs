//! Parallel test runner (`cargo test-all`) that runs each test in its own process.
//!
//! `cargo test-all kill reads::` runs the tests whose titles contain one of the given words. A
//! title is the test program followed by the test path, as in `layers format::NAME`. `--ci` adds
//! the [tier](Tier) of CI. Without words, it omits the tests of `cargo test`, which CI runs itself.
//! Every run checks that each nightly test belongs to a [shard](check::shards) of `cargo nightly`.
//!
//! Most tests leave the CPU idle while they wait for elections, timeouts and killed nodes, so two
//! run per CPU, and up to four while the CPUs have time to spare; `WAL_TESTS_AT_ONCE` sets a fixed
//! number. Tests that do not depend on wall-clock time run in the background at low priority.
//!
//! The elapsed time and CPU time of each test are written to `target/tests.tsv`.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hasher as _};
use std::io::{IsTerminal as _, Write as _};
use std::ops::RangeInclusive;
use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use check::BoxError;
use check::concurrency;
use check::programs;
use check::progress;
use check::scratch::Scratch;
use check::shards;
use check::test::{Test, TestResult};
use check::tier::{NO_REGISTRY_VARIABLE, Tier};

fn main() -> ExitCode {
    let (flags, words): (Vec<String>, Vec<String>) =
        env::args().skip(1).partition(|word| word.starts_with('-'));
    let tiers = match flags.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => Tier::Quick..=Tier::All,
        ["--ci"] if words.is_empty() => Tier::All..=Tier::Ci,
        ["--ci"] => Tier::Quick..=Tier::Nightly,
        _ => {
            eprintln!("usage: cargo test-all [--ci] [WORD ...]");
            return ExitCode::from(2);
        }
    };
    match run_all(&words, &tiers) {
        Ok(ended) => report(&ended.0, ended.1),
        Err(error) => {
            eprintln!("tests: {error}");
            ExitCode::from(2)
        }
    }
}

/// Builds and runs the tests. Returns the results and the elapsed test time in seconds.
fn run_all(
    words: &[String],
    tiers: &RangeInclusive<Tier>,
) -> Result<(Vec<TestResult>, f64), BoxError> {
    let (server, programs) = programs::build_all()?;
    let mut tests = Vec::new();
    for program in programs {
        tests.extend(Test::list(&program)?);
    }
    if cfg!(target_os = "linux") {
        shards::check(&tests)?;
    } else {
        println!("skipped: simulation, crash and nightly tests need Linux, as do {LINUX_ONLY:#?}");
        tests.retain(|test| !LINUX_ONLY.iter().any(|it| test.title().starts_with(it)));
    }
    tests.retain(|test| words.is_empty() || words.iter().any(|word| test.title().contains(word)));
    let later = tests.iter().filter(|test| Tier::of(test) > *tiers.end());
    if let count @ 1.. = later.count() {
        println!("== omitting {count} tests of later tiers; `cargo test-all --ci WORD` runs any");
    }
    tests.retain(|test| tiers.contains(&Tier::of(test)));
    if tests.is_empty() {
        return Err(format!("no test matches {words:?}").into());
    }
    tests.sort_by_cached_key(start_order);
    let server = server.display().to_string();
    let root = Scratch::open();
    let root = root.map_err(|error| format!("cannot create the scratch directory: {error}"))?;
    let started = Instant::now();
    let run = |test: &Test, number: usize| {
        let mut settings = vec![("WAL_BINARY", server.as_str())];
        if Tier::of(test) < Tier::Ci {
            settings.push((NO_REGISTRY_VARIABLE, "1"));
        }
        // A background test may get no CPU time until all other tests have finished.
        let times = if test.program.is_background { 4 } else { 1 };
        let scratch = root.subdirectory(&number.to_string());
        let scratch = scratch.expect("cannot create the test's scratch directory");
        test.run(&scratch, &settings, TIMEOUT * times)
    };
    let ended = all(tests, run);
    Ok((ended, started.elapsed().as_secs_f64()))
}

/// Sorts the slow tests first, and mixes the others in the same way in every run. The tests of one
/// module tend to all compute or all wait, which would overload the CPUs or leave them idle.
fn start_order(test: &Test) -> (usize, u64) {
    let title = test.title();
    let rank = SLOW.iter().position(|slow| title.contains(slow));
    let mut hasher = DefaultHasher::new();
    hasher.write(title.as_bytes());
    (rank.unwrap_or(SLOW.len()), hasher.finish())
}

/// Runs the tests in parallel.
fn all(tests: Vec<Test>, run: impl Fn(&Test, usize) -> TestResult + Sync) -> Vec<TestResult> {
    let count = tests.len();
    let (waiting, computing): (Vec<Test>, Vec<Test>) = tests.into_iter().partition(|test| {
        let is_among = |names: &[&str]| names.iter().any(|it| test.title().starts_with(it));
        is_among(&TIMED) || !is_among(&CLOCKLESS) || is_among(&[SMOKE])
    });
    let ended = Mutex::new(Vec::new());
    let number = AtomicUsize::new(0);
    let work = |mut test: Test, is_background: bool| {
        test.program.is_background = is_background;
        let end = run(&test, number.fetch_add(1, Ordering::Relaxed));
        let mut ended = locked(&ended);
        show(&end, ended.len() + 1, count);
        ended.push(end);
    };
    let cpus = thread::available_parallelism().map_or(1, usize::from);
    let fixed = env::var("WAL_TESTS_AT_ONCE").ok();
    let fixed: Option<usize> = fixed.and_then(|number| number.parse().ok());
    let foreground = fixed.map_or(2 * cpus..=4 * cpus, |fixed| fixed..=fixed);
    // Oversubscribe: a simulation stays on its initial CPU even when another CPU is idle.
    let background = 2 * cpus..=2 * cpus;
    let run_queues = || {
        thread::scope(|scope| {
            scope.spawn(|| concurrency::run(computing, background, |test| work(test, true)));
            concurrency::run(waiting, foreground, |test| work(test, false));
        });
    };
    let state = || {
        let ended = locked(&ended);
        let failed = ended.iter().filter(|end| end.failure.is_some()).count();
        format!("{} of {count} tests finished, {failed} failed", ended.len())
    };
    println!("== running {count} tests");
    progress::during(state, run_queues);
    ended.into_inner().unwrap_or_else(PoisonError::into_inner)
}

/// Prints a failure immediately, and shows progress on a terminal.
fn show(end: &TestResult, ended: usize, count: usize) {
    let mut out = std::io::stdout().lock();
    let text = match &end.failure {
        Some(error) => format!(
            "== FAILED after {:.1} s: {}\n{error}\n",
            end.seconds, end.name
        ),
        None if out.is_terminal() => format!("\x1b[2K{ended} of {count}: {}\r", end.name),
        None => return,
    };
    // If stdout is closed, the exit code still reports the result.
    drop(out.write_all(text.as_bytes()).and_then(|()| out.flush()));
}

fn report(ended: &[TestResult], seconds: f64) -> ExitCode {
    let mut slowest: Vec<&TestResult> = ended.iter().collect();
    slowest.sort_by(|one, other| other.seconds.total_cmp(&one.seconds));
    let lines = slowest.iter().map(|end| {
        let (seconds, cpu_seconds) = (end.seconds, end.cpu_seconds);
        format!("{seconds:.1}\t{cpu_seconds:.1}\t{}\n", end.name)
    });
    if let Err(error) = fs::write(programs::root().join(TIMES), lines.collect::<String>()) {
        eprintln!("tests: {TIMES}: {error}");
    }
    let cpu_seconds: f64 = ended.iter().map(|end| end.cpu_seconds).sum();
    println!("== slowest tests (CPU time in parentheses, {cpu_seconds:.0} s in total):");
    for end in slowest.iter().take(20) {
        let (seconds, cpu_seconds) = (end.seconds, end.cpu_seconds);
        println!("{seconds:6.1} s ({cpu_seconds:5.1})  {}", end.name);
    }
    let skipped: BTreeSet<&String> = ended.iter().flat_map(|end| &end.skipped).collect();
    for line in skipped {
        println!("== {line}");
    }
    // A CI service may keep only the end of the output.
    for output in ended.iter().filter_map(|end| end.failure.as_ref()) {
        let panic = output
            .lines()
            .skip_while(|line| !line.contains("panicked at"));
        panic.take(4).for_each(|line| println!("{line:.500}"));
    }
    let failed = ended.iter().filter(|end| end.failure.is_some());
    let failed: Vec<&str> = failed.map(|end| end.name.as_str()).collect();
    if !failed.is_empty() {
        println!("== FAILED tests:\n{}", failed.join("\n"));
    }
    // Use libtest's summary format, so that tools which parse it keep working.
    let (verdict, code) = match failed.len() {
        0 => ("ok", ExitCode::SUCCESS),
        _ => ("FAILED", ExitCode::FAILURE),
    };
    println!(
        "test result: {verdict}. {} passed; {} failed; 0 ignored; 0 measured; 0 filtered out; \
         finished in {seconds:.2}s",
        ended.len() - failed.len(),
        failed.len(),
    );
    code
}

/// Records the elapsed seconds, CPU seconds and title of each test in the last run.
const TIMES: &str = "target/tests.tsv";
/// The timeout per test.
const TIMEOUT: Duration = Duration::from_secs(600);
/// Title prefixes of CPU-bound tests that use simulated time or have no threads that wait for each
/// other. Only these may run at low priority, where a thread can stall for seconds.
const CLOCKLESS: [&str; 6] = [
    "cluster ",
    "inspect corruption::",
    "layers changes::",
    "layers differential::",
    "layers format::",
    "layers log_crash::",
];
/// The tests in the `cluster` program that use real time.
const SMOKE: &str = "cluster smoke::";
/// Tests with a fixed duration or a deadline, which would cover almost nothing at low priority.
const TIMED: [&str; 4] = [
    "cluster simulation::clusters",
    "cluster simulation::databases",
    "cluster simulation::regression_seeds",
    "cluster simulation::same_seed",
];
/// Title prefixes of tests that compile everywhere but need Linux to run, most of them because they
/// read `/proc`. Tests that compile only on Linux are excluded with `cfg` instead.
const LINUX_ONLY: &[&str] = &[
    "process auto_backup::deposed_leader",
    "process back_pressure::stalled_follower",
    "process backup::backup_bounds_memory",
    "process checkpoints::wal_size::wal_is_truncated_after_blocking_reader",
    "process databases::",
    "process greedy_clients::",
    "process hostile::",
    "process hrana::cursor::endless_result",
    "process loads::tables::large_table",
    "process logging::node_survives_full_log_disk",
    "process memory::",
    "process mount_command::",
    "process security::logins::",
    "process shell::screen::",
    "process shell::transactions::prompt_shows",
    "process systemd::",
    "process test_cleanup::",
];
/// Slow tests, which start first so that they do not prolong the end of the run. Those that mostly
/// wait are placed between those that compute.
const SLOW: &[&str] = &[
    "recovery::runbook",
    "hanging_store_is_reported",
    "pending_restore_is_reported",
    "simulation::clusters",
    "store_failure_is_reported_before",
    "alerts_fire_on_faults",
    "conformance::i_",
    "go_client_works",
    "truncated_backup_fails",
    "rust_client_works",
    "cut_off_mount_reports",
    "receiver_killed_at_any_step",
    "reused_name_is_ambiguous",
    "hostile::hostile_inputs",
    "recovered_databases_continue",
    "python_clients_work",
    "simulation::databases",
    "crash_points::",
    "torture::",
    "drill::",
    "power_cuts::",
    "kysely_migrates",
    "regression_seeds_pass",
    "archive_cost::",
    "cluster chunks::",
    "cluster chaos::",
    "cluster slow_disks::",
];

fn locked<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
