//! The database file that a restore builds, together with its running hash.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Instant;

use tempfile::NamedTempFile;
use wallaby_pages::PageHashes;
use wallaby_wal::{DatabaseHash, Delta, DeltaError, PageCount, PageHash, PageNumber, PageSize};

use crate::error::Error;
use crate::name::Name;
use crate::page_file;
use crate::store::Store;

/// A database in a temporary file, which gets its final name only after its hash is verified.
pub(crate) struct RestoredFile {
    file: NamedTempFile,
    hashes: PageHashes,
    /// Buffered consecutive pages. One write per page would dominate the duration of a restore.
    run: Vec<u8>,
    run_offset: u64,
}

impl RestoredFile {
    /// Creates an empty database in the directory of `destination`.
    pub(crate) fn new(destination: &Path) -> Result<Self, Error> {
        let directory = match destination.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => Path::new("."),
        };
        Ok(Self {
            // A node deletes files with this prefix at startup, which cleans up after a crash.
            file: tempfile::Builder::new()
                .prefix("scratch-")
                .tempfile_in(directory)
                .map_err(Error::file(directory))?,
            hashes: PageHashes::new(PageSize::DEFAULT),
            run: Vec::with_capacity(RUN_BYTES),
            run_offset: 0,
        })
    }

    pub(crate) fn hash(&self) -> DatabaseHash {
        self.hashes.sum()
    }

    pub(crate) fn bytes(&self) -> u64 {
        u64::from(self.hashes.page_count().0) * u64::from(self.hashes.page_size().bytes())
    }

    /// Applies a page file. The page count in its header is trusted only after the checksum has
    /// matched, because a flipped bit there would allocate gigabytes.
    pub(crate) fn load(
        &mut self,
        store: &Store,
        name: Name,
        progress: &mut dyn FnMut(&str),
    ) -> Result<(), Error> {
        let mut bytes = 0;
        let started = Instant::now();
        let header = page_file::download(store, name, |header, page, image| {
            if bytes % (1 << 20) == 0 {
                let done = u64::from(page.number());
                let total = u64::from(header.page_count.0);
                progress(&format!(
                    "pages at index {}: {}%, {} s left",
                    name.end(),
                    100 * done / total,
                    started.elapsed().as_secs() * (total - done) / done
                ));
            }
            bytes += image.len();
            self.set_page_size(header.page_size);
            if !self.hashes.page_count().contains(page) {
                self.hashes.resize(PageCount(page.number()));
            }
            self.put(page, image)
        })?;
        self.resize(header.page_count)
    }

    /// A change of the page size replaces all pages.
    fn set_page_size(&mut self, page_size: PageSize) {
        if page_size != self.hashes.page_size() {
            self.hashes = PageHashes::new(page_size);
        }
    }

    /// Truncates the database, or extends it with zeroed pages.
    fn resize(&mut self, page_count: PageCount) -> Result<(), Error> {
        self.flush()?;
        self.hashes.resize(page_count);
        let sized = self.file.as_file().set_len(self.bytes());
        sized.map_err(Error::file(self.file.path()))
    }

    fn put(&mut self, page: PageNumber, image: &[u8]) -> Result<(), Error> {
        self.hashes.replace(page, PageHash::of(page, image));
        let offset = page.offset(self.hashes.page_size());
        if offset > 0 && offset.is_multiple_of(RUN_BYTES as u64) {
            let path = self.file.path();
            wallaby_platform::check_free_space(path, RUN_BYTES as u64)
                .map_err(Error::file(path))?;
        }
        let is_contiguous = self.run_offset + self.run.len() as u64 == offset;
        if !is_contiguous || self.run.len() >= RUN_BYTES {
            self.flush()?;
            self.run_offset = offset;
        }
        self.run.extend_from_slice(image);
        Ok(())
    }

    fn flush(&mut self) -> Result<(), Error> {
        let written = self.file.as_file().write_all_at(&self.run, self.run_offset);
        self.run.clear();
        written.map_err(Error::file(self.file.path()))
    }

    /// Applies a transaction, or its next chunk, from the log object with this key.
    pub(crate) fn apply(&mut self, key: &str, delta: &Delta) -> Result<(), Error> {
        let header = *delta.header();
        self.set_page_size(header.page_size);
        if !delta.is_self_contained() {
            self.flush()?;
            // Patches apply to the pages as they were before the delta, so read them all first.
            let old = |page: PageNumber, image: &mut [u8]| self.read(page, image);
            let pages = delta.pages(old).map(|page| {
                let (page, image) = page?;
                Ok((page, image.into_owned()))
            });
            let pages: Result<Vec<_>, ApplyError> = pages.collect();
            let pages = pages.map_err(|error| error.into_error(key, self.file.path()))?;
            self.resize(header.page_count)?;
            for (page, image) in pages {
                self.put(page, &image)?;
            }
        } else {
            self.resize(header.page_count)?;
            for page in delta.full_pages() {
                let (page, image) = page
                    .map_err(|error| ApplyError::Delta(error).into_error(key, self.file.path()))?;
                self.put(page, &image)?;
            }
        }
        Ok(())
    }

    /// Removes what an unfinished load had appended, which leaves the state before that load.
    pub(crate) fn remove_trailing_pages(&mut self) -> Result<(), Error> {
        self.flush()?;
        let mut image = vec![0; self.hashes.page_size().len()];
        let read = self.file.as_file().read_exact_at(&mut image, 0);
        read.map_err(Error::file(self.file.path()))?;
        self.resize(wallaby_pages::header_page_count(
            &image,
            self.hashes.page_count(),
        ))
    }

    /// Syncs the file and renames it to `name`.
    pub(crate) fn finish(mut self, name: &Path) -> Result<(), Error> {
        self.flush()?;
        self.file.as_file().sync_all().map_err(Error::file(name))?;
        // Never overwrite an existing file.
        let named = self.file.persist_noclobber(name);
        named.map_err(|error| Error::file(name)(error.error))?;
        let directory = name
            .parent()
            .filter(|parent| !parent.as_os_str().is_empty());
        let directory = directory.unwrap_or(Path::new("."));
        let synced = File::open(directory).and_then(|directory| directory.sync_all());
        synced.map_err(Error::file(directory))
    }

    /// Reads a page. Pages past the end of the database read as zeros.
    fn read(&self, page: PageNumber, image: &mut [u8]) -> Result<(), ApplyError> {
        if !self.hashes.page_count().contains(page) {
            image.fill(0);
            return Ok(());
        }
        let offset = page.offset(self.hashes.page_size());
        let read = self.file.as_file().read_exact_at(image, offset);
        read.map_err(ApplyError::File)
    }
}

const RUN_BYTES: usize = 1 << 20;

/// Why a delta could not be applied.
enum ApplyError {
    Delta(DeltaError),
    File(std::io::Error),
}

impl ApplyError {
    fn into_error(self, key: &str, file: &Path) -> Error {
        match self {
            Self::Delta(error) => Error::corrupt(key, &error),
            Self::File(error) => Error::file(file)(error),
        }
    }
}

impl From<DeltaError> for ApplyError {
    fn from(error: DeltaError) -> Self {
        Self::Delta(error)
    }
}
