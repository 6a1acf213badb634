//! The hash of every page, kept in memory and persisted in the hash file.
//!
//! The database hash is updated by subtracting a page's old hash and adding its new one, so the
//! cost of a change does not depend on the database size. The hash file is updated in place, so a
//! checkpoint writes only the regions that changed since the previous one.
//!
//! The hash file, `pages.hash` (little-endian):
//!
//! | Offset | Size | Field     | Meaning                                        |
//! |-------:|-----:|-----------|------------------------------------------------|
//! |      0 |    4 | magic     | `WBPH`                                         |
//! |      4 |    4 | version   | 1                                              |
//! |      8 |    4 | page size | bytes                                          |
//! |     12 |    4 | reserved  | zero                                           |
//! |   16 n |   16 | hash      | of page n; zero for the lock-byte page         |
//!
//! The file has no checksum, because after a crash any of its entries may be newer than the
//! checkpoint record. Redo recomputes those entries and then verifies the whole table by its sum.

use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use wallaby_wal::{DatabaseHash, PageCount, PageHash, PageNumber, PageSize};

use crate::disk::calls::{DiskTarget, disk_call};
use crate::error::Error;
use crate::verification::hash_table::HashTable;

const FILE_NAME: &str = "pages.hash";
const MAGIC: [u8; 4] = *b"WBPH";
const VERSION: u32 = 1;
const ENTRY_BYTES: usize = 16;
/// The maximum number of entries read or written at once.
const RUN_ENTRIES_MAX: usize = 65_536;
/// Changed entries that are less than a disk block apart are saved with one write.
const GAP_ENTRIES_MAX: usize = 4096 / ENTRY_BYTES;

/// The hashes of all pages of one database.
#[derive(Clone, Debug)]
pub struct PageHashes {
    page_size: PageSize,
    hashes: HashTable,
    /// A dirty bitmap: one bit per page whose hash is not in the hash file yet.
    changed: Vec<u64>,
    /// The dirty bits handed to the last draft, which may not be saved yet.
    drafted: Vec<u64>,
    /// Whether the last draft has been saved. Shared with that draft.
    is_saved: Arc<AtomicBool>,
    sum: DatabaseHash,
}

impl PageHashes {
    /// The name of the hash file in the data directory.
    pub const FILE_NAME: &'static str = FILE_NAME;

    /// Creates an empty table.
    #[must_use]
    pub fn new(page_size: PageSize) -> Self {
        Self {
            page_size,
            hashes: HashTable::new(),
            changed: Vec::new(),
            drafted: Vec::new(),
            is_saved: Arc::default(),
            sum: DatabaseHash(0),
        }
    }

    /// Returns the page size of the database.
    #[must_use]
    pub const fn page_size(&self) -> PageSize {
        self.page_size
    }

    /// Returns the database size in pages.
    #[must_use]
    pub fn page_count(&self) -> PageCount {
        PageCount(u32::try_from(self.hashes.len()).expect("resized by a PageCount"))
    }

    /// Returns the database hash, which is the sum of all page hashes.
    #[must_use]
    pub const fn sum(&self) -> DatabaseHash {
        self.sum
    }

    /// Returns the hash of a page, or `None` beyond the page count.
    #[must_use]
    pub fn get(&self, page: PageNumber) -> Option<PageHash> {
        self.hashes.get(index_of(page))
    }

    /// Returns a copy-on-write snapshot of the hashes.
    pub(crate) fn freeze(&self) -> HashTable {
        self.hashes.clone()
    }

    /// Computes the database hash after resizing to `page_count` and replacing `pages`, without
    /// modifying the table.
    ///
    /// The pages must be ascending and within the page count.
    pub(crate) fn preview(
        &self,
        page_count: PageCount,
        pages: impl Iterator<Item = (PageNumber, PageHash)>,
    ) -> DatabaseHash {
        let mut sum = self.sum;
        for cut in self.hashes.iter_from(page_count.0 as usize) {
            sum = sum.without(cut);
        }
        for (page, hash) in pages {
            sum = sum.with(hash).without(self.get(page).unwrap_or_default());
        }
        sum
    }

    /// Truncates the table to the page count, or extends it with zero hashes.
    pub fn resize(&mut self, page_count: PageCount) {
        let pages = page_count.0 as usize;
        for cut in self.hashes.iter_from(pages) {
            self.sum = self.sum.without(cut);
        }
        let old = self.hashes.len();
        self.hashes.resize(pages);
        self.changed.resize(pages.div_ceil(64), 0);
        for added in old..pages {
            self.mark(added);
        }
    }

