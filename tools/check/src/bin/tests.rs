//! All tests but the night's, each in a process of its own, several at once: `cargo test-all`.
//!
//! `cargo test-all kill reads::` runs those whose names contain one of these words; the name of a
//! test is its program and its path, as in `process
//! kill::a_log_keeps_what_its_record_does_not_cover`. `--sample` has the night's too, in short;
//! `--nightly` everything at length, for `cargo nightly`.
//!
//! Most tests wait for elections, time-outs and killed nodes and leave the processor idle: there
//! are twice as many at once as the machine has processors, or `WAL_TESTS_AT_ONCE`. Those to which
//! no clock is known to matter run behind them, with what they leave of the processor; at night,
//! before them.
//!
//! How long each test took and computed is in `target/tests.tsv` afterwards.

use std::collections::{BTreeSet, VecDeque};
use std::io::{IsTerminal as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use check::programs;
use check::scratch::Scratch;
use check::test::{Ended, Test};

fn main() -> ExitCode {
    let (mut flags, words): (Vec<String>, Vec<String>) =
        env::args().skip(1).partition(|word| word.starts_with('-'));
    let with_mutants = flags.iter().any(|flag| flag == "--with-mutants");
    flags.retain(|flag| flag != "--with-mutants");
    let length = match flags.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => Length::Day,
        ["--sample"] => Length::Sample,
        ["--nightly"] => Length::Night,
        _ => {
            eprintln!("usage: cargo test-all [--sample | --nightly] [--with-mutants] [WORD ...]");
            return ExitCode::from(2);
        }
    };
    match run_all(&words, length, with_mutants) {
        Ok(ended) => report(&ended.0, ended.1),
        Err(why) => {
            eprintln!("tests: {why}");
            ExitCode::from(2)
        }
    }
}

/// What is run, and for how long.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Length {
    /// What a change has to pass.
    Day,
    /// That, and the night's tests in short.
    Sample,
    /// Everything at length.
    Night,
}

/// Builds and runs; what ended, and how long the tests took.
fn run_all(
    words: &[String],
    length: Length,
    with_mutants: bool,
) -> Result<(Vec<Ended>, f64), String> {
    let is_root = fs::metadata("/proc/self").is_ok_and(|own| own.uid() == 0);
    if length == Length::Night && words.is_empty() && !is_root {
        return Err(
            "a whole night takes root, for its power cuts; name the tests to run \
                    without: cargo test-all --nightly WORD"
                .to_owned(),
        );
    }
    let is_wanted = |test: &Test| {
        let title = test.title();
        if words.is_empty() {
            let at_night = AT_NIGHT.iter().any(|name| title.starts_with(name));
            return length == Length::Night || !at_night;
        }
        words.iter().any(|word| title.contains(word))
    };
    let (server, programs) = programs::build_all(with_mutants)?;
    let mut tests = Vec::new();
    for program in programs {
        if length != Length::Day || program.name != NIGHT {
            tests.extend(Test::all_of(&program)?.into_iter().filter(is_wanted));
        }
    }
    if tests.is_empty() {
        return Err(format!("there is no test with {words:?} in its name"));
    }
    tests.sort_by_key(|test| {
        SLOW.iter()
            .position(|slow| test.title().contains(slow))
            .unwrap_or(SLOW.len())
    });
    let server = server.display().to_string();
    let root = Scratch::open().map_err(|error| format!("no place for temporary files: {error}"))?;
    let begun = Instant::now();
    let mut settings = vec![("WAL_BINARY", server.as_str())];
    if length == Length::Night {
        settings.extend(SIZES.iter().filter(|(name, _)| env::var_os(name).is_none()));
    }
    let patience = if length == Length::Night {
        PATIENCE_AT_NIGHT
    } else {
        PATIENCE
    };
    let run = |test: &Test, number: usize| {
        // One that runs behind the others may first have to wait for all of them.
        let times = if test.program.is_behind { 4 } else { 1 };
        let scratch = root.below(&number.to_string());
        let scratch = scratch.expect("there is room for a directory");
        test.run(&scratch, &settings, patience * times)
    };
    let ended = all(tests, length, run);
    Ok((ended, begun.elapsed().as_secs_f64()))
}

/// Runs them side by side.
fn all(tests: Vec<Test>, length: Length, run: impl Fn(&Test, usize) -> Ended + Sync) -> Vec<Ended> {
    let count = tests.len();
    let (waiting, computing): (Vec<Test>, Vec<Test>) = tests.into_iter().partition(|test| {
        let is_among = |names: &[&str]| names.iter().any(|it| test.title().starts_with(it));
        if is_among(&TIMED) {
            return length != Length::Night;
        }
        !is_among(&CLOCKLESS) || is_among(&[SMOKE])
    });
    let queues = [waiting, computing].map(|tests| Mutex::new(VecDeque::from(tests)));
    let (ended, number) = (Mutex::new(Vec::new()), AtomicUsize::new(0));
    let work = |queue: &Mutex<VecDeque<Test>>, is_behind: bool| {
        loop {
            // A statement of its own: the lock is not held while the test runs.
            let next = locked(queue).pop_front();
            let Some(mut test) = next else { return };
            test.program.is_behind = is_behind;
            let end = run(&test, number.fetch_add(1, Ordering::Relaxed));
            let mut ended = locked(&ended);
            show(&end, ended.len() + 1, count);
            ended.push(end);
        }
    };
    let processors = thread::available_parallelism().map_or(1, usize::from);
    let at_once = env::var("WAL_TESTS_AT_ONCE").ok();
    let at_once = at_once.and_then(|number| number.parse().ok());
    if length == Length::Night {
        // Behind tests that take an hour they would get nothing, and be taken for hanging.
        thread::scope(|scope| {
            for _ in 0..processors {
                scope.spawn(|| work(&queues[1], false));
            }
        });
    }
    thread::scope(|scope| {
        for _ in 0..at_once.unwrap_or(2 * processors).max(1) {
            scope.spawn(|| work(&queues[0], false));
        }
        // A simulation stays on the processor that it began on, also when another one is idle.
        for _ in 0..2 * processors {
            scope.spawn(|| work(&queues[1], true));
        }
    });
    ended.into_inner().unwrap_or_else(PoisonError::into_inner)
}

