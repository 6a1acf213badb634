//! Runs a test body in a dedicated process, because `cargo test` runs many tests in one process.
//!
//! The test re-executes its own binary with a filter that selects only that test. In the child
//! process, the same call runs the body. The body must be a closure defined in the test function:
//! the test name is derived from the closure's type name.

use std::any::type_name;
use std::process::Output;
use std::{env, process};

use check::scratch::Scratch;

use crate::scratch;
use crate::third_party::command;

/// Runs `body` in a child process, so that it shares no global state with other tests.
///
/// # Panics
///
/// If the child process fails.
#[track_caller]
pub fn isolated<T: FnOnce()>(body: T) {
    isolated_with(&[], body);
}

/// Like [`isolated`], with additional environment variables.
///
/// # Panics
///
/// If the child process fails.
#[track_caller]
pub fn isolated_with<T: FnOnce()>(variables: &[(&str, &str)], body: T) {
    match run_in_child::<T>(&[], variables) {
        Some(child) => child.assert_success(),
        None => body(),
    }
}

/// Like [`isolated`], in a network namespace that has only a loopback interface, so that `body`
/// does not see other tests add and remove addresses. Without the privileges for a namespace, the
/// child process uses the host's network; the other tests then cannot change it either.
///
/// # Panics
///
/// If the child process fails.
#[track_caller]
pub fn with_private_network<T: FnOnce()>(body: T) {
    let script = "ip link set dev lo up && exec \"$@\"";
    let wrapper = ["unshare", "--net", "sh", "-c", script, "sh"];
    let probe = command(&wrapper).arg("true").output();
    let is_possible = probe.is_ok_and(|probe| probe.status.success());
    match run_in_child::<T>(if is_possible { &wrapper } else { &[] }, &[]) {
        Some(child) => child.assert_success(),
        None => body(),
    }
}

/// Runs a body that is expected to terminate its process, and returns the status and output.
#[must_use]
pub fn isolated_output<T: FnOnce()>(body: T) -> Output {
    let Some(child) = run_in_child::<T>(&[], &[]) else {
        body();
        process::exit(0)
    };
    child.output
}

/// Runs `body` with a virtual clock and a thread schedule derived from the seed. Elections, leases
/// and timeouts take no real time. Files and sockets stay real, and two runs of one seed can
/// diverge, so a test must pass under every schedule.
///
/// The test binary must invoke [`intercept_libc!`](crate::intercept_libc). The body must not block
/// outside the simulation, for example on another process or on a blocking socket.
///
/// # Panics
///
/// If the child process fails.
#[cfg(target_os = "linux")]
#[track_caller]
pub fn simulated<T: FnOnce() + Send + 'static>(body: T) {
    let seed = crate::seed::seed();
    let _cpu = crate::simulation::cpu::reserve();
    if let Some(child) = run_in_child::<T>(&[], &[("WAL_SEED", &seed.to_string())]) {
        return child.assert_success();
    }
    // Exit on panic, or the other threads would wait for the panicked thread forever.
    std::panic::set_hook(Box::new(|panic| {
        println!("{panic}\n{}", std::backtrace::Backtrace::force_capture());
        process::exit(101);
    }));
    crate::simulation::threads::run(seed, || {
        // The log is shown if the test fails. Thread names identify the node.
        tracing_subscriber::fmt()
            .with_target(false)
            .with_ansi(false)
            .with_thread_names(true)
            .with_timer(tracing_subscriber::fmt::time::uptime())
            .init();
        body();
        process::ExitCode::SUCCESS
    })
}

/// A finished child process.
struct ChildRun {
    output: Output,
    /// The child's scratch directories, owned here because the child may exit without cleanup.
    _dirs: [scratch::Dir; 2],
}

impl ChildRun {
    #[track_caller]
    fn assert_success(self) {
        let status = self.output.status;
        assert!(status.success(), "{status}");
    }
}

/// Runs the test that defines the closure `T` in a child process and prints the child's output.
/// Returns `None` if the current process is that child. `wrapper` is prefixed to its command line.
fn run_in_child<T>(wrapper: &[&str], variables: &[(&str, &str)]) -> Option<ChildRun> {
    let name = type_name::<T>().trim_end_matches("::{{closure}}");
    let (_, test) = name
        .split_once("::")
        .expect("a type name starts with its crate");
    if env::var(CHILD_VARIABLE).is_ok_and(|here| here == test) {
        return None;
    }
    let this = env::current_exe().expect("failed to locate the current executable");
    let dirs = [scratch::on_disk(), scratch::in_memory()];
    let this = this.to_str().expect("the executable's path is not UTF-8");
    let mut command = command(&[wrapper, &[this]].concat());
    command.args(["--exact", test, "--nocapture", "--include-ignored"]);
    command.env(CHILD_VARIABLE, test);
    let [disk, memory] = dirs.each_ref().map(|dir| dir.path().to_owned());
    Scratch { disk, memory }.give(&mut command);
    command.envs(variables.iter().copied());
    let output = command.output().expect("failed to re-execute the test");
    for stream in [&output.stdout, &output.stderr] {
        print!("{}", String::from_utf8_lossy(stream));
    }
    let has_run = String::from_utf8_lossy(&output.stdout).contains("running 1 test");
    assert!(has_run, "no test named {test}");
    Some(ChildRun {
        output,
        _dirs: dirs,
    })
}

/// The environment variable that names the test whose body runs in this process.
const CHILD_VARIABLE: &str = "WAL_APART";
