//! Replays the SQL of SQLite's own regression tests on a node and on plain SQLite, and fails if
//! their databases differ. The tests come from Debian's source package, and the program that
//! replays them is in `wal-tests/clients/sqlite-suite`.
//!
//! There are six runs: three ways to send the statements, each with and without a trigger that
//! makes the writes fail. The seed shuffles the test files, and each run continues where the
//! previous one ended. The seed also picks the three runs that capture changes.
//!
//! `WAL_SQLITE_FILES=n` replays `n` files in each run, and `WAL_SQLITE_FILES=all` every file.
//! `WAL_SQLITE_ONLY=regex` considers only the files whose names match.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::seed::{Random, seed};
use wal_tests::third_party::{CommandOutput, Setup, command, run_with_timeout, sources};

const MIRROR: &str = "https://deb.debian.org/debian";
const RUN_TIMEOUT: Duration = Duration::from_secs(60 * 60);

/// One pass over some test files, with a new node.
struct Run {
    mode: &'static str,
    poisons: bool,
    captures: bool,
}

impl Run {
    fn all(random: &mut Random) -> Vec<Self> {
        let mut runs = Vec::new();
        for mode in ["stream", "batch", "request"] {
            let captures_poisoned = random.chance(50);
            runs.extend([false, true].map(|poisons| Self {
                mode,
                poisons,
                captures: poisons == captures_poisoned,
            }));
        }
        runs
    }

    fn flags(&self) -> Vec<&'static str> {
        let mut flags = vec!["--mode", self.mode];
        flags.extend(self.poisons.then_some("--poison"));
        flags.extend(self.captures.then_some("--capture"));
        flags
    }

    /// Starts a node, and runs `replay` against it.
    fn execute(&self, mut replay: Command, source: &Path) -> CommandOutput {
        let flags = ["--double-quoted-strings", "--libsql-double-quoted-strings"];
        let mut cluster = ProcessCluster::start(1, &Formation::Join, &flags);
        replay.args(self.flags());
        replay.arg(cluster.address(0)).arg(source);
        let ended = run_with_timeout(replay, RUN_TIMEOUT).unwrap();
        let ended = ended.expect("the replay timed out");
        println!("{}\n{}", self.flags().join(" "), ended.output);
        assert!(!cluster.has_ended(0), "the node has exited");
        cluster.assert_healthy_logs();
        if !ended.success {
            cluster.keep();
        }
        ended
    }

    /// Counts what was compared. Fails if that is so little that the extraction must be broken,
    /// for example by a change to SQLite's test harness.
    fn count(&self, summary: &Value) {
        let compared = |name: &str| summary["compared"][name].as_u64().unwrap_or(0);
        // Many files have no usable SQL, so a small sample proves nothing.
        let files = compared("files").saturating_sub(20);
        assert!(
            compared("statements") >= 30 * files,
            "too few statements were compared: {summary}"
        );
        assert!(
            !self.poisons || compared("poisoned writes") >= files,
            "too few writes were made to fail: {summary}"
        );
        for name in ["files", "statements", "poisoned writes", "final states"] {
            wal_tests::count(&format!("SQLite's tests: {name}"), compared(name));
        }
        let differences = summary["differences"].as_object().unwrap().values();
        let differences: u64 = differences.filter_map(Value::as_u64).sum();
        wal_tests::count("SQLite's tests: tolerated differences", differences);
    }
}

/// Downloads and unpacks the source of SQLite in Debian unstable, whatever its version. Returns
/// `None` if the test must be skipped.
fn fetch_source(setup: &Setup) -> Option<PathBuf> {
    let download = |path: &str, name: &str| {
        let mut curl = command(&["curl", "--fail", "--silent", "--show-error", "--location"]);
        curl.arg(format!("{MIRROR}/{path}"));
        curl.arg("--output").arg(setup.path(name));
        curl
    };
    if !setup.can_reach_registry(download("dists/unstable/InRelease", "InRelease")) {
        return None;
    }
    let index = "dists/unstable/main/source/Sources.xz";
    setup.run(download(index, "Sources.xz"));
    let mut decompress = command(&["xz", "--decompress", "--stdout"]);
    decompress.arg(setup.path("Sources.xz"));
    let tarball = tarball_path(&setup.run(decompress));
    let tarball = tarball.expect("Debian's index names no source tarball of sqlite3");
    println!("{MIRROR}/{tarball}");
    setup.run(download(&tarball, "tarball"));

    let source = setup.path("source");
    std::fs::create_dir(&source).unwrap();
    let mut unpack = command(&["tar", "--extract", "--file"]);
    unpack.arg(setup.path("tarball")).current_dir(&source);
    setup.run(unpack);
    Some(source)
}

/// Finds SQLite's tarball in Debian's index of source packages, which can list several versions.
fn tarball_path(index: &str) -> Option<String> {
    let package = index
        .rsplit("\n\n")
        .find(|package| package.starts_with("Package: sqlite3\n"))?;
    let directory = package
        .lines()
        .find_map(|line| line.strip_prefix("Directory: "))?;
    let name = package
        .split_whitespace()
        .find(|word| word.contains(".orig.tar."))?;
    Some(format!("{directory}/{name}"))
}

#[test]
fn databases_equal_those_of_plain_sqlite() {
    let setup = Setup::new("SQLite's tests");
    let project = sources("sqlite-suite");
    if !setup.has(&[&["tclsh"], &["curl", "--version"], &["xz", "--version"]]) {
        return;
    }
    let Some(python) = setup.python(&project.join("requirements.txt")) else {
        return;
    };
    let Some(source) = fetch_source(&setup) else {
        return;
    };
    let files: Option<usize> = match std::env::var("WAL_SQLITE_FILES").as_deref() {
        Ok("all") => None,
        Ok(number) => Some(number.parse().unwrap()),
        Err(_) => Some(30),
    };
    let only = std::env::var("WAL_SQLITE_ONLY").unwrap_or_default();
    let seed = seed();
    let mut failed = Vec::new();
    for (index, run) in Run::all(&mut Random::new(seed)).iter().enumerate() {
        let differences = setup.path(&format!("differences-{index}.jsonl"));
        let mut replay = Command::new(&python);
        // `-B` keeps compiled modules out of the checkout.
        replay.arg("-B").arg(project.join("replay.py"));
        replay.args([format!("--seed={seed}"), format!("--only={only}")]);
        replay.arg("--out").arg(&differences);
        if let Some(files) = files {
            replay.arg(format!("--files={files}"));
            replay.arg(format!("--start={}", index * files));
        }
        let ended = run.execute(replay, &source);
        if ended.success {
            let summary = ended.output.lines().last().unwrap();
            run.count(&serde_json::from_str(summary).unwrap());
        } else {
            let flags = run.flags().join(" ");
            failed.push(format!("{flags}: see {}", differences.display()));
        }
    }
    assert!(failed.is_empty(), "these runs failed: {failed:#?}");
}
