//! Writes the samples of the [corpus](check::corpus).

use std::fs;
use std::io;

use check::corpus::directory;

use crate::{Target, dirs};

/// Replaces the samples of a target with newly generated ones, and returns their number.
///
/// # Errors
/// If the corpus directory cannot be written.
pub fn write_samples(target: &Target) -> io::Result<usize> {
    let directory = directory(target.name);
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
