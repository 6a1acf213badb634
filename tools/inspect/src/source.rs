//! Read-only access to input files, without locking.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use wallaby_wal::PageSize;

use crate::error::InspectError;
use crate::pages::ReadError;

/// An input file that is open for reading.
#[derive(Debug)]
pub(super) struct Source {
    path: PathBuf,
    file: File,
}

impl Source {
    /// Opens a regular file. Other types are rejected, because reading a pipe would drain it.
    pub(super) fn open(path: &Path) -> Result<Self, InspectError> {
        let failed = InspectError::io("open", path);
        let metadata = std::fs::metadata(path).map_err(failed)?;
        if !metadata.is_file() {
            return Err(InspectError::NotAFile(path.to_owned()));
        }
        let file = File::open(path).map_err(failed)?;
        let path = path.to_owned();
        Ok(Self { path, file })
    }

    /// Like [`Self::open`], but returns `None` if the file does not exist.
    pub(super) fn find(path: &Path) -> Result<Option<Self>, InspectError> {
        match std::fs::metadata(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            _ => Self::open(path).map(Some),
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// The current file size in bytes.
    pub(super) fn bytes(&self) -> Result<u64, InspectError> {
        let metadata = self.file.metadata();
        Ok(metadata
            .map_err(InspectError::io("read", &self.path))?
            .len())
    }

    /// Reads up to `length` bytes at `offset`. Returns fewer bytes at the end of the file.
    pub(super) fn read(&self, offset: u64, length: usize) -> Result<Vec<u8>, InspectError> {
        let bytes = self.read_up_to(offset, length);
        bytes.map_err(InspectError::io("read", &self.path))
    }

    /// Reads one page at `offset`. Returns `None` if the file ends before the page does.
    pub(super) fn read_page(
        &self,
        offset: u64,
        size: PageSize,
    ) -> Result<Option<Vec<u8>>, ReadError> {
        let bytes = self.read_up_to(offset, size.len());
        let bytes = bytes.map_err(|error| ReadError::Io(self.path.clone(), error))?;
        Ok((bytes.len() == size.len()).then_some(bytes))
    }

    fn read_up_to(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let available = self.file.metadata()?.len().saturating_sub(offset);
        let length = length.min(usize::try_from(available).unwrap_or(usize::MAX));
        let mut bytes = vec![0; length];
        let mut filled = 0;
        while filled < length {
            match self
                .file
                .read_at(&mut bytes[filled..], offset + filled as u64)
            {
                Ok(0) => break,
                Ok(count) => filled += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        bytes.truncate(filled);
        Ok(bytes)
    }

    pub(super) fn read_all(&self) -> Result<Vec<u8>, InspectError> {
        self.read(0, usize::MAX)
    }
}
