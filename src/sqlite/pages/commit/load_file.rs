//! A SQLite file whose pages replace those of the database.
//!
//! SQLite takes the size of a database from its header, and ignores the rest of the file. A load
//! can therefore append its pages in any number of commits while every reader sees the old
//! database. These *trailing pages* become part of the database when a last commit, the *switch*,
//! replaces page 1. Cutting them off gives the old database, byte for byte.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use wallaby_wal::{PageCount, PageNumber, PageSize};

use crate::capture::word;

/// The size of the database according to its page 1, in a file of `file_page_count` pages.
#[must_use]
pub fn header_page_count(first_page: &[u8], file_page_count: PageCount) -> PageCount {
    let count = word(first_page, PAGE_COUNT);
    if count > 0 && word(first_page, CHANGE_COUNTER) == word(first_page, VALID_FOR) {
        PageCount(count).min(file_page_count)
    } else {
        file_page_count
    }
}

/// The source of a load. Its methods block on the disk.
#[derive(Debug)]
pub struct LoadFile {
    file: File,
    page_size: PageSize,
    page_count: PageCount,
    first_page: Vec<u8>,
}

impl LoadFile {
    /// Opens a valid database with pages of `page_size`. `old_first_page` is page 1 of the database
    /// that it replaces, unless that page is corrupt.
    ///
    /// # Errors
    ///
    /// The file cannot be read.
    pub fn open(
        path: &Path,
        page_size: PageSize,
        old_first_page: Option<&[u8]>,
    ) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        let mut first_page = vec![0; page_size.len()];
        file.read_exact_at(&mut first_page, 0)?;
        let file_pages = file.metadata()?.len() / u64::from(page_size.bytes());
        let file_page_count = PageCount(file_pages.try_into().unwrap_or(u32::MAX));
        let page_count = header_page_count(&first_page, file_page_count);
        // Connections reload their schema only if the cookie changes.
        let cookie = match old_first_page {
            // A database with cookie 0 has never had a schema, so any other value is a change. Keep
            // the file's own cookie, so that a restore into a new database has the same hash as the
            // archive.
            Some(old) if word(old, SCHEMA_COOKIE) == 0 => word(&first_page, SCHEMA_COOKIE).max(1),
            Some(old) => word(old, SCHEMA_COOKIE).wrapping_add(1),
            None => u32::from_be_bytes(crate::vfs::ffi::randomness()),
        };
        let fields = [
            (PAGE_COUNT, page_count.0),
            (SCHEMA_COOKIE, cookie),
            (VALID_FOR, word(&first_page, CHANGE_COUNTER)),
        ];
        for (offset, value) in fields {
            first_page[offset..offset + 4].copy_from_slice(&value.to_be_bytes());
        }
        first_page[FORMAT_VERSIONS..][..2].fill(WAL_MODE);
        Ok(Self {
            file,
            page_size,
            page_count,
            first_page,
        })
    }

    /// The size of the loaded database.
    #[must_use]
    pub const fn page_count(&self) -> PageCount {
        self.page_count
    }

    /// The page numbers from `start + 1` to `end` inclusive, except for the lock-byte page.
    pub fn pages_between(
        &self,
        start: PageCount,
        end: PageCount,
    ) -> impl Iterator<Item = PageNumber> + use<> {
        let lock_byte_page = self.page_size.lock_byte_page();
        let pages = (start.0..end.0).filter_map(|before| PageNumber::new(before + 1));
        pages.filter(move |page| *page != lock_byte_page)
    }

    /// Reads a page as the loaded database has it. `image` must be one page long.
    ///
    /// # Errors
    ///
    /// The file cannot be read.
    pub fn read(&self, page: PageNumber, image: &mut [u8]) -> io::Result<()> {
        if page == PageNumber::FIRST {
            image.copy_from_slice(&self.first_page);
            return Ok(());
        }
        self.file.read_exact_at(image, page.offset(self.page_size))
    }

    /// Frees the disk space of [`Self::pages_between`], which must not be read again.
    pub fn discard(&self, start: PageCount, end: PageCount) {
        let range = start.file_bytes(self.page_size)..end.file_bytes(self.page_size);
        wallaby_platform::punch_hole(&self.file, range);
    }
}

// Offsets in page 1 (SQLite: "Database File Format", section 1.3).
const FORMAT_VERSIONS: usize = 18;
const CHANGE_COUNTER: usize = 24;
const PAGE_COUNT: usize = 28;
const SCHEMA_COOKIE: usize = 40;
const VALID_FOR: usize = 92;
const WAL_MODE: u8 = 2;
