//! The snapshot spool: a file in the data directory that holds received pages until they are
//! installed.
//!
//! | Offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 | 8 | magic | `8E 57 4C 42 53 50 0A 1A` |
//! | 8 | 4 | version | 3; release 0.5.0 writes 2 until the spool is complete |
//! | 12 | 4 | page size | bytes |
//! | 16 | ... | records | one per page, in any order |
//! | ... | ... | trailer | only when complete |
//!
//! | Record offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 | 4 | page number | |
//! | 4 | 4 | CRC-32 | of the page number, the record's offset in the file (8 bytes), the page |
//! | 8 | page size | page | |
//!
//! | Trailer offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 | 4 | zero | distinguishes the trailer from a record |
//! | 4 | 4 | manifest length | bytes |
//! | 8 | n | manifest | see [`Manifest`] |
//!
//! Integers are little-endian. The spool holds only the pages in which the local database differs
//! from the snapshot, or could differ after a crash.
//!
//! During a transfer the file is named `incoming-pages`. It survives a lost connection or a
//! restart, and its pages are not sent again. Once complete and verified, it is synced and renamed
//! to `installing`. From then on it is durable state: a node that finds it at startup finishes the
//! installation first.
//!
//! An installation into the main file *consumes* the spool, so that the node needs space for only
//! one copy. It saves the manifest as `installing-manifest`, and then repeatedly copies the last
//! records, syncs the main file, and truncates them. The length is the only cursor.

mod index;

use std::borrow::Cow;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::data_dir::identity::write_durably;
use crate::data_dir::scratch::{Scratch, is_scratch_file};
use crate::snapshot::PageImage;
use crate::snapshot::manifest::{Manifest, ManifestError};
use index::Index;
use wallaby_mutants::Bug;
use wallaby_pages::{Directory, DiskTarget, Installation, SpooledBytes, disk_call, disk_sync};
use wallaby_runtime::error::{Error, REBUILD};
use wallaby_wal::{PageHash, PageNumber, PageSize};

/// The pages of a snapshot that is being received.
#[derive(Debug)]
pub struct IncomingPages {
    file: File,
    path: PathBuf,
    page_size: PageSize,
    index: Index,
    /// The hash of each record, by ordinal. `None` once no transfer can need them.
    hashes: Option<SpooledBytes>,
    reads: Arc<AtomicU64>,
}

impl IncomingPages {
    /// Reopens the spool of an interrupted transfer. Returns `None` if there is none or its header
    /// is invalid. Blocks.
    pub fn resume(dir: &Path) -> Result<Option<Self>, Error> {
        let path = dir.join(INCOMING);
        let context = Error::io(format!("read {}", path.display()));
        let file = match File::options().read(true).write(true).open(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(context(error)),
        };
        let Ok(page_size) = read_header(&file) else {
            return Ok(None);
        };
        let mut found = Self {
            file,
            path,
            page_size,
            index: Index::default(),
            reads: Arc::default(),
            hashes: Some(no_hashes(dir)?),
        };
        found.scan().map_err(context)?;
        Ok(Some(found))
    }

    /// Opens a complete or partial spool read-only, and indexes its records up to the first invalid
    /// one. Blocks.
    ///
    /// # Errors
    ///
    /// `Io` if the file cannot be read, and `Corrupt` if its header is invalid.
    pub fn read_only(path: &Path) -> Result<Self, Error> {
        let file = File::open(path).map_err(Error::io(format!("open {}", path.display())))?;
        let page_size = read_header(&file).map_err(|error| Error::Corrupt {
            what: error.to_string(),
            file: path.to_owned(),
            advice: REBUILD,
        })?;
        let mut found = Self {
            file,
            path: path.to_owned(),
            page_size,
            index: Index::default(),
            reads: Arc::default(),
            hashes: None,
        };
        let scanned = found.scan();
        scanned.map_err(Error::io(format!("read {}", path.display())))?;
        Ok(found)
    }

