//! Runs the fuzz targets with libFuzzer's coverage-guided fuzzing.
//!
//! ```text
//! cargo run -p tools --bin fuzz -- wal_reader --seconds 60
//! cargo run -p tools --bin fuzz -- all --seconds 600
//! ```
//!
//! This works with the stable compiler, because it enables LLVM's coverage pass directly. libFuzzer
//! requires a C++ compiler. The build is in `target/fuzz`, with new inputs in `corpus/` and
//! crashing inputs in `crashes/` below it. The committed corpus in `fuzz/corpus/` is only read,
//! except that `--merge` adds a minimal set of the inputs that increase coverage.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use check::BoxError;
use check::programs;

/// The flags that `cargo fuzz` uses, without the sanitizers, which require a nightly compiler.
const FLAGS: &str = "-Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 \
     -Cllvm-args=-sanitizer-coverage-inline-8bit-counters \
     -Cllvm-args=-sanitizer-coverage-pc-table \
     -Cllvm-args=-sanitizer-coverage-trace-compares \
     -Cllvm-args=-simplifycfg-branch-fold-threshold=0";

/// The parsed command line.
struct Task {
    targets: Vec<String>,
    seconds: u64,
    is_merge: bool,
}

/// The statistics that libFuzzer reports for a run.
#[derive(Default)]
struct Report {
    executions: u64,
    peak_mib: u64,
    failed: bool,
}

fn main() -> ExitCode {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    match task(&root, std::env::args().skip(1)).and_then(|task| run_task(&root, &task)) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("fuzz: {error}");
            ExitCode::from(2)
        }
    }
}

fn task(root: &Path, mut arguments: impl Iterator<Item = String>) -> Result<Task, BoxError> {
    let known = targets(root)?;
    let mut task = Task {
        targets: Vec::new(),
        seconds: 60,
        is_merge: false,
    };
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "all" => task.targets.clone_from(&known),
            "--merge" => task.is_merge = true,
            "--seconds" => {
                let value = arguments.next().unwrap_or_default();
                let number = value.parse();
                task.seconds =
                    number.map_err(|_| format!("--seconds: invalid number {value:?}"))?;
            }
            name if known.iter().any(|target| target == name) => task.targets.push(argument),
            name => {
                return Err(format!(
                    "unknown target {name:?}; expected one of: {}",
                    known.join(", ")
                )
                .into());
            }
        }
    }
    if task.targets.is_empty() {
        return Err(format!("specify `all` or some of: {}", known.join(", ")).into());
    }
    Ok(task)
}

/// Lists the available fuzz targets.
fn targets(root: &Path) -> Result<Vec<String>, BoxError> {
    let folder = root.join("fuzz/fuzz_targets");
    let shown = folder.display().to_string();
    let entries = fs::read_dir(folder).map_err(|error| format!("{shown}: {error}"))?;
    let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let mut names: Vec<String> = names
        .filter_map(|name| Some(name.strip_suffix(".rs")?.to_owned()))
        .collect();
    names.sort_unstable();
    Ok(names)
}

fn run_task(root: &Path, task: &Task) -> Result<bool, BoxError> {
    let programs = build(root, &task.targets)?;
    println!(
        "{:12} {:>14} {:>10} {:>9}  crashes",
        "target", "executions", "per s", "peak"
    );
    let (mut total, mut failures) = (0, 0);
    for (target, program) in &programs {
        if task.is_merge {
            merge(root, target, program)?;
            continue;
        }
        let report = run(root, target, program, task.seconds)?;
        let rate = report.executions / task.seconds.max(1);
        let (executions, peak) = (report.executions, report.peak_mib);
        let crashes = u8::from(report.failed);
        println!("{target:12} {executions:>14} {rate:>10} {peak:>5} MiB  {crashes}");
        total += report.executions;
        failures += usize::from(report.failed);
    }
    println!(
        "{:12} {total:>14}; {failures} of {} targets crashed",
        "all",
        programs.len()
    );
    Ok(failures == 0)
}

