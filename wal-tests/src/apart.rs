//! Tests in a process of their own, whoever runs them: `cargo test` has many in one.
//!
//! The process of the test starts another one, which runs that test alone; there the same call runs
//! the body. A body is a closure of the test's own function, by whose type the test is known.

use std::any::type_name;
use std::process::{Command, ExitCode, Output};
use std::{env, panic, process};

use check::scratch::Scratch;

use crate::scratch;
use crate::seed::seed;
use crate::simulation::threads;

/// Runs a body that shares nothing with other tests.
///
/// # Panics
///
/// When it fails.
#[track_caller]
pub fn alone<T: FnOnce()>(body: T) {
    alone_with(&[], body);
}

/// The same with these variables in its environment.
///
/// # Panics
///
/// When it fails.
#[track_caller]
pub fn alone_with<T: FnOnce()>(variables: &[(&str, &str)], body: T) {
    match elsewhere::<T>(variables) {
        Some(ended) => ended.assert_good(),
        None => body(),
    }
}

/// Runs a body that is to end its process, and returns how it did.
#[must_use]
pub fn end_of<T: FnOnce()>(body: T) -> Output {
    let Some(ended) = elsewhere::<T>(&[]) else {
        body();
        process::exit(0)
    };
    ended.output
}

/// Runs a body on simulated time, its threads in an order that follows from the seed: elections,
/// leases and time-outs cost nothing, and a busy machine makes no difference.
///
/// The program says [`take_over!`](crate::take_over). The body may not wait outside of simulated
/// time: for other processes, or at sockets that block.
///
/// # Panics
///
/// When it fails.
#[track_caller]
pub fn simulated<T: FnOnce() + Send + 'static>(body: T) {
    let seed = seed();
    if let Some(ended) = elsewhere::<T>(&[("WAL_SEED", &seed.to_string())]) {
        return ended.assert_good();
    }
    // A thread that panics would leave the others waiting for it.
    panic::set_hook(Box::new(|panic| {
        println!("{panic}\n{}", std::backtrace::Backtrace::force_capture());
        process::exit(101);
    }));
    threads::run(seed, || {
        // Shown when the test fails, with the threads' names: those of a node have its name.
        tracing_subscriber::fmt()
            .with_target(false)
            .with_ansi(false)
            .with_thread_names(true)
            .with_timer(tracing_subscriber::fmt::time::uptime())
            .init();
        body();
        ExitCode::SUCCESS
    })
}

/// What became of the other process.
struct Ended {
    output: Output,
    /// All its files, for it may have ended without removing them.
    _dirs: [scratch::Dir; 2],
}

impl Ended {
    #[track_caller]
    fn assert_good(self) {
        let status = self.output.status;
        assert!(status.success(), "{status}");
    }
}

/// Has another process run the test with this body, and prints what it says. `None`: this is that
/// process.
fn elsewhere<T>(variables: &[(&str, &str)]) -> Option<Ended> {
    let name = type_name::<T>().trim_end_matches("::{{closure}}");
    let (_, test) = name
        .split_once("::")
        .expect("a path begins with its program");
    if env::var(HERE).is_ok_and(|here| here == test) {
        return None;
    }
    let this = env::current_exe().expect("what runs has a file");
    let dirs = [scratch::on_disk(), scratch::in_memory()];
    let mut command = Command::new(this);
    command.args(["--exact", test, "--nocapture", "--include-ignored"]);
    command.env(HERE, test);
    let [disk, memory] = dirs.each_ref().map(|dir| dir.path().to_owned());
    Scratch { disk, memory }.give(&mut command);
    command.envs(variables.iter().copied());
    let output = command.output().expect("a test can be started again");
    for said in [&output.stdout, &output.stderr] {
        print!("{}", String::from_utf8_lossy(said));
    }
    let has_run = String::from_utf8_lossy(&output.stdout).contains("running 1 test");
    assert!(has_run, "there is no test {test}");
    Some(Ended {
        output,
        _dirs: dirs,
    })
}

/// Names the test whose body is to run in this process.
const HERE: &str = "WAL_APART";
