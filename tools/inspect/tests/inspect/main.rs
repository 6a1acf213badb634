//! Integration tests for `wal-inspect` and its database page decoder.
//!
//! Randomised tests print their seed; `WAL_SEED=n cargo test-all inspect` replays one. The
//! samples and the expected outputs are described in `samples/README.md`.

#![allow(
    clippy::unwrap_used,
    reason = "a panic is the intended way for a test to fail"
)]

mod corruption;
mod golden;
mod node;
mod pages;
mod samples;

use std::path::Path;
use std::process::{Command, Output};

/// Runs the tool in this process. Returns the exit code, stdout and stderr.
fn inspect(arguments: &[&str]) -> (u8, String, String) {
    let mut out = Vec::new();
    let mut errors = Vec::new();
    let all = std::iter::once("wal-inspect").chain(arguments.iter().copied());
    let code = inspect::run(all, &mut out, &mut errors, false);
    let text = |bytes| String::from_utf8(bytes).expect("the output is text");
    (code, text(out), text(errors))
}

/// Runs the tool as a child process.
fn process(arguments: &[&str]) -> Output {
    let output = Command::new(env!("CARGO_BIN_EXE_wal-inspect"))
        .args(arguments)
        .output();
    output.expect("the binary was just built")
}

/// Converts a path to a command-line argument.
fn text(path: &Path) -> &str {
    path.to_str().expect("test paths are UTF-8")
}

/// Returns the objects of the given kind from JSON output.
fn objects(output: &str, kind: &str) -> Vec<serde_json::Value> {
    let parse = |line| serde_json::from_str::<serde_json::Value>(line).expect("a line of JSON");
    let all = output.lines().map(parse);
    all.filter(|object| object["kind"] == kind).collect()
}
