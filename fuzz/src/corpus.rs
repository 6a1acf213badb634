//! The committed corpus in `fuzz/corpus/`: seed inputs generated from valid values (`sample-...`),
//! and inputs found by fuzzing (`found-...`), including past crashes.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::{Target, dirs};

/// Returns the corpus directory of a target.
#[must_use]
pub fn directory(target: &Target) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("corpus")
        .join(target.name)
}

/// Returns the file name and content of each input of a target.
///
/// # Panics
/// If the corpus directory cannot be read.
#[must_use]
pub fn inputs(target: &Target) -> Vec<(String, Vec<u8>)> {
    let directory = directory(target);
    dirs::names(&directory)
        .into_iter()
        .map(|name| {
            let bytes = fs::read(directory.join(&name)).expect("read a corpus file");
            (name, bytes)
        })
        .collect()
}

/// Replaces the samples of a target with newly generated ones, and returns their number.
///
/// # Errors
/// If the corpus directory cannot be written.
pub fn write_samples(target: &Target) -> io::Result<usize> {
    let directory = directory(target);
    fs::create_dir_all(&directory)?;
    for name in dirs::names(&directory) {
        if name.starts_with(SAMPLE) {
            fs::remove_file(directory.join(name))?;
        }
    }
    let samples = (target.samples)();
    for sample in &samples {
        fs::write(
            directory.join(format!("{SAMPLE}{}", sample.name)),
            &sample.bytes,
        )?;
    }
    Ok(samples.len())
}

const SAMPLE: &str = "sample-";
