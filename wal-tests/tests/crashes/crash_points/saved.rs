//! Saves a failing crash point to a directory, and loads it for replay.
//!
//! The subdirectory `image` holds the disk as the crash left it. The file `expected` has one line
//! each for the node name, the floor and the ceiling, then one line per data entry with its index
//! and hash.

use std::fs;
use std::path::Path;

use wal_tests::scratch;
use wal_tests::torn_disk::DiskImage;
use wallaby_wal::DatabaseHash;

use crate::crash_points::oracle::Expectation;
use crate::crash_points::scenario::NodeTrace;

/// Saves the crash point. Returns `error` followed by the command that replays it.
pub(crate) fn save(
    node_trace: &NodeTrace,
    image: &DiskImage,
    expected: &Expectation,
    error: &str,
) -> String {
    let mut dir = scratch::on_disk();
    dir.keep();
    let dir = dir.path();
    image.write_to(&dir.join("image")).unwrap();
    let Expectation { floor, ceiling, .. } = expected;
    let mut text = format!("{}\n{floor}\n{ceiling}\n", node_trace.node);
    for (index, hash) in &node_trace.hashes {
        text += &format!("{index} {hash}\n");
    }
    fs::write(dir.join("expected"), text).unwrap();
    format!(
        "{error}\n  to replay: WAL_CRASH_IMAGE={} cargo test --test crashes crash_points",
        dir.display()
    )
}

/// Loads a crash point written by [`save`].
pub(crate) fn load(dir: &Path) -> (NodeTrace, DiskImage, Expectation) {
    let text = fs::read_to_string(dir.join("expected")).unwrap();
    let mut lines = text.lines();
    let mut line = || lines.next().unwrap();
    let node = line().to_owned();
    let expected = Expectation {
        floor: line().parse().unwrap(),
        ceiling: line().parse().unwrap(),
        has_other_voter: None,
    };
    let hashes = lines.map(|line| {
        let (index, hash) = line.split_once(' ').unwrap();
        let hash = u128::from_str_radix(hash, 16).unwrap();
        (index.parse().unwrap(), DatabaseHash(hash))
    });
    let node_trace = NodeTrace {
        name: dir.display().to_string(),
        node,
        prefix: String::new(),
        events: Vec::new(),
        expectations: Vec::new(),
        hashes: hashes.collect(),
    };
    let mut image = DiskImage::default();
    collect(&dir.join("image"), "", &mut image);
    (node_trace, image, expected)
}

fn collect(dir: &Path, prefix: &str, image: &mut DiskImage) {
    for entry in fs::read_dir(dir).unwrap() {
        let entry = entry.unwrap();
        let name = format!("{prefix}{}", entry.file_name().to_str().unwrap());
        if entry.file_type().unwrap().is_dir() {
            image.dirs.push(name.clone());
            collect(&entry.path(), &format!("{name}/"), image);
        } else {
            let bytes = fs::read(entry.path()).unwrap();
            image.files.insert(name, bytes);
        }
    }
}
