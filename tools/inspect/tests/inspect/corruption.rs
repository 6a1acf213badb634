//! Corrupt inputs: the tool must always terminate with one of its three exit codes.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use wal_tests::seed::{Random, seed};

use crate::samples::{SEGMENT, fixture_dir};
use crate::{inspect, text};

/// Runs the tool on a separate thread, and fails the test if it hangs or panics.
fn assert_terminates(what: &str, arguments: &[String]) {
    let (sender, receiver) = mpsc::channel();
    let owned = arguments.to_vec();
    let runner = std::thread::spawn(move || {
        let words: Vec<&str> = owned.iter().map(String::as_str).collect();
        let (code, out, _) = inspect(&words);
        // The receiver is gone after a timeout.
        let _ = sender.send((code, out.len()));
    });
    match receiver.recv_timeout(TIMEOUT) {
        Ok((code, bytes)) => {
            assert!(code <= 2, "{what}: {arguments:?} exited with code {code}");
            assert!(
                bytes < OUTPUT_BYTES_MAX,
                "{what}: {arguments:?} printed {bytes} bytes"
            );
        }
        Err(mpsc::RecvTimeoutError::Timeout) => panic!("{what}: {arguments:?} timed out"),
        Err(mpsc::RecvTimeoutError::Disconnected) => panic!("{what}: {arguments:?} panicked"),
    }
    runner.join().expect("the thread has sent its result");
}

/// The single-file samples, each with its `--as` file type.
fn files(dir: &Path) -> Vec<(PathBuf, &'static str)> {
    let all = [
        ("plain.db", "database"),
        ("plain.db-wal", "wal"),
        ("plain.db-shm", "wal-index"),
        ("installing", "spool"),
        ("node/identity", "identity"),
        ("node/checkpoint", "checkpoint"),
        ("node/pages.hash", "page-hashes"),
    ];
    let mut files: Vec<_> = all
        .iter()
        .map(|(name, kind)| (dir.join(name), *kind))
        .collect();
    files.push((dir.join("node/log").join(SEGMENT), "segment"));
    files
}

#[test]
#[ignore = "long: cargo test-all"]
fn truncated_files_never_panic_or_hang() {
    let dir = fixture_dir();
    let mut cuts = 0;
    for (path, kind) in files(dir.path()) {
        let bytes = fs::read(&path).unwrap();
        // Try every length within small files and headers. Beyond that, use a stride that is
        // coprime with the page size, so that the cuts fall on varying page offsets.
        let dense = bytes.len().min(600);
        let lengths = (0..dense).chain((dense..bytes.len()).step_by(61));
        for length in lengths.rev() {
            File::options()
                .write(true)
                .open(&path)
                .unwrap()
                .set_len(length as u64)
                .unwrap();
            cuts += 1;
            for command in ["list", "verify"] {
                let arguments = [command, text(&path), "--as", kind].map(str::to_owned);
                assert_terminates(&format!("truncated to {length}"), &arguments);
            }
        }
        fs::write(&path, bytes).unwrap();
    }
    println!("{cuts} truncations");
    assert!(cuts > 3000);
}

#[test]
fn bit_flips_never_panic_or_hang() {
    let seed = seed();
    let mut random = Random::new(seed);
    let dir = fixture_dir();
    for (path, kind) in files(dir.path()) {
        let bytes = fs::read(&path).unwrap();
        for round in 0..rounds() {
            let mut corrupt = bytes.clone();
            // Favour the start of the file, which holds the length and type fields.
            for _ in 0..1 + random.below(4) {
                let reach = if random.chance(50) { 256 } else { bytes.len() };
                let bit = random.below(8 * reach.min(bytes.len()));
                corrupt[bit / 8] ^= 1 << (bit % 8);
            }
            fs::write(&path, &corrupt).unwrap();
            let command = ["list", "verify", "summary"][round % 3];
            let arguments = [command, text(&path), "--as", kind].map(str::to_owned);
            assert_terminates(&format!("round {round}"), &arguments);
        }
        fs::write(&path, bytes).unwrap();
    }
}

/// Corrupts each file of a data directory in turn and runs the commands that combine files.
#[test]
fn corrupt_data_directory_never_panics_or_hangs() {
    let seed = seed();
    let mut random = Random::new(seed);
    let dir = fixture_dir();
    let intact = dir.path().join("node");
    let node = dir.path().join("flipped");
    let log = format!("log/{SEGMENT}");
    let names = [
        "identity",
        "checkpoint",
        "pages.hash",
        "db.sqlite",
        "db.sqlite-wal",
        &log,
    ];
    for name in names {
        let path = node.join(name);
        let bytes = fs::read(&path).unwrap();
        for round in 0..rounds() / 2 {
            let mut corrupt = bytes.clone();
            let reach = if random.chance(50) { 1000 } else { bytes.len() };
            let bit = random.below(8 * reach.min(bytes.len()));
            corrupt[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, &corrupt).unwrap();
            let out = dir.path().join("extracted.db");
            let node = text(&node);
            let intact = text(&intact);
            let index = (round % 8).to_string();
            let arguments: Vec<&str> = match round % 6 {
                0 => vec!["summary", node],
                1 => vec!["list", node],
                2 => vec!["verify", node],
                3 => vec!["diff", intact, node],
                4 => vec!["extract", node, "--index", &index, "-o", text(&out)],
                _ => vec!["diff", node, "--from", "2", "--to", &index],
            };
            let arguments: Vec<String> = arguments.into_iter().map(str::to_owned).collect();
            assert_terminates(&format!("{name}, round {round}"), &arguments);
            drop(fs::remove_file(out));
        }
        fs::write(&path, bytes).unwrap();
    }
}

/// The number of rounds per file. Set `WAL_ROUNDS` for a longer run.
fn rounds() -> usize {
    let rounds = std::env::var("WAL_ROUNDS").ok();
    rounds.map_or(120, |rounds| {
        rounds.parse().expect("WAL_ROUNDS is a number")
    })
}

const TIMEOUT: Duration = Duration::from_secs(60);
/// Far more than the output for any sample.
const OUTPUT_BYTES_MAX: usize = 64 << 20;
