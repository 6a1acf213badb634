//! Finds the Git commit that `wallaby version` names.

use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=src/build.rs");
    // A source tarball has no history, and may be unpacked inside another project's repository.
    let commit = Path::new(".git").exists().then(commit).flatten();
    let commit = commit.as_deref().unwrap_or("unknown");
    println!("cargo::rustc-env=WALLABY_COMMIT={commit}");
}

/// Returns the commit, with the suffix `-dirty` if a tracked file differs from it.
fn commit() -> Option<String> {
    // The reflog changes with each commit and checkout. Cargo runs a script for every build if a
    // file that it watches is missing.
    let reflog = git(&["rev-parse", "--git-path", "logs/HEAD"])?;
    for watched in [reflog.as_str(), "src", "Cargo.lock"] {
        if Path::new(watched).exists() {
            println!("cargo::rerun-if-changed={watched}");
        }
    }
    let commit = git(&["rev-parse", "--short=12", "HEAD"])?;
    // Unlike `git describe --dirty`, this does not write to the repository.
    let changes = git(&["--no-optional-locks", "status", "--porcelain", "-uno"])?;
    let suffix = if changes.is_empty() { "" } else { "-dirty" };
    Some(format!("{commit}{suffix}"))
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
