//! Flips bits in the files of stopped nodes.

use std::collections::BTreeMap;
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
    eprintln!("flipped a bit of {} at {offset}", file.display());
}

/// Flips a bit in the used part of a file below a data directory, and returns the file. Each kind of
/// file is equally likely. Set `has_crashed` to spare the logs, whose tail would then look torn.
///
/// # Panics
///
/// If a file cannot be read or written.
pub fn flip_any(random: &mut Random, dir: &Path, has_crashed: bool) -> PathBuf {
    let mut kinds: BTreeMap<String, Vec<(PathBuf, usize)>> = BTreeMap::new();
    let mut pending = vec![dir.to_owned()];
    while let Some(path) = pending.pop() {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.starts_with("corrupt-") || name == "lock" || (has_crashed && name == "log") {
            continue;
        }
        if let Ok(entries) = path.read_dir() {
            pending.extend(entries.flatten().map(|entry| entry.path()));
            pending.sort();
            continue;
        }
        let bytes = std::fs::read(&path).expect("failed to read the file");
        if let Some(last) = bytes.iter().rposition(|byte| *byte != 0) {
            let kind = name.replace(|it: char| it.is_ascii_hexdigit(), "");
            // Checksums differ between simulations with one seed, so only a log's zeros count.
            let used = if kind == "-.seg" {
                last + 1
            } else {
                bytes.len()
            };
            kinds.entry(kind).or_default().push((path, used));
        }
    }
    let files = random.pick(&kinds.values().collect::<Vec<_>>());
    let (file, used) = &files[random.below(files.len())];
    flip(random, file, 0, *used);
    file.clone()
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
