//! The corpus of the fuzz targets, with a directory for each target in `fuzz/corpus`.
//!
//! The fuzzer rewrites the file [`FOUND`], which has one input per line in hexadecimal. Every other
//! file is one input that stays: a generated sample, or the input of a past failure.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use crate::{BoxError, programs};

/// The corpus directory of a target.
#[must_use]
pub fn directory(target: &str) -> PathBuf {
    programs::root().join("fuzz/corpus").join(target)
}

/// The sorted names of the targets.
///
/// # Errors
///
/// If the corpus cannot be read.
pub fn targets() -> Result<Vec<String>, BoxError> {
    names(&directory(""))
}

/// The inputs of a target by name. That of a found input is [`FOUND`] and its line number.
///
/// # Errors
///
/// If the corpus cannot be read or is malformed.
pub fn inputs(target: &str) -> Result<BTreeMap<String, Vec<u8>>, BoxError> {
    let mut inputs = BTreeMap::new();
    for name in names(&directory(target))? {
        let bytes = fs::read(directory(target).join(&name))?;
        inputs.insert(name, bytes);
    }
    let found = String::from_utf8(inputs.remove(FOUND).unwrap_or_default())?;
    for (number, line) in (1_u32..).zip(found.lines()) {
        let name = format!("{FOUND}:{number}");
        let byte = |at: usize| u8::from_str_radix(line.get(at..at + 2)?, 16).ok();
        let bytes: Option<_> = (0..line.len()).step_by(2).map(byte).collect();
        let bytes = bytes.ok_or_else(|| format!("{target}/{name} is not hexadecimal"))?;
        inputs.insert(name, bytes);
    }
    Ok(inputs)
}

/// Replaces the found inputs of a target with the new files of `source`. If they exceed the size
/// limit, the longest are left out.
///
/// # Errors
///
/// If a file cannot be read or written.
pub fn store_found(target: &str, source: &Path) -> Result<(), BoxError> {
    let mut inputs = Vec::new();
    for name in names(source)? {
        if !directory(target).join(&name).exists() {
            inputs.push(fs::read(source.join(name))?);
        }
    }
    inputs.sort_by_key(Vec::len);
    let mut text = String::new();
    for input in inputs {
        if text.len() + 2 * input.len() < FOUND_BYTES_MAX {
            text.extend(input.iter().map(|byte| format!("{byte:02x}")));
            text.push('\n');
        }
    }
    Ok(fs::write(directory(target).join(FOUND), text)?)
}

fn names(path: &Path) -> Result<Vec<String>, BoxError> {
    let mut names = Vec::new();
    for entry in fs::read_dir(path).map_err(|error| format!("{}: {error}", path.display()))? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.sort_unstable();
    Ok(names)
}

/// The file of the inputs that fuzzing has found to reach more code.
pub const FOUND: &str = "found.hex";
const FOUND_BYTES_MAX: usize = 128 << 10;