    /// Iterates over the number and the record offset of each page, in page order.
    pub fn contents(&self) -> impl Iterator<Item = (PageNumber, u64)> + '_ {
        let records = self.index.iter();
        records.map(|(page, ordinal)| (page, record_offset(ordinal, self.page_size)))
    }

    /// Reads a page, or returns `None` if it is not in the spool. Blocks.
    ///
    /// # Errors
    ///
    /// `Io` if the record cannot be read or fails its checksum.
    pub fn image(&self, page: PageNumber) -> Option<Result<Vec<u8>, wallaby_pages::Error>> {
        Some(self.read(page, self.index.get(page)?))
    }

    /// Creates an empty spool, replacing any existing one. Blocks.
    pub fn create(dir: &Path, page_size: PageSize) -> Result<Self, Error> {
        let path = dir.join(INCOMING);
        let write = || -> io::Result<File> {
            let file = OpenOptions::new()
                .create(true)
                .truncate(true)
                .read(true)
                .write(true)
                .mode(0o600)
                .open(&path)?;
            file.write_all_at(&header(page_size), 0)?;
            Ok(file)
        };
        let file = write().map_err(Error::io(format!("write {}", path.display())))?;
        Ok(Self {
            file,
            path,
            page_size,
            index: Index::default(),
            reads: Arc::default(),
            hashes: Some(no_hashes(dir)?),
        })
    }

    /// The page size of the snapshot.
    #[must_use]
    pub fn page_size(&self) -> PageSize {
        self.page_size
    }

    /// The number of spooled pages.
    #[expect(clippy::len_without_is_empty, reason = "no caller asks that")]
    pub fn len(&self) -> usize {
        self.index.len() as usize
    }

    /// The highest spooled page number, or 0 if the spool is empty.
    pub fn last(&self) -> u32 {
        self.index.last()
    }

    /// Returns a counter of the pages that are read from now on, such as by an installation.
    pub fn count_reads(&mut self) -> Arc<AtomicU64> {
        self.reads = Arc::default();
        Arc::clone(&self.reads)
    }

    pub(crate) fn contains(&self, page: PageNumber) -> bool {
        self.index.get(page).is_some()
    }

    /// The hash that `page` had when it was written, if a transfer has spooled it. Blocks.
    pub fn hash(&self, page: PageNumber) -> io::Result<Option<PageHash>> {
        let Some((ordinal, hashes)) = self.index.get(page).zip(self.hashes.as_ref()) else {
            return Ok(None);
        };
        let mut hash = [0; 16];
        hashes.read_at(&mut hash, u64::from(ordinal) * HASH_BYTES)?;
        Ok(Some(PageHash(u128::from_le_bytes(hash))))
    }

    /// Adds the record at `ordinal` to the index and the hashes.
    fn register(&mut self, ordinal: u32, page: PageNumber, image: &[u8]) -> io::Result<()> {
        if let Some(hashes) = &mut self.hashes {
            let hash = PageHash::of(page, image).0.to_le_bytes();
            hashes.write_at(&hash, u64::from(ordinal) * HASH_BYTES)?;
        }
        self.index.insert(page);
        Ok(())
    }

    /// Writes a page, replacing any earlier version. Blocks.
    pub fn put(&mut self, page: PageNumber, image: &[u8]) -> Result<(), Error> {
        let ordinal = self.index.get(page).unwrap_or(self.index.len());
        let offset = record_offset(ordinal, self.page_size);
        let mut record = Vec::with_capacity(RECORD_HEAD_BYTES + image.len());
        record.extend_from_slice(&page.number().to_le_bytes());
        record.extend_from_slice(&checksum(page, offset, image).to_le_bytes());
        record.extend_from_slice(image);
        disk_call(DiskTarget::Temporary, || {
            self.file.write_all_at(&record, offset)
        })
        .and_then(|()| self.register(ordinal, page, image))
        .map_err(Error::io(format!("write {}", self.path.display())))
    }

    /// Rereads and verifies the file header. Blocks.
    pub fn check_header(&self) -> Result<(), HeaderError> {
        match read_header(&self.file)? {
            size if size == self.page_size => Ok(()),
            _ => Err(HeaderError::PageSizeChanged),
        }
    }

    /// Rereads `page` from the file and returns its hash. Fails if the record is corrupt. Blocks.
    pub fn reread(&self, page: PageNumber) -> Result<Option<PageHash>, wallaby_pages::Error> {
        let image = self.image(page).transpose()?;
        Ok(image.map(|image| PageHash::of(page, &image)))
    }

    /// Syncs the pages without marking the snapshot as complete. Blocks.
    pub fn sync(&self) -> Result<(), Error> {
        disk_sync(DiskTarget::Temporary, self.file_bytes(), || {
            self.file.sync_data()
        })
        .map_err(Error::io(format!("sync {}", self.path.display())))
    }

    /// The size of the file in bytes.
    pub fn file_bytes(&self) -> u64 {
        record_offset(self.index.len(), self.page_size)
    }

    /// Appends the manifest, syncs the file and renames it to `installing`. Blocks.
    ///
    /// Applied to the database as of the last checkpoint record, the pages must produce the
    /// database that `manifest` describes.
    pub(crate) fn finalize(self, dir: &Path, manifest: Manifest) -> Result<Spool, Error> {
        let installing = dir.join(INSTALLING);
        let encoded = manifest.encode();
        let mut trailer = vec![0; 4];
        let length = u32::try_from(encoded.len()).expect("manifests are small");
        trailer.extend_from_slice(&length.to_le_bytes());
        trailer.extend_from_slice(&encoded);
        let end = self.file_bytes();
        let finalize = || -> io::Result<()> {
            self.file.write_all_at(&header(self.page_size), 0)?;
            self.file.write_all_at(&trailer, end)?;
            self.file.set_len(end + trailer.len() as u64)?;
            disk_call(DiskTarget::Temporary, || self.file.sync_all())?;
            let directory = Directory::new(dir);
            fs::rename(&self.path, &installing)?;
            directory.sync()
        };
        disk_sync(DiskTarget::Temporary, self.file_bytes(), finalize)
            .map_err(Error::io(format!("finalize {}", self.path.display())))?;
        Ok(Spool {
            pages: Self {
                path: installing,
                hashes: None,
                ..self
            },
            manifest,
        })
    }

    /// Indexes the records up to the first incomplete or corrupt one.
    fn scan(&mut self) -> io::Result<()> {
        let mut record = vec![0; RECORD_HEAD_BYTES + self.page_size.len()];
        for ordinal in 0.. {
            let offset = record_offset(ordinal, self.page_size);
            match self.file.read_exact_at(&mut record, offset) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
                Err(error) => return Err(error),
            }
            let (page, crc) = parse_head(&record);
            let image = &record[RECORD_HEAD_BYTES..];
            let Some(page) = page.filter(|page| checksum(*page, offset, image) == crc) else {
                return Ok(());
            };
            // Each page is written to one record only, so a duplicate is corruption.
            if self.contains(page) {
                return Ok(());
            }
            self.register(ordinal, page, image)?;
        }
        Ok(())
    }

    fn read(&self, page: PageNumber, ordinal: u32) -> Result<Vec<u8>, wallaby_pages::Error> {
        match self.record(ordinal)? {
            (found, image) if found == page => Ok(image),
            _ => Err(self.unreadable(corrupt_record(ordinal))),
        }
    }

    /// Reads a record, and verifies its checksum.
    fn record(&self, ordinal: u32) -> Result<(PageNumber, Vec<u8>), wallaby_pages::Error> {
        let offset = record_offset(ordinal, self.page_size);
        let mut record = vec![0; RECORD_HEAD_BYTES + self.page_size.len()];
        let read = || self.file.read_exact_at(&mut record, offset);
        disk_call(DiskTarget::Temporary, read).map_err(|error| self.unreadable(error))?;
        self.reads.fetch_add(1, Ordering::Relaxed);
        let (page, crc) = parse_head(&record);
        let image = record.split_off(RECORD_HEAD_BYTES);
        match page {
            Some(page) if checksum(page, offset, &image) == crc => Ok((page, image)),
            _ => Err(self.unreadable(corrupt_record(ordinal))),
        }
    }

    fn unreadable(&self, source: io::Error) -> wallaby_pages::Error {
        wallaby_pages::Error::Io {
            what: "read",
            file: self.path.clone(),
            source,
        }
    }
}