    /// Replaces the hash of a page. Does nothing if the page exceeds the page count.
    pub fn replace(&mut self, page: PageNumber, hash: PageHash) {
        let index = index_of(page);
        if let Some(old) = self.hashes.get(index) {
            self.sum = self.sum.without(old).with(hash);
            self.hashes.set(index, hash);
            self.mark(index);
        }
    }

    /// Recomputes the database hash from all entries.
    pub fn recompute_sum(&mut self) {
        self.sum = self
            .hashes
            .iter_from(0)
            .fold(DatabaseHash(0), DatabaseHash::with);
    }

    /// Reads the hash file in a data directory. Missing entries are zero and extra ones are
    /// ignored.
    pub(crate) fn load(
        dir: &Path,
        page_size: PageSize,
        page_count: PageCount,
    ) -> Result<Self, Error> {
        Self::read(&path_in(dir), Some(page_size), page_count)
    }

    /// Like `load`, but returns all zeros if the file is missing, corrupt or of an unknown version.
    /// The table can be rebuilt, and is always verified against the checkpoint record's hash. Other
    /// I/O errors are returned.
    pub(crate) fn load_or_new(
        dir: &Path,
        page_size: PageSize,
        page_count: PageCount,
    ) -> Result<Self, Error> {
        let error = match Self::load(dir, page_size, page_count) {
            Err(error @ (Error::Corrupt { .. } | Error::Unsupported { .. })) => error,
            Err(Error::Io { source, what, file }) if source.kind() == io::ErrorKind::NotFound => {
                Error::Io { what, file, source }
            }
            loaded => return loaded,
        };
        tracing::error!(%error, "cannot read the page hashes");
        let mut hashes = Self::new(page_size);
        hashes.resize(page_count);
        Ok(hashes)
    }

    /// Reads a hash file. Missing entries are zero and extra ones are ignored. If `page_size` is
    /// `None`, the file's own page size is used.
    ///
    /// # Errors
    ///
    /// Returns `Corrupt` for an invalid header or a different page size, `Unsupported` for an
    /// unknown version, and `Io` if the file cannot be read.
    pub fn read(
        path: &Path,
        page_size: Option<PageSize>,
        page_count: PageCount,
    ) -> Result<Self, Error> {
        let mut file = File::open(path).map_err(|e| Error::io("open", path, e))?;
        let page_size = check_header(&mut file, path, page_size)?;
        let mut hashes = HashTable::new();
        let mut bytes = Vec::new();
        let mut left = u64::from(page_count.0) * ENTRY_BYTES as u64;
        while left > 0 {
            bytes.clear();
            let chunk = left.min((RUN_ENTRIES_MAX * ENTRY_BYTES) as u64);
            let read = (&mut file)
                .take(chunk)
                .read_to_end(&mut bytes)
                .map_err(|e| Error::io("read", path, e))?;
            for bytes in bytes.as_chunks::<ENTRY_BYTES>().0 {
                hashes.push(entry(bytes));
            }
            if (read as u64) < chunk {
                break;
            }
            left -= chunk;
        }
        let mut table = Self {
            hashes,
            ..Self::new(page_size)
        };
        table.changed.resize(table.hashes.len().div_ceil(64), 0);
        table.resize(page_count);
        table.recompute_sum();
        Ok(table)
    }

    /// Checks that the hash file adds up to `expected`, without holding it in memory.
    pub(crate) fn verify_file(
        dir: &Path,
        page_size: PageSize,
        page_count: PageCount,
        expected: DatabaseHash,
    ) -> Result<(), Error> {
        let path = path_in(dir);
        let mut file = File::open(&path).map_err(|e| Error::io("open", &path, e))?;
        check_header(&mut file, &path, Some(page_size))?;
        let mut reader = io::BufReader::new(file);
        let mut sum = DatabaseHash(0);
        let mut bytes = [0; ENTRY_BYTES];
        for _ in 0..page_count.0 {
            let read = reader.read_exact(&mut bytes);
            read.map_err(|e| Error::io("read", &path, e))?;
            sum = sum.with(entry(&bytes));
        }
        let mismatch = || Error::corrupt("the page hashes do not add up", &path, 0);
        (sum == expected).then_some(()).ok_or_else(mismatch)
    }

    /// Makes the next save write every entry.
    pub(crate) fn mark_all(&mut self) {
        (0..self.hashes.len()).for_each(|index| self.mark(index));
    }

    /// Returns a copy that another thread can save while this table keeps changing. Drafts must be
    /// saved in creation order. The dirty entries of an unsaved draft carry over to the next one.
    pub(crate) fn draft(&mut self) -> Self {
        if !self.is_saved.load(Ordering::Acquire) {
            for (changed, drafted) in self.changed.iter_mut().zip(&self.drafted) {
                *changed |= drafted;
            }
        }
        self.is_saved = Arc::default();
        let draft = self.clone();
        let none = vec![0; self.changed.len()];
        self.drafted = std::mem::replace(&mut self.changed, none);
        draft
    }

