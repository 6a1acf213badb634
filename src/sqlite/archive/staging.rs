//! Removes what interrupted uploads have left in a directory.
//!
//! `object_store` writes an object as `NAME#1` and then renames it, and its listings omit such
//! files. Removing one that is still being written only makes its upload fail and start again.

use std::path::Path;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use crate::address::Backend;
use crate::databases;
use crate::error::Error;
use crate::store::Store;

impl Store {
    /// Removes the files of this database's interrupted uploads, if the archive is a directory.
    ///
    /// # Errors
    ///
    /// Returns [`Error::File`] if a directory cannot be read, or a file cannot be removed.
    pub fn remove_interrupted_uploads(&self) -> Result<(), Error> {
        let Backend::Directory(root) = &self.client.backend else {
            return Ok(());
        };
        let own = root.join(self.prefix.as_ref());
        let mut pending = vec![own.clone()];
        while let Some(dir) = pending.pop() {
            let found = remove_abandoned(&dir, "", self.client.opened_at);
            pending.extend(found.map_err(Error::file(&dir))?);
            pending.retain(|dir| *dir != own.join(databases::FOLDER));
        }
        Ok(())
    }
}

/// Removes the abandoned files in `dir` of the objects whose names end with `suffix`. They have not
/// changed since `opened_at`, or for a long time. Returns the subdirectories.
pub(crate) fn remove_abandoned(
    dir: &Path,
    suffix: &str,
    opened_at: SystemTime,
) -> io::Result<Vec<std::path::PathBuf>> {
    let limit = opened_at.max(SystemTime::now() - IDLE_MAX);
    let mut directories = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let parts = name.to_str().and_then(|name| name.rsplit_once('#'));
        let is_staged = parts.is_some_and(|(object, number)| {
            object.ends_with(suffix) && number.parse::<u32>().is_ok()
        });
        if entry.file_type()?.is_dir() {
            directories.push(entry.path());
        } else if is_staged
            && entry
                .metadata()
                .and_then(|it| it.modified())
                .is_ok_and(|at| at < limit)
        {
            match fs::remove_file(entry.path()) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {
                    tracing::info!(file = %entry.path().display(), "removed an interrupted upload");
                }
            }
        }
    }
    Ok(directories)
}

/// An upload writes at least this often, unless it is limited to a few KiB a second.
const IDLE_MAX: Duration = Duration::from_secs(600);
