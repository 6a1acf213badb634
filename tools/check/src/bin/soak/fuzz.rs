//! Fuzzes a target with libFuzzer, measures its coverage and minimizes its [corpus].

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, fs};

use check::scratch::Scratch;
use check::test::{COUNT_PREFIX, supervise};
use check::{BoxError, corpus, programs};

/// LLVM's coverage pass. Unlike the sanitizers, it works with the stable compiler.
const FLAGS: &str = "-Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 \
     -Cllvm-args=-sanitizer-coverage-inline-8bit-counters \
     -Cllvm-args=-sanitizer-coverage-pc-table \
     -Cllvm-args=-sanitizer-coverage-trace-compares \
     -Cllvm-args=-simplifycfg-branch-fold-threshold=0";

/// Builds the program that contains all targets.
pub(crate) fn build() -> Result<PathBuf, BoxError> {
    let version = String::from_utf8(programs::cargo(&["-vV"]).output()?.stdout)?;
    let host = version.lines().find_map(|line| line.strip_prefix("host: "));
    let host = host.ok_or("`cargo -vV` did not report a host")?;
    let mut command = programs::cargo(&["build", "--profile=fuzz", "--package=fuzz"]);
    // With an explicit `--target`, RUSTFLAGS does not apply to build scripts and procedural macros.
    command.args(["--bin=fuzzer", "--features=libfuzzer", "--target", host]);
    let messages = programs::messages(command.env("RUSTFLAGS", FLAGS))?;
    let program = messages.iter().find_map(|it| it["executable"].as_str());
    Ok(program.ok_or("cargo did not report the fuzzer")?.into())
}

/// Fuzzes for a CPU minute or `FUZZ_SECONDS`, and returns libFuzzer's output. An input that
/// fails is written to the corpus, where the regular tests replay it.
pub(crate) fn run(
    program: &Path,
    target: &str,
    scratch: &Scratch,
    deadline: Instant,
) -> Result<String, BoxError> {
    let seconds = env::var("FUZZ_SECONDS").map_or(Ok(60), |seconds| seconds.parse());
    let seconds: u32 = seconds.map_err(|_| "FUZZ_SECONDS must be a whole number")?;
    let fuzzer = |arguments: &[&str]| {
        let (mut command, mut cpu_seconds) = (Command::new(program), 0.0);
        let failures = format!("-artifact_prefix={}/", corpus::directory(target).display());
        command.env("FUZZ_TARGET", target).arg(failures);
        command.args(["-timeout=20", "-report_slow_units=60", "-rss_limit_mb=512"]);
        let timeout = deadline.saturating_duration_since(Instant::now());
        let output = supervise(command.args(arguments), scratch, timeout, &mut cpu_seconds);
        output.map(|output| (output, cpu_seconds))
    };
    let path = |name: &str| scratch.memory.join(name).display().to_string();
    let [words, grown, minimal] = ["words", "grown", "minimal"].map(path);
    let mut describe = Command::new(program);
    describe.env("FUZZ_TARGET", target).arg("--describe");
    let description = String::from_utf8(describe.output()?.stdout)?;
    let (length, dictionary) = description.split_once('\n').ok_or("unknown fuzz target")?;
    fs::write(&words, dictionary)?;
    let (length, words) = (format!("-max_len={length}"), format!("-dict={words}"));
    let edges = |inputs: &str| last_number(&fuzzer(&["-runs=0", inputs])?.0, " cov: ");

    unpack(target, &grown, |_| true)?;
    let before = edges(&grown)?;
    let (mut log, mut executions, mut spent) = (String::new(), 0, Duration::ZERO);
    // libFuzzer limits the elapsed time, of which a busy machine gives it only a share.
    while let left @ 1.. = u64::from(seconds).saturating_sub(spent.as_secs()) {
        let time = format!("-max_total_time={left}");
        let (output, cpu_seconds) = fuzzer(&[&time, &length, &words, &grown])?;
        executions += last_number(&output, "\nDone ")?;
        spent += Duration::from_secs_f64(cpu_seconds);
        log += &output;
    }
    // Without counters, an input is kept only for a new edge, and not for another loop count.
    unpack(target, &minimal, |name| !name.starts_with(corpus::FOUND))?;
    log += &fuzzer(&["-set_cover_merge=1", "-use_counters=0", &minimal, &grown])?.0;
    corpus::store_found(target, minimal.as_ref())?;
    // An edge is a branch of the compiled Rust code, including dependencies.
    for (name, count) in [
        ("targets", 1),
        ("CPU seconds", spent.as_secs()),
        ("executions", executions),
        ("edges before", before),
        ("edges reached", edges(&grown)?),
    ] {
        log += &format!("\n{COUNT_PREFIX}Fuzzing: {name}={count}");
    }
    scratch.remove()?;
    Ok(log)
}

/// Writes the chosen inputs of a target to a new directory.
fn unpack(target: &str, directory: &str, is_chosen: fn(&str) -> bool) -> Result<(), BoxError> {
    let mut inputs = corpus::inputs(target)?;
    inputs.retain(|name, _| is_chosen(name));
    fs::create_dir(directory)?;
    for (name, bytes) in &inputs {
        fs::write(Path::new(directory).join(name), bytes)?;
    }
    Ok(())
}

fn last_number(output: &str, label: &str) -> Result<u64, BoxError> {
    let rest = output.rsplit_once(label).map(|(_, rest)| rest);
    let number = rest.and_then(|rest| rest.split(' ').next()?.parse().ok());
    Ok(number.ok_or_else(|| format!("{output}\nlibFuzzer did not print {label:?}"))?)
}