    /// Writes the dirty entries to the hash file and syncs it.
    pub(crate) fn save(&mut self, dir: &Path) -> Result<(), Error> {
        let path = path_in(dir);
        self.write(&path)
            .map_err(|e| Error::io("write", &path, e))?;
        self.changed.fill(0);
        self.is_saved.store(true, Ordering::Release);
        Ok(())
    }

    fn write(&self, path: &Path) -> io::Result<()> {
        let file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .mode(0o600)
            .open(path)?;
        file.write_all_at(&header(self.page_size), 0)?;
        let mut bytes = Vec::new();
        let mut index = 0;
        while let Some(first) = self.next_changed(index) {
            index = first + 1;
            while let Some(next) = self.next_changed(index)
                && next - index < GAP_ENTRIES_MAX
                && next - first < RUN_ENTRIES_MAX
            {
                index = next + 1;
            }
            bytes.clear();
            for entry in first..index {
                let hash = self.hashes.get(entry).unwrap_or_default();
                bytes.extend_from_slice(&hash.0.to_le_bytes());
            }
            let offset = ((first + 1) * ENTRY_BYTES) as u64;
            disk_call(DiskTarget::Checkpoint, || file.write_all_at(&bytes, offset))?;
        }
        disk_call(DiskTarget::Checkpoint, || file.sync_all())
    }

    fn next_changed(&self, from: usize) -> Option<usize> {
        let mut index = from;
        while index < self.hashes.len() {
            if self.changed[index / 64] >> (index % 64) == 0 {
                index = (index / 64 + 1) * 64;
            } else if self.is_changed(index) {
                return Some(index);
            } else {
                index += 1;
            }
        }
        None
    }

    fn is_changed(&self, index: usize) -> bool {
        self.changed[index / 64] >> (index % 64) & 1 == 1
    }

    fn mark(&mut self, index: usize) {
        self.changed[index / 64] |= 1 << (index % 64);
    }
}

fn path_in(dir: &Path) -> PathBuf {
    dir.join(FILE_NAME)
}

const fn index_of(page: PageNumber) -> usize {
    page.number() as usize - 1
}

const fn entry(bytes: &[u8; ENTRY_BYTES]) -> PageHash {
    PageHash(u128::from_le_bytes(*bytes))
}

fn header(page_size: PageSize) -> [u8; ENTRY_BYTES] {
    let mut header = [0; ENTRY_BYTES];
    header[0..4].copy_from_slice(&MAGIC);
    header[4..8].copy_from_slice(&VERSION.to_le_bytes());
    header[8..12].copy_from_slice(&page_size.bytes().to_le_bytes());
    header
}

/// Validates the header and returns its page size, which must equal `expected` if that is given.
fn check_header(
    file: &mut File,
    path: &Path,
    expected: Option<PageSize>,
) -> Result<PageSize, Error> {
    let mut found = [0; ENTRY_BYTES];
    file.read_exact(&mut found)
        .map_err(|_| Error::corrupt("truncated header", path, 0))?;
    let word = |offset: usize| {
        let [a, b, c, d] = [0, 1, 2, 3].map(|byte| found[offset + byte]);
        u32::from_le_bytes([a, b, c, d])
    };
    if found[0..4] != MAGIC {
        return Err(Error::corrupt("not a page hash file", path, 0));
    }
    let version = word(4);
    if version != VERSION {
        return Err(Error::Unsupported {
            file: path.to_owned(),
            version,
        });
    }
    let mismatch = || Error::corrupt("unexpected page size", path, 8);
    let named = PageSize::new(word(8)).ok_or_else(mismatch)?;
    if found != header(expected.unwrap_or(named)) {
        return Err(mismatch());
    }
    Ok(named)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(number: u32) -> PageNumber {
        PageNumber::new(number).unwrap()
    }

    #[test]
    fn shrink_removes_truncated_pages_from_sum() {
        let mut hashes = PageHashes::new(PageSize::DEFAULT);
        hashes.resize(PageCount(200));
        for number in 1..=200 {
            hashes.replace(page(number), PageHash(u128::from(number) << 100));
        }
        let preview = hashes.preview(PageCount(2), std::iter::once((page(2), PageHash(9))));
        hashes.resize(PageCount(2));
        hashes.replace(page(2), PageHash(9));
        assert_eq!(hashes.sum(), DatabaseHash(9 + (1 << 100)));
        assert_eq!(preview, hashes.sum());
    }
}
