//! Validation of the database header in a submitted page 1.
//!
//! Invalid b-trees or an invalid schema do not keep a node from opening, copying or replacing a
//! database, but an invalid header does (`lockBtree` and `sqlite3InitOne` in SQLite). Fields that
//! are not checked here can only make statements fail. `genesis.rs` shows the layout.

use wallaby_wal::{PageCount, PageSize};

use crate::capture::word;

pub(crate) const HEADER_BYTES: usize = 100;
/// SQLite rejects a database whose pages have less space besides their reserved bytes.
const USABLE_BYTES_MIN: usize = 480;
const SCHEMA_FORMAT_MAX: u32 = 4;

/// Why the nodes could not use a database with the submitted header.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum SubmittedHeaderError {
    /// The format versions are not those of WAL mode.
    #[error("the transaction leaves WAL mode; configure the program with journal_mode=WAL")]
    NotWal,
    /// The text encoding is not UTF-8.
    #[error(
        "the transaction selects a text encoding other than UTF-8; remove PRAGMA encoding from \
         the program, or load the file through /db/load, which converts it"
    )]
    NotUtf8,
    /// This field has a value that SQLite does not write.
    #[error(
        "the transaction leaves a database header with the wrong {0}; only unmodified SQLite, \
         without encryption, can write to a mount"
    )]
    Field(&'static str),
}

/// Checks the header of a database that has `page_count` pages.
pub(crate) fn check(
    header: &[u8; HEADER_BYTES],
    page_size: PageSize,
    page_count: PageCount,
) -> Result<(), SubmittedHeaderError> {
    let size = u16::try_from(page_size.bytes()).unwrap_or(1);
    let usable_bytes = page_size.len() - usize::from(header[20]);
    let fields = [
        ("magic string", header.starts_with(b"SQLite format 3\0")),
        ("page size", header[16..18] == size.to_be_bytes()),
        ("reserved bytes", usable_bytes >= USABLE_BYTES_MIN),
        ("payload fractions", header[21..24] == [64, 32, 32]),
        // The page count is valid only if the two change counters match. Every SQLite that has
        // WAL mode sets all three whenever it writes page 1.
        ("change counter", word(header, 24) == word(header, 92)),
        ("page count", word(header, 28) == page_count.0),
        ("schema format", word(header, 44) <= SCHEMA_FORMAT_MAX),
    ];
    if let Some((field, _)) = fields.into_iter().find(|(_, is_valid)| !is_valid) {
        return Err(SubmittedHeaderError::Field(field));
    }
    if header[18..20] != [2, 2] {
        return Err(SubmittedHeaderError::NotWal);
    }
    // The encoding is 0 until the first table is created.
    match word(header, 56) {
        0 | 1 => Ok(()),
        _ => Err(SubmittedHeaderError::NotUtf8),
    }
}
