//! Writes the files that hold secrets.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};

/// An operation on a file has failed.
#[derive(Debug, thiserror::Error)]
#[error("{}: {source}", file.display())]
pub(crate) struct FileError {
    file: PathBuf,
    source: io::Error,
}

impl FileError {
    /// Adds the path to an error.
    pub(crate) fn of(file: &Path) -> impl Fn(io::Error) -> Self {
        |source| Self {
            file: file.to_owned(),
            source,
        }
    }
}

/// The content of a file, or `None` if it does not exist.
pub(crate) fn read(file: &Path) -> Result<Option<String>, FileError> {
    match wallaby_text::read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some).map_err(FileError::of(file)),
    }
}

/// Creates or replaces a file atomically and durably, with mode 0600. Follows a symbolic link, and
/// keeps the owner, so that a node can still read a file that root has changed.
pub(crate) fn write(file: &Path, text: &str) -> Result<(), FileError> {
    let replace = || {
        let file = resolve(file)?;
        let dir = file.parent().unwrap_or(&file);
        let mut new = tempfile::NamedTempFile::new_in(dir)?;
        if let Ok(old) = fs::metadata(&file)
            && old.uid() != new.as_file().metadata()?.uid()
        {
            fchown(new.as_file(), Some(old.uid()), Some(old.gid()))?;
        }
        new.write_all(text.as_bytes())?;
        new.as_file().sync_all()?;
        new.persist(&file)?;
        File::open(dir)?.sync_all()
    };
    replace().map_err(FileError::of(file))
}

/// Waits until no other command edits the directory of `file`. Dropping the result unlocks it.
pub(crate) fn lock_directory(file: &Path) -> Result<File, FileError> {
    let lock = || {
        let file = resolve(file)?;
        let dir = File::open(file.parent().unwrap_or(&file))?;
        dir.lock()?;
        Ok(dir)
    };
    lock().map_err(FileError::of(file))
}

fn resolve(file: &Path) -> io::Result<PathBuf> {
    fs::canonicalize(file).or_else(|_| std::path::absolute(file))
}