/// Says what failed, at once; to a person also how far it is.
fn show(end: &Ended, ended: usize, count: usize) {
    let mut out = std::io::stdout().lock();
    let text = match &end.failure {
        Some(why) => format!(
            "== FAILED after {:.1} s: {}\n{why}\n",
            end.seconds, end.name
        ),
        None if out.is_terminal() => format!("\x1b[2K{ended} of {count}: {}\r", end.name),
        None => return,
    };
    // Nobody reads any more: the exit code still tells.
    drop(out.write_all(text.as_bytes()).and_then(|()| out.flush()));
}

fn report(ended: &[Ended], seconds: f64) -> ExitCode {
    let mut slowest: Vec<&Ended> = ended.iter().collect();
    slowest.sort_by(|one, other| other.seconds.total_cmp(&one.seconds));
    let lines = slowest.iter().map(|end| {
        let (seconds, computed) = (end.seconds, end.processor_seconds);
        format!("{seconds:.1}\t{computed:.1}\t{}\n", end.name)
    });
    if let Err(error) = fs::write(programs::root().join(TIMES), lines.collect::<String>()) {
        eprintln!("tests: {TIMES}: {error}");
    }
    let computed: f64 = ended.iter().map(|end| end.processor_seconds).sum();
    println!("== the slowest (and how long they computed, of {computed:.0} s):");
    for end in slowest.iter().take(10) {
        let (seconds, computed) = (end.seconds, end.processor_seconds);
        println!("{seconds:6.1} s ({computed:5.1})  {}", end.name);
    }
    let skipped: BTreeSet<&String> = ended.iter().flat_map(|end| &end.skipped).collect();
    for line in skipped {
        println!("== {line}");
    }
    let failed = ended.iter().filter(|end| end.failure.is_some());
    let failed: Vec<&str> = failed.map(|end| end.name.as_str()).collect();
    if !failed.is_empty() {
        println!("== these FAILED:\n{}", failed.join("\n"));
    }
    // As Rust's own test programs end, for whoever reads the output of those.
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

/// Seconds, seconds of processor time, and name of each test of the last run.
const TIMES: &str = "target/tests.tsv";
/// No test takes as long.
const PATIENCE: Duration = Duration::from_secs(600);
const PATIENCE_AT_NIGHT: Duration = Duration::from_secs(8 * 3600);
/// The program of tests that take long.
const NIGHT: &str = "nightly";
/// Tests that compute much, on simulated time or without threads that wait for each other, by the
/// beginning of their titles. No other may run behind: a thread stands still for seconds there.
const CLOCKLESS: [&str; 5] = [
    "cluster ",
    "inspect damage::",
    "layers differential::",
    "layers format::",
    "layers log_crash::",
];
/// What is not simulated in the program `cluster`.
const SMOKE: &str = "cluster smoke::";
/// Tests that compute until their time is over: behind the others they would try next to nothing.
const TIMED: [&str; 2] = [
    "cluster simulation::clusters",
    "replay every_target_survives",
];
/// How much the tests do in a night, unless the variable is set; each says in its file what it means.
const SIZES: [(&str, &str); 20] = [
    ("FUZZ_SECONDS", "600"),
    ("WAL_ATTEMPTS", "20"),
    ("WAL_CHECKPOINT_KILLS", "100"),
    ("WAL_CRASH_POINTS", "200000"),
    ("WAL_DESTROYED", "100"),
    ("WAL_ERROR_POINTS", "2000"),
    ("WAL_EVENTS", "2000"),
    ("WAL_FAULTS", "10000"),
    ("WAL_KILLS", "200"),
    ("WAL_LARGE_MIB", "300"),
    ("WAL_LOAD_MIB", "1024"),
    ("WAL_POWER_CUTS", "1000"),
    ("WAL_POWER_CUTS_OF_ALL", "100"),
    ("WAL_RESTART_MIB", "1024"),
    ("WAL_RESTORES", "1000"),
    ("WAL_SECONDS", "3600"),
    ("WAL_SEEDS", "2000"),
    ("WAL_SEQUENCES", "200"),
    ("WAL_SIMULATIONS", "2000"),
    ("WAL_SMALL_MIB", "1024"),
];
/// What runs at night only, or when it is asked for: it has clients, applications or a whole S3
/// installed, which takes longer than any test. The clients of three other languages are in every
/// run.
const AT_NIGHT: [&str; 5] = [
    "nightly applications::",
    "nightly archive::litestream",
    "nightly archive_faults::",
    "nightly clouds::",
    "process clients::the_rust_client_works",
];
/// Begun first, so that none of them is alone at the end.
const SLOW: [&str; 11] = [
    "recovery::runbook",
    "recovery::random",
    "a_store_that_hangs",
    "the_rust_client_works",
    "a_receiver_that_is_killed_at_any_step",
    "hostile::whatever_is_sent",
    "torture::",
    "simulation::clusters",
    "differential::",
    "a_crash_at_any_call",
    "a_leader_whose_disk_fills_up",
];

fn locked<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
