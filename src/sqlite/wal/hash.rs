//! Page hashes and the database hash, a 128-bit fingerprint of all pages.
//!
//! Each page is hashed together with its page number by a non-linear function (xxh3-128), and the
//! database hash is the sum of the page hashes modulo 2^128. The sum can be updated incrementally
//! as pages change. Linear checksums would be unsafe here: with CRCs, identical corruption at the
//! same offset of two pages cancels out.

use std::fmt;

use wallaby_mutants::Bug;
use xxhash_rust::xxh3::xxh3_128_with_seed;

use super::page::PageNumber;

/// The hash of a page image, seeded with the page number.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct PageHash(pub u128);

impl PageHash {
    /// Hashes a page image.
    #[must_use]
    pub fn of(page: PageNumber, image: &[u8]) -> Self {
        if wallaby_mutants::is(Bug::HashOfChecksums) {
            return Self(crc32fast::hash(image).into());
        }
        Self(xxh3_128_with_seed(image, u64::from(page.number())))
    }
}

/// The sum of the hashes of all pages; zero for a database without pages.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct DatabaseHash(pub u128);

impl DatabaseHash {
    /// Returns this hash with a page added.
    #[must_use]
    pub fn with(self, page: PageHash) -> Self {
        if wallaby_mutants::is(Bug::HashOfChecksums) {
            return Self(self.0 ^ page.0);
        }
        Self(self.0.wrapping_add(page.0))
    }

    /// Returns this hash with a page removed.
    #[must_use]
    pub fn without(self, page: PageHash) -> Self {
        if wallaby_mutants::is(Bug::HashOfChecksums) {
            return Self(self.0 ^ page.0);
        }
        Self(self.0.wrapping_sub(page.0))
    }
}

impl fmt::Display for DatabaseHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}