fn no_hashes(dir: &Path) -> Result<SpooledBytes, Error> {
    let path = Scratch::name(dir)?.path().to_owned();
    Ok(SpooledBytes::new(path, HASHES_MEMORY_BYTES_MAX))
}

fn corrupt_record(ordinal: u32) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("record {ordinal} is corrupt"),
    )
}

/// A finalized spool, with all pages needed to turn the local database into a verified snapshot.
#[derive(Debug)]
pub struct Spool {
    pages: IncomingPages,
    manifest: Manifest,
}

impl Spool {
    /// Describes the database that the pages produce.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    pub(crate) fn path(&self) -> &Path {
        &self.pages.path
    }

    /// Opens the spool of an interrupted installation, if any.
    pub fn pending(dir: &Path) -> Result<Option<Self>, Error> {
        let path = dir.join(INSTALLING);
        let pages = match IncomingPages::read_only(&path) {
            Err(Error::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                return Ok(None);
            }
            read => read?,
        };
        let page_size = pages.page_size;
        let corrupt = |what: String| Error::Corrupt {
            what,
            file: path.clone(),
            advice: REBUILD,
        };
        let manifest = pages
            .manifest()
            .map_err(|error| corrupt(error.to_string()))?;
        if manifest.page_size != page_size {
            return Err(corrupt(
                "header and manifest have different page sizes".to_owned(),
            ));
        }
        Ok(Some(Self { pages, manifest }))
    }

    /// The size of the pages as frames of the WAL.
    pub fn wal_bytes(&self) -> u64 {
        self.pages.len() as u64 * wallaby_wal::format::frame_bytes(self.pages.page_size)
    }

    /// Whether the spool has no pages, because the database already matches the snapshot.
    pub fn is_empty(&self) -> bool {
        self.pages.len() == 0
    }

    /// Iterates in order over the pages that are within the snapshot's page count.
    pub fn pages(
        &self,
    ) -> impl Iterator<Item = Result<PageImage<'static>, wallaby_pages::Error>> + '_ {
        let count = self.manifest.page_count;
        self.pages
            .index
            .iter()
            .filter(move |(page, _)| count.contains(*page))
            .map(|(page, ordinal)| {
                let image = self.pages.read(page, ordinal)?;
                tracing::trace!(page = page.number(), "installing a received page");
                Ok((page, Cow::Owned(image)))
            })
    }

    /// Writes the pages to the main file in `dir`, and consumes the spool. Both together grow by at
    /// most `step_bytes`. Blocks.
    pub(crate) fn install(
        self,
        installation: &mut Installation,
        dir: &Path,
        step_bytes: u64,
    ) -> Result<(), Error> {
        let Self { pages, manifest } = self;
        write_durably(dir, INSTALLING_MANIFEST, &manifest.encode())?;
        installation.resize(manifest.page_count)?;
        let step = step_bytes / u64::from(pages.page_size.bytes());
        let step = u32::try_from(step).unwrap_or(u32::MAX).max(1);
        let mut end = pages.index.len();
        while end > 0 {
            let start = end.saturating_sub(step);
            for ordinal in start..end {
                let (page, image) = pages.record(ordinal)?;
                // An earlier transfer may have sent the page before the database shrank.
                if manifest.page_count.contains(page) {
                    tracing::trace!(page = page.number(), "installing a received page");
                    installation.write(page, image)?;
                }
            }
            if !wallaby_mutants::is(Bug::SpoolTruncatedBeforeSync) {
                installation.sync()?;
            }
            pages.truncate(start)?;
            end = start;
        }
        Ok(())
    }
}