/// Builds the targets and returns the path of each executable.
fn build(root: &Path, targets: &[String]) -> Result<Vec<(String, PathBuf)>, BoxError> {
    let triple = host()?;
    let directory = root.join("target/fuzz");
    let mut command = programs::cargo(&[
        "build",
        "--locked",
        "--profile",
        "fuzz",
        "--package",
        "fuzz",
    ]);
    // With an explicit `--target`, RUSTFLAGS does not apply to build scripts and procedural macros.
    command.args(["--features", "libfuzzer", "--target", &triple]);
    command.arg("--target-dir").arg(&directory);
    for target in targets {
        command.args(["--bin", target]);
    }
    let status = command
        .env("RUSTFLAGS", FLAGS)
        .status()
        .map_err(|error| format!("cargo: {error}"))?;
    if !status.success() {
        return Err("failed to build the fuzz targets".into());
    }
    let folder = directory.join(triple).join("fuzz");
    let program = |target: &String| (target.clone(), folder.join(target));
    Ok(targets.iter().map(program).collect())
}

fn host() -> Result<String, BoxError> {
    let output = Command::new("rustc").arg("-vV").output();
    let output = output.map_err(|error| format!("rustc: {error}"))?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let host = text.lines().find_map(|line| line.strip_prefix("host: "));
    host.map(str::to_owned)
        .ok_or_else(|| "`rustc -vV` did not report a host triple".into())
}

fn run(root: &Path, target: &str, program: &Path, seconds: u64) -> Result<Report, BoxError> {
    let grown = folder(&root.join("target/fuzz/corpus").join(target))?;
    let crashes = folder(&root.join("target/fuzz/crashes").join(target))?;
    let mut command = Command::new(program);
    command
        .arg(format!("-max_total_time={seconds}"))
        .arg(format!("-artifact_prefix={}/", crashes.display()))
        .args(["-print_final_stats=1", "-timeout=20", "-rss_limit_mb=512"])
        .args([&grown, &root.join("fuzz/corpus").join(target)])
        .stdin(Stdio::null())
        .stdout(Stdio::null());
    let output = command
        .output()
        .map_err(|error| format!("{target}: {error}"))?;
    let text = String::from_utf8_lossy(&output.stderr);
    let number = |name: &str| -> u64 {
        let line = text.lines().find_map(|line| line.strip_prefix(name));
        line.and_then(|value| value.trim().parse().ok())
            .unwrap_or(0)
    };
    let report = Report {
        executions: number("stat::number_of_executed_units:"),
        peak_mib: number("stat::peak_rss_mb:"),
        failed: !output.status.success(),
    };
    if report.failed {
        let last: Vec<&str> = text.lines().rev().take(LINES_SHOWN).collect();
        let last: Vec<&str> = last.into_iter().rev().collect();
        eprintln!("{}\nthe input is in {}", last.join("\n"), crashes.display());
    }
    Ok(report)
}

/// Adds the new inputs that increase coverage to the committed corpus.
fn merge(root: &Path, target: &str, program: &Path) -> Result<(), BoxError> {
    let committed = root.join("fuzz/corpus").join(target);
    let grown = folder(&root.join("target/fuzz/corpus").join(target))?;
    let status = Command::new(program)
        .args(["-merge=1", "-max_len=1024"])
        .args([&committed, &grown])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    let status = status.map_err(|error| format!("{target}: {error}"))?;
    if !status.success() {
        return Err(format!("{target}: failed to merge the corpus").into());
    }
    println!("{target}: merged");
    Ok(())
}

fn folder(path: &Path) -> Result<PathBuf, BoxError> {
    fs::create_dir_all(path).map_err(|error| format!("{}: {error}", path.display()))?;
    // Use an absolute path, because the target may change its working directory.
    path.canonicalize()
        .map_err(|error| format!("{}: {error}", path.display()).into())
}

const LINES_SHOWN: usize = 40;
