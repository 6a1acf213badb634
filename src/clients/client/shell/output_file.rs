//! The file of `.output` or `.once`. Its old content is kept until there is output to replace it,
//! so that a failed `.dump` does not destroy an older dump.

use std::fs::{self, File, Permissions};
use std::io::{self, Read, Seek as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use crate::cluster::Cluster;
use crate::error::ClientError;
use crate::output::warn;
use crate::transfer;

/// The output is data, so only the owner may read it.
const MODE: u32 = 0o600;

/// An open output file.
pub(super) struct OutputFile {
    pub(super) path: PathBuf,
    file: File,
    /// Whether this is a regular file that has not been written yet.
    is_untouched: bool,
    is_new: bool,
    has_failed_dump: bool,
}

impl OutputFile {
    /// Opens or creates the file without truncating it.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let is_new = !path.exists();
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(MODE)
            .open(path)?;
        Ok(Self {
            path: path.to_owned(),
            is_untouched: file.metadata()?.is_file(),
            file,
            is_new,
            has_failed_dump: false,
        })
    }

    /// Appends to the output.
    pub(super) fn append(&mut self, mut content: impl Read) -> Result<(), ClientError> {
        if std::mem::take(&mut self.is_untouched) {
            // The file may belong to another user, or its file system may have no modes.
            if let Err(error) = self.file.set_permissions(Permissions::from_mode(MODE)) {
                let path = self.path.display();
                warn(format_args!(
                    "other users may be able to read {path}: {error}"
                ));
            }
            self.file
                .set_len(0)
                .map_err(ClientError::file(&self.path))?;
        }
        let copied = io::copy(&mut content, &mut self.file);
        copied.map(drop).map_err(ClientError::file(&self.path))
    }

    /// Downloads a dump to a temporary file, and appends it only if it is complete.
    pub(super) fn dump(&mut self, cluster: &Cluster, url_path: &str) -> Result<(), ClientError> {
        self.has_failed_dump = true;
        let failed = || ClientError::file(&self.path);
        if !self.path.is_file() {
            return transfer::print(cluster, url_path, self.file.try_clone().map_err(failed())?);
        }
        let spool = tempfile::tempfile_in(self.path.with_file_name("."));
        let mut spool = spool.or_else(|_| tempfile::tempfile()).map_err(failed())?;
        transfer::print(cluster, url_path, spool.try_clone().map_err(failed())?)?;
        spool.rewind().map_err(failed())?;
        self.has_failed_dump = false;
        self.append(spool)
    }
}

impl Drop for OutputFile {
    fn drop(&mut self) {
        // Best effort: there is no command left to report a failure to.
        let _ = match (self.is_untouched, self.has_failed_dump) {
            (true, false) => self.file.set_len(0),
            (true, true) if self.is_new => fs::remove_file(&self.path),
            _ => Ok(()),
        };
    }
}
