//! Decoder for the contents of a SQLite database: header, b-trees, cells, records and freelist.
//!
//! These are pure functions over bytes that follow sections 1 and 2 of SQLite's "Database File
//! Format". No input causes a panic, an infinite loop or an allocation larger than the input.
//! Corruption yields an error with its location, and decoding continues with the remaining data.

mod btree;
mod error;
mod header;
mod map;
mod payload;

use wallaby_wal::{PageCount, PageNumber, PageSize};

pub use btree::{BtreeKind, BtreePage, Cell};
pub use error::{
    DatabaseError, HeaderError, PageError, PageErrorKind, PayloadError, ReadError, RecordError,
};
pub use header::{DatabaseHeader, Encoding};
pub use map::{Map, Problem, Role, Tree, map};
pub use payload::{Column, columns, whole_payload};

/// A source of database pages.
pub trait Pages {
    /// The size of each page.
    fn page_size(&self) -> PageSize;
    /// The number of pages.
    fn page_count(&self) -> PageCount;
    /// Reads the image of a page, which is exactly one page long.
    ///
    /// # Errors
    ///
    /// Fails if the page is beyond the end of its file or the file cannot be read.
    fn page(&self, page: PageNumber) -> Result<Vec<u8>, ReadError>;
}

/// Returns the usable size of a page in bytes, excluding the space reserved for extensions.
#[must_use]
pub fn usable(page_size: PageSize, reserved: u8) -> usize {
    page_size.len() - usize::from(reserved)
}

fn u16_at(bytes: &[u8], offset: usize) -> Option<u16> {
    let field = bytes.get(offset..)?.first_chunk()?;
    Some(u16::from_be_bytes(*field))
}

fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    let field = bytes.get(offset..)?.first_chunk()?;
    Some(u32::from_be_bytes(*field))
}

/// Decodes the SQLite varint at the start of `bytes`. Returns its value and its length.
fn varint(bytes: &[u8]) -> Option<(u64, usize)> {
    let mut value = 0_u64;
    for (index, byte) in bytes.iter().take(8).enumerate() {
        value = value << 7 | u64::from(byte & 0x7f);
        if byte & 0x80 == 0 {
            return Some((value, index + 1));
        }
    }
    // The ninth byte has eight bits.
    let last = bytes.get(8)?;
    Some((value << 8 | u64::from(*last), 9))
}

#[cfg(test)]
mod tests {
    use super::varint;

    #[test]
    fn decodes_varints() {
        assert_eq!(varint(&[0x7f, 1]), Some((127, 1)));
        assert_eq!(varint(&[0x81, 0x00]), Some((128, 2)));
        assert_eq!(varint(&[0xff; 9]), Some((u64::MAX, 9)));
        assert_eq!(varint(&[0xff; 8]), None);
        assert_eq!(varint(&[]), None);
    }
}
