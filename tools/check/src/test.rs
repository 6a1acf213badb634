//! Runs a single test in its own process and cleans up after it.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use crate::BoxError;
use crate::programs::Program;
use crate::scratch::Scratch;

/// A test in a test program.
#[derive(Clone, Debug)]
pub struct Test {
    /// The test path, as listed by the program.
    pub name: String,
    /// The program that contains the test.
    pub program: Program,
    /// Whether the test has the attribute `#[ignore]`.
    pub is_ignored: bool,
}

/// The result of a test.
#[derive(Clone, Debug)]
pub struct TestResult {
    /// The [title](Test::title) of the test.
    pub name: String,
    /// Elapsed time in seconds.
    pub seconds: f64,
    /// CPU time of the test and its child processes, in seconds.
    pub cpu_seconds: f64,
    /// The output and failure reason, if the test failed.
    pub failure: Option<String>,
    /// The `skipped: ` lines of the output, which name checks that cannot run on this machine.
    pub skipped: Vec<String>,
    /// The `seed ` lines of a passed test, which give its seeds and how to replay them.
    pub seeds: Vec<String>,
    /// The output of a passed test.
    pub output: String,
}

/// Prints how much a test has done, for the results of `cargo nightly`. Counts with the same name
/// are summed. `name` has the form `Test: what was counted`.
pub fn count(name: &str, value: impl std::fmt::Display) {
    println!("{COUNT_PREFIX}{name}={value}");
}

/// The start of a line that [`count`] prints.
pub const COUNT_PREFIX: &str = "count: ";

impl Test {
    /// Lists the tests of a program, including ignored tests, except those whose names end in
    /// `_by_hand`.
    ///
    /// # Errors
    ///
    /// Fails if the program cannot list its tests.
    pub fn list(program: &Program) -> Result<Vec<Self>, BoxError> {
        let ignored = program.test_names(&["--ignored"])?;
        let names = program.test_names(&[])?.into_iter();
        Ok(names
            .filter(|name| !name.ends_with("_by_hand"))
            .map(|name| Self {
                is_ignored: ignored.contains(&name),
                name,
                program: program.clone(),
            })
            .collect())
    }

    /// The program name and test path, which filters match against.
    #[must_use]
    pub fn title(&self) -> String {
        format!("{} {}", self.program.name, self.name)
    }

    /// Runs the test. `scratch` is removed afterwards unless the test fails. The test also fails if
    /// it exceeds `timeout` or leaves processes running; those processes are killed.
    #[must_use]
    pub fn run(
        &self,
        scratch: &Scratch,
        settings: &[(&str, &str)],
        timeout: Duration,
    ) -> TestResult {
        let started = Instant::now();
        let mut cpu_seconds = 0.0;
        let mut command = self.program.command();
        command
            .args(["--show-output", "--include-ignored", "--exact", &self.name])
            .envs(settings.iter().copied());
        let run = supervise(&mut command, scratch, timeout, &mut cpu_seconds);
        let (failure, output) = match run {
            Ok(output) => (None, output),
            Err(error) => (Some(error.to_string()), String::new()),
        };
        let lines = |start: &str| {
            let lines = output.lines().filter(|line| line.starts_with(start));
            lines.map(str::to_owned).collect()
        };
        let seconds = started.elapsed().as_secs_f64();
        let failure = if failure.is_some() || std::env::var_os("WAL_KEEP").is_some() {
            let kept = scratch.keep();
            failure.map(|error| error + &kept)
        } else {
            let error = scratch.remove().err();
            error.map(|error| format!("cannot remove {scratch:?}: {error}"))
        };
        TestResult {
            name: self.title(),
            seconds,
            cpu_seconds,
            failure,
            skipped: lines("skipped: "),
            seeds: lines("seed "),
            output,
        }
    }
}

/// Runs a command in `scratch`, sets `cpu_seconds` to its CPU time, and returns its output.
///
/// # Errors
///
/// If the command fails, exceeds `timeout` or leaves processes running. The error has the output.
pub fn supervise(
    command: &mut Command,
    scratch: &Scratch,
    timeout: Duration,
    cpu_seconds: &mut f64,
) -> Result<String, BoxError> {
    // Use a file, because a process that outlives the test would keep a pipe open.
    let output_path = scratch.disk.join("output");
    let out = File::create(&output_path)?;
    scratch.give(command);
    let mut child = command
        .stdin(Stdio::null())
        .stdout(out.try_clone()?)
        .stderr(out)
        .spawn()?;
    let started = Instant::now();
    let ended = loop {
        // Read this before `try_wait` reaps the process and removes its `/proc` entry.
        if let Some(seconds) = cpu_time(child.id()) {
            *cpu_seconds = seconds;
        }
        if let Some(status) = child.try_wait()? {
            break if status.success() {
                Ok(())
            } else {
                Err(status.to_string().into())
            };
        }
        if started.elapsed() > timeout {
            // The process may have just exited.
            drop(child.kill());
            drop(child.wait());
            break Err(format!("timed out after {timeout:?}").into());
        }
        // Back off: most tests finish quickly, and slow tests tolerate coarser polling.
        thread::sleep((started.elapsed() / 20).clamp(POLL / 4, POLL * 10));
    };
    let ended = ended.and(kill_survivors(&scratch.mark()));
    let output = fs::read(&output_path)?;
    fs::remove_file(&output_path)?;
    let output = String::from_utf8_lossy(&output);
    ended.map_err(|error| format!("{output}\n{error}"))?;
    Ok(output.into_owned())
}

/// The CPU time of a process and its reaped children, in seconds.
fn cpu_time(process: u32) -> Option<f64> {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    // The parenthesised command name may contain spaces. utime to cstime are fields 14 to 17.
    let fields = stat.rsplit_once(") ")?.1.split(' ').skip(11).take(4);
    let ticks: u64 = fields.filter_map(|field| field.parse::<u64>().ok()).sum();
    // Linux always reports these times in hundredths of a second.
    Some(ticks as f64 / 100.0)
}

/// Kills the processes that a test left running, and returns an error that lists them.
fn kill_survivors(mark: &str) -> Result<(), BoxError> {
    let started = Instant::now();
    loop {
        let survivors = marked(mark);
        if survivors.is_empty() {
            return Ok(());
        }
        // Nodes that are killed when their parent exits need a moment to terminate.
        if started.elapsed() < GRACE {
            thread::sleep(POLL);
            continue;
        }
        let mut names = Vec::new();
        for process in survivors {
            let name = fs::read_to_string(process.join("cmdline")).unwrap_or_default();
            names.push(name.replace('\0', " "));
            let id = process.file_name().unwrap_or_default();
            // Ignore errors: the process may have exited in the meantime.
            let kill = ["-c", "kill -9 \"$0\""];
            drop(Command::new("sh").args(kill).arg(id).output());
        }
        return Err(format!("leaked processes: {}", names.join("; ")).into());
    }
}

/// Returns the `/proc` directories of the processes with an environment entry that starts with
/// `mark`.
fn marked(mark: &str) -> Vec<PathBuf> {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let is_marked = |process: &PathBuf| {
        fs::read(process.join("environ")).is_ok_and(|environ| {
            String::from_utf8_lossy(&environ)
                .split('\0')
                .any(|it| it.starts_with(mark))
        })
    };
    processes
        .map(|entry| entry.path())
        .filter(is_marked)
        .collect()
}

const GRACE: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(20);