impl IncomingPages {
    /// Frees the records from `ordinal` on. If a crash brings them back, they are copied again.
    fn truncate(&self, ordinal: u32) -> Result<(), Error> {
        let bytes = record_offset(ordinal, self.page_size);
        let truncate = || File::options().write(true).open(&self.path)?.set_len(bytes);
        disk_call(DiskTarget::Temporary, truncate)
            .map_err(Error::io(format!("truncate {}", self.path.display())))
    }

    /// Reads the manifest of a complete spool. Once its consumption has begun, only the database
    /// hash can tell a lost record from an installed one.
    ///
    /// # Errors
    ///
    /// [`TrailerError`] if the spool is incomplete or corrupt.
    pub fn manifest(&self) -> Result<Manifest, TrailerError> {
        self.trailer().or_else(|error| {
            match fs::read(self.path.with_file_name(INSTALLING_MANIFEST)) {
                Ok(saved) if self.path.ends_with(INSTALLING) => Ok(Manifest::decode(&saved)?),
                _ => Err(error),
            }
        })
    }

    fn trailer(&self) -> Result<Manifest, TrailerError> {
        let offset = self.file_bytes();
        let mut head = [0; 8];
        let truncated = TrailerError::Missing;
        self.file
            .read_exact_at(&mut head, offset)
            .map_err(truncated)?;
        let [0, 0, 0, 0, l0, l1, l2, l3] = head else {
            return Err(TrailerError::CorruptRecord);
        };
        let length = u32::from_le_bytes([l0, l1, l2, l3]);
        if length > MANIFEST_BYTES_MAX {
            return Err(TrailerError::InvalidLength);
        }
        let mut manifest = vec![0; length as usize];
        self.file
            .read_exact_at(&mut manifest, offset + 8)
            .map_err(truncated)?;
        Ok(Manifest::decode(&manifest)?)
    }
}

