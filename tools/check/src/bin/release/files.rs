//! File system and process operations whose errors include the path or command.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use check::BoxError;
use check::programs;

/// Creates a directory and its parents.
pub(crate) fn create(directory: &Path) -> Result<(), BoxError> {
    fs::create_dir_all(directory).map_err(|error| path_error(directory, &error))
}

/// Removes a directory recursively.
pub(crate) fn remove(directory: &Path) -> Result<(), BoxError> {
    fs::remove_dir_all(directory).map_err(|error| path_error(directory, &error))
}

/// Writes a new file.
pub(crate) fn write(file: &Path, text: &str) -> Result<(), BoxError> {
    fs::write(file, text).map_err(|error| path_error(file, &error))
}

/// Copies a file with the given mode, creating the destination's parent directories.
pub(crate) fn copy(from: &Path, to: &Path, mode: u32) -> Result<(), BoxError> {
    create(to.parent().unwrap_or(Path::new("/")))?;
    fs::copy(from, to).map_err(|error| path_error(from, &error))?;
    fs::set_permissions(to, fs::Permissions::from_mode(mode))
        .map_err(|error| path_error(to, &error))
}

/// Lists the entries of a directory.
pub(crate) fn list_dir(directory: &Path) -> Result<Vec<PathBuf>, BoxError> {
    let entries = fs::read_dir(directory).map_err(|error| path_error(directory, &error))?;
    let paths = entries.map(|entry| entry.map(|entry| entry.path()));
    let paths: Result<Vec<_>, _> = paths.collect();
    paths.map_err(|error| path_error(directory, &error))
}

/// Runs a command and returns its stdout. Fails if the command exits with a non-zero status.
pub(crate) fn run(command: &mut Command) -> Result<String, BoxError> {
    let output = command.stderr(Stdio::inherit()).output();
    let output = output.map_err(|error| format!("{command:?}: {error}"))?;
    if !output.status.success() {
        return Err(format!("{command:?}: {}", output.status).into());
    }
    Ok(String::from_utf8(output.stdout).map_err(|error| format!("{command:?}: {error}"))?)
}

/// Resolves a path relative to the repository root.
pub(crate) fn source(path: &str) -> PathBuf {
    programs::root().join(path)
}

fn path_error(path: &Path, error: &std::io::Error) -> BoxError {
    format!("{}: {error}", path.display()).into()
}
