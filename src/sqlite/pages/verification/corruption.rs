//! Types that describe corrupt pages, as detected by [`PageCheck`](crate::PageCheck).

use wallaby_wal::{PageHash, PageNumber};

/// The location of a page image on disk.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum PageLocation {
    /// In a WAL frame.
    Frame {
        /// The frame number, counted from 1.
        frame: u32,
        /// The page that the frame holds.
        page: PageNumber,
    },
    /// In the main file.
    Main(PageNumber),
}

impl PageLocation {
    /// Returns the page number.
    #[must_use]
    pub const fn page(self) -> PageNumber {
        match self {
            Self::Frame { page, .. } | Self::Main(page) => page,
        }
    }
}

/// A page image that cannot be read or does not match its expected hash.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct CorruptPage {
    /// The location of the corrupt image.
    pub location: PageLocation,
    /// The hash of the correct image.
    pub expected: PageHash,
}

/// The repair state of a page location.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum RepairState {
    /// The last attempt to obtain a good image failed. The repair will be retried.
    Failed,
    /// The page is corrupt and a repair is in progress.
    InProgress,
    /// The page is not known to be corrupt.
    Healthy,
}