/// Why the header of a spool file is invalid.
#[derive(Debug, thiserror::Error)]
pub enum HeaderError {
    /// The file does not begin like a spool.
    #[error("not a snapshot spool file")]
    BadMagic,
    /// SQLite has no such page size.
    #[error("invalid page size")]
    InvalidPageSize,
    /// The header differs from the one that this transfer wrote.
    #[error("the page size in the header has changed")]
    PageSizeChanged,
    /// The header cannot be read in full.
    #[error("truncated header: {0}")]
    Truncated(#[source] io::Error),
    /// The file has this other format version.
    #[error("unsupported version {0}; expected {VERSION}")]
    UnsupportedVersion(u32),
}

/// Why a spool file has no valid trailer.
#[derive(Debug, thiserror::Error)]
pub enum TrailerError {
    /// An invalid page record is at the offset where the trailer should start.
    #[error("corrupt page record")]
    CorruptRecord,
    /// The manifest length exceeds the limit.
    #[error("invalid manifest length")]
    InvalidLength,
    /// The manifest could not be decoded.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    /// The trailer could not be read, typically because the transfer is incomplete.
    #[error("the manifest is missing: {0}")]
    Missing(#[source] io::Error),
}

fn header(page_size: PageSize) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[..8].copy_from_slice(&MAGIC);
    header[8..12].copy_from_slice(&VERSION.to_le_bytes());
    header[12..].copy_from_slice(&page_size.bytes().to_le_bytes());
    header
}

fn read_header(file: &File) -> Result<PageSize, HeaderError> {
    let mut found = [0; HEADER_BYTES];
    file.read_exact_at(&mut found, 0)
        .map_err(HeaderError::Truncated)?;
    let [m @ .., v0, v1, v2, v3, s0, s1, s2, s3] = found;
    if m != MAGIC {
        return Err(HeaderError::BadMagic);
    }
    let version = u32::from_le_bytes([v0, v1, v2, v3]);
    if !matches!(version, INCOMPLETE_VERSION | VERSION) {
        return Err(HeaderError::UnsupportedVersion(version));
    }
    PageSize::new(u32::from_le_bytes([s0, s1, s2, s3])).ok_or(HeaderError::InvalidPageSize)
}

fn record_offset(ordinal: u32, page_size: PageSize) -> u64 {
    let record = RECORD_HEAD_BYTES as u64 + u64::from(page_size.bytes());
    HEADER_BYTES as u64 + u64::from(ordinal) * record
}

fn checksum(page: PageNumber, offset: u64, image: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&page.number().to_le_bytes());
    hasher.update(&offset.to_le_bytes());
    hasher.update(image);
    hasher.finalize()
}

fn parse_head(record: &[u8]) -> (Option<PageNumber>, u32) {
    let word = |offset: usize| {
        let bytes = record[offset..offset + 4].try_into();
        u32::from_le_bytes(bytes.expect("4 bytes"))
    };
    (PageNumber::new(word(0)), word(4))
}

/// Deletes the complete spool in `dir`, if any. A checkpoint record must cover it. Blocks.
pub(crate) fn remove_installed(dir: &Path) -> Result<(), Error> {
    let directory = Directory::new(dir);
    let remove = |name| match fs::remove_file(dir.join(name)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        // A consumed spool that outlived its manifest would count as corrupt.
        removed => removed.and_then(|()| directory.sync()),
    };
    let mut names = [INSTALLING, INSTALLING_MANIFEST].into_iter();
    disk_call(DiskTarget::Directory, || names.try_for_each(remove))
        .map_err(Error::io("remove the installed snapshot"))
}

/// Deletes the scratch files that a crash left behind.
pub(crate) fn remove_scratch_files(dir: &Path) -> Result<(), Error> {
    let context = || format!("clean {}", dir.display());
    for entry in fs::read_dir(dir).map_err(Error::io(context()))? {
        let entry = entry.map_err(Error::io(context()))?;
        if is_scratch_file(&entry.file_name().to_string_lossy()) {
            fs::remove_file(entry.path()).map_err(Error::io(context()))?;
        }
    }
    Ok(())
}

/// The file name of a complete spool.
pub const INSTALLING: &str = "installing";
pub(crate) const INSTALLING_MANIFEST: &str = "installing-manifest";
/// The file name of a spool that is still being received.
pub const INCOMING: &str = "incoming-pages";
const MAGIC: [u8; 8] = [0x8e, b'W', b'L', b'B', b'S', b'P', b'\n', 0x1a];
const VERSION: u32 = 3;
const INCOMPLETE_VERSION: u32 = 2;
const HEADER_BYTES: usize = 16;
const RECORD_HEAD_BYTES: usize = 8;
const HASH_BYTES: u64 = 16;
const HASHES_MEMORY_BYTES_MAX: usize = 64 << 10;
const MANIFEST_BYTES_MAX: u32 = 2 << 20;

#[cfg(test)]
mod tests;
