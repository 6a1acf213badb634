//! Distinct types for page numbers, page counts and page sizes, so they cannot be confused.

use std::fmt;

/// Whether the schema in the first page of a database is a leaf without cells.
#[must_use]
pub fn has_empty_schema(page: &[u8]) -> bool {
    matches!(page.get(100..105), Some([0x0d, _, _, 0, 0]))
}

/// The number of a page, counted from 1 as SQLite does.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct PageNumber(u32);

impl PageNumber {
    /// Page 1: the database header and the schema's root.
    pub const FIRST: Self = Self(1);

    /// Creates a page number. Returns `None` for 0, which SQLite uses for "no page".
    #[must_use]
    pub const fn new(number: u32) -> Option<Self> {
        if number == 0 {
            None
        } else {
            Some(Self(number))
        }
    }

    /// Returns the page number, which is at least 1.
    #[must_use]
    pub const fn number(self) -> u32 {
        self.0
    }

    /// Returns the byte offset of the page in the main database file.
    #[must_use]
    pub const fn offset(self, size: PageSize) -> u64 {
        (self.0 as u64 - 1) * size.0 as u64
    }
}

impl fmt::Display for PageNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The size of a database in pages.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct PageCount(pub u32);

impl PageCount {
    /// Returns whether the page exists in a database of this size.
    #[must_use]
    pub const fn contains(self, page: PageNumber) -> bool {
        page.0 <= self.0
    }

    /// Returns the size of the main database file in bytes.
    #[must_use]
    pub const fn file_bytes(self, size: PageSize) -> u64 {
        self.0 as u64 * size.0 as u64
    }
}

impl fmt::Display for PageCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The size of a page in bytes: a power of two from 512 to 65536.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct PageSize(u32);

impl PageSize {
    /// The default for new databases, the same as SQLite's.
    pub const DEFAULT: Self = Self(4096);

    /// Creates a page size. Returns `None` if SQLite does not support the size.
    #[must_use]
    pub const fn new(bytes: u32) -> Option<Self> {
        if bytes.is_power_of_two() && bytes >= 512 && bytes <= 65536 {
            Some(Self(bytes))
        } else {
            None
        }
    }

    /// Returns the size in bytes.
    #[must_use]
    pub const fn bytes(self) -> u32 {
        self.0
    }

    /// Returns the size in bytes as a buffer length.
    #[must_use]
    pub const fn len(self) -> usize {
        self.0 as usize
    }

    /// Always returns `false`, because a page has at least 512 bytes.
    #[must_use]
    pub const fn is_empty(self) -> bool {
        false
    }

    /// The page that holds SQLite's lock bytes (offset 1 GiB). SQLite never writes it, so it is
    /// neither captured nor hashed ("The Lock-Byte Page" in the database file format).
    #[must_use]
    pub const fn lock_byte_page(self) -> PageNumber {
        PageNumber(0x4000_0000 / self.0 + 1)
    }
}

impl fmt::Display for PageSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
