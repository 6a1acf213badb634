//! Decoder for the first 100 bytes of a database (SQLite file format, "The Database Header").

use wallaby_sql::MAGIC;
use wallaby_wal::{PageCount, PageNumber, PageSize};

use super::{HeaderError, u16_at, u32_at};

/// The text encoding of a database.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Encoding {
    /// UTF-16, big-endian.
    Utf16Be,
    /// UTF-16, little-endian.
    Utf16Le,
    /// UTF-8.
    #[default]
    Utf8,
}

/// The decoded database header.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct DatabaseHeader {
    /// The size of a page.
    pub page_size: PageSize,
    /// The file format write version: 1 for rollback journal, 2 for WAL.
    pub write_version: u8,
    /// The file format read version: 1 for rollback journal, 2 for WAL.
    pub read_version: u8,
    /// Bytes at the end of each page that SQLite does not use.
    pub reserved: u8,
    /// The file change counter, which is not incremented for every transaction in WAL mode.
    pub change_counter: u32,
    /// The database size in pages.
    pub page_count: PageCount,
    /// The first trunk page of the freelist.
    pub freelist: Option<PageNumber>,
    /// The number of freelist pages, including trunk pages.
    pub free_pages: u32,
    /// Incremented on each schema change.
    pub schema_cookie: u32,
    /// The schema format number, 4 in current SQLite versions.
    pub schema_format: u32,
    /// The largest root page. Non-zero if the database has pointer-map pages (auto-vacuum).
    pub largest_root: u32,
    /// The text encoding; `None` if the value is unknown or the database has no schema yet.
    pub encoding: Option<Encoding>,
    /// `PRAGMA user_version`.
    pub user_version: u32,
    /// `PRAGMA application_id`.
    pub application_id: u32,
    /// The value of the change counter for which `page_count` is valid.
    pub valid_for: u32,
    /// The version number of the SQLite library that last wrote the file.
    pub sqlite_version: u32,
}

impl DatabaseHeader {
    /// Decodes the header at the start of page 1.
    ///
    /// # Errors
    ///
    /// Fails if the header is truncated, or if its header string, page size or reserved size is
    /// invalid.
    pub fn parse(page: &[u8]) -> Result<Self, HeaderError> {
        let Some(head) = page.first_chunk::<HEADER_BYTES>() else {
            return Err(HeaderError::TooShort);
        };
        if !head.starts_with(MAGIC) {
            return Err(HeaderError::InvalidMagic);
        }
        let word = |offset| u32_at(head, offset).unwrap_or_default();
        let stored = u16_at(head, 16).unwrap_or_default();
        let page_bytes = if stored == 1 {
            65536
        } else {
            u32::from(stored)
        };
        let page_size = PageSize::new(page_bytes).ok_or(HeaderError::InvalidPageSize)?;
        let reserved = head[20];
        if page_size.len() - usize::from(reserved) < USABLE_MIN {
            return Err(HeaderError::TooManyReservedBytes);
        }
        Ok(Self {
            page_size,
            write_version: head[18],
            read_version: head[19],
            reserved,
            change_counter: word(24),
            page_count: PageCount(word(28)),
            freelist: PageNumber::new(word(32)),
            free_pages: word(36),
            schema_cookie: word(40),
            schema_format: word(44),
            largest_root: word(52),
            encoding: match word(56) {
                1 => Some(Encoding::Utf8),
                2 => Some(Encoding::Utf16Le),
                3 => Some(Encoding::Utf16Be),
                _ => None,
            },
            user_version: word(60),
            application_id: word(68),
            valid_for: word(92),
            sqlite_version: word(96),
        })
    }

    /// The usable size of each page in bytes.
    #[must_use]
    pub fn usable(&self) -> usize {
        super::usable(self.page_size, self.reserved)
    }

    /// Whether `page` is a pointer-map page. Auto-vacuum databases have them at fixed intervals.
    #[must_use]
    pub fn is_pointer_map(&self, page: PageNumber) -> bool {
        if self.largest_root == 0 || page.number() < 2 {
            return false;
        }
        let stride = u32::try_from(self.usable() / 5).unwrap_or(u32::MAX) + 1;
        let first = (page.number() - 2) / stride * stride + 2;
        let lock = self.page_size.lock_byte_page().number();
        // A pointer-map page that would coincide with the lock-byte page moves to the next page.
        page.number() == if first == lock { first + 1 } else { first }
    }
}

/// The size of the header in bytes.
pub(super) const HEADER_BYTES: usize = 100;
/// SQLite rejects a database with fewer usable bytes per page.
const USABLE_MIN: usize = 480;
