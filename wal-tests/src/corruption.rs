//! Flips bits in the files of stopped nodes.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::cluster::ProcessCluster;
use crate::seed::Random;

/// Flips one random bit of `file` in the byte range `from..to`.
///
/// # Panics
///
/// If the byte cannot be read or written.
pub fn flip(random: &mut Random, file: &Path, from: usize, to: usize) {
    let offset = (from + random.below(to - from)) as u64;
    let opened = OpenOptions::new().read(true).write(true).open(file);
    let opened = opened.expect("failed to open the file");
    let mut byte = [0];
    opened
        .read_exact_at(&mut byte, offset)
        .expect("failed to read the file");
    byte[0] ^= 1 << random.below(8);
    opened
        .write_all_at(&byte, offset)
        .expect("failed to write the file");
    println!("flipped a bit of {} at {offset}", file.display());
}

/// Returns the first segment of a node's Raft log and the number of bytes in use.
///
/// # Panics
///
/// If the log has no segment.
#[must_use]
pub fn log_file(cluster: &ProcessCluster, node: usize) -> (PathBuf, usize) {
    let dir = cluster.data_dir(node).join("log");
    let names = std::fs::read_dir(dir).expect("failed to open the log directory");
    let names = names.map(|entry| entry.expect("failed to list the log").path());
    let is_in_use = |path: &PathBuf| path.metadata().is_ok_and(|found| found.len() > 0);
    let first = names.filter(is_in_use).min();
    let first = first.expect("the log has no segment");
    let bytes = std::fs::read(&first).expect("failed to read the segment");
    let used = bytes.iter().rposition(|byte| *byte != 0);
    (first, used.map_or(0, |last| last + 1))
}
