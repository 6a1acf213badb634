//! The genesis database: the empty one-page database from which every node of a cluster starts.
//!
//! Nodes stay byte-identical only if they start identical. Page 1 includes the version of the
//! SQLite that created it, so one node creates the page, already in WAL mode, and proposes it for
//! the others to write. The page must be in the file before SQLite first opens it, because SQLite
//! deletes the WAL of an empty file.
//!
//! The nonzero fields of page 1, all big-endian (file format document, "The Database Header", and
//! "B-tree Pages" for the empty schema table):
//!
//! | Offset | Size | Field              | Meaning                                         |
//! |-------:|-----:|--------------------|-------------------------------------------------|
//! |      0 |   16 | magic              | `SQLite format 3` and a zero byte               |
//! |     16 |    2 | page size          | bytes; 1 means 65536                            |
//! |     18 |    2 | versions           | 2, 2: WAL mode                                  |
//! |     21 |    3 | payload fractions  | 64, 32, 32                                      |
//! |     24 |    4 | change counter     | transactions SQLite needs to reach this state   |
//! |     28 |    4 | page count         | 1                                               |
//! |     52 |    4 | largest root page  | 1 with auto-vacuum                              |
//! |     64 |    4 | incremental vacuum | 1 with incremental auto-vacuum                  |
//! |     92 |    4 | valid for          | the change counter again                        |
//! |     96 |    4 | version number     | of the SQLite that wrote the file               |
//! |    100 |    1 | page type          | 13: leaf of a table                             |
//! |    105 |    2 | content begin      | the page size; 0 means 65536                    |

use std::os::unix::fs::FileExt;

use wallaby_wal::{PageCount, PageHash, PageNumber, PageSize, Position};

use crate::checkpoint::record::CheckpointRecord;
use crate::error::Error;
use crate::startup::start_lock::StartLock;
use crate::verification::page_hashes::PageHashes;

/// `PRAGMA auto_vacuum`, fixed when the database is created.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum AutoVacuum {
    /// Free pages remain in the file.
    #[default]
    None,
    /// Each commit truncates free pages.
    Full,
    /// `PRAGMA incremental_vacuum` truncates free pages.
    Incremental,
}

/// Returns page 1 of an empty database in WAL mode, byte for byte as SQLite would write it.
#[must_use]
pub fn genesis_page(page_size: PageSize, auto_vacuum: AutoVacuum) -> Vec<u8> {
    let mut page = vec![0; page_size.len()];
    page[..16].copy_from_slice(b"SQLite format 3\0");
    // 65536 does not fit in two bytes. The header stores it as 1, and the b-tree page as 0.
    let (size, content) = u16::try_from(page_size.bytes()).map_or((1, 0), |size| (size, size));
    page[16..18].copy_from_slice(&size.to_be_bytes());
    page[18..24].copy_from_slice(&[2, 2, 0, 64, 32, 32]);
    let root_largest = u32::from(auto_vacuum != AutoVacuum::None);
    // In SQLite, enabling auto-vacuum is a separate transaction.
    let change_counter = 1 + root_largest;
    put(&mut page, 24, change_counter);
    put(&mut page, 28, 1);
    put(&mut page, 52, root_largest);
    put(
        &mut page,
        64,
        u32::from(auto_vacuum == AutoVacuum::Incremental),
    );
    put(&mut page, 92, change_counter);
    put(&mut page, 96, rusqlite::version_number().unsigned_abs());
    page[100] = 13;
    page[105..107].copy_from_slice(&content.to_be_bytes());
    page
}

fn put(page: &mut [u8], offset: usize, value: u32) {
    page[offset..offset + 4].copy_from_slice(&value.to_be_bytes());
}

/// Durably creates a one-page database and its checkpoint record in the data directory.
///
/// This overwrites the main file. Check [`is_remnant`] first.
///
/// # Errors
///
/// Returns `InvalidChange` if the length of `page_1` is not a valid page size, and `Io` if a write
/// fails.
pub fn create(
    lock: &StartLock,
    page_1: &[u8],
    applied: Position,
    data: Option<Position>,
    membership: &[u8],
) -> Result<PageHashes, Error> {
    let page_size = u32::try_from(page_1.len())
        .ok()
        .and_then(PageSize::new)
        .ok_or(Error::change(
            "the image length is not a valid page size",
            PageNumber::FIRST,
        ))?;
    lock.remove_wal()?;
    let file = lock.file();
    file.set_len(0)
        .and_then(|()| file.write_all_at(page_1, 0))
        .map_err(|e| Error::io("write", lock.path(), e))?;
    let mut hashes = PageHashes::new(page_size);
    hashes.resize(PageCount(1));
    hashes.replace(PageNumber::FIRST, PageHash::of(PageNumber::FIRST, page_1));
    CheckpointRecord::save(lock, &mut hashes, applied, data, membership)?;
    Ok(hashes)
}

/// Returns whether the main file is empty or was left by an interrupted [`create`], and can
/// therefore be overwritten without losing data. Bytes that never reached the disk read as zeros.
///
/// # Errors
///
/// Returns `Io` if the main file cannot be read.
pub fn is_remnant(lock: &StartLock) -> Result<bool, Error> {
    for suffix in ["-wal", "-journal"] {
        let path = lock.dir().join(format!("{}{suffix}", StartLock::FILE_NAME));
        if std::fs::metadata(path).is_ok_and(|found| found.len() > 0) {
            return Ok(false);
        }
    }
    let file = lock.file();
    let fail = |error| Error::io("read", lock.path(), error);
    let length = file.metadata().map_err(fail)?.len();
    if length > 1 << 16 {
        return Ok(false);
    }
    let mut found = vec![0; usize::try_from(length).unwrap_or(usize::MAX)];
    file.read_exact_at(&mut found, 0).map_err(fail)?;
    Ok(is_partial_genesis_page(&found))
}

/// Returns whether `found` is a prefix of a [`genesis_page`], with any of its bytes possibly zero.
fn is_partial_genesis_page(found: &[u8]) -> bool {
    let sizes = (9..=16).filter_map(|power| PageSize::new(1 << power));
    sizes.filter(|size| found.len() <= size.len()).any(|size| {
        [AutoVacuum::None, AutoVacuum::Full, AutoVacuum::Incremental]
            .into_iter()
            .any(|auto_vacuum| {
                let page = genesis_page(size, auto_vacuum);
                let pairs = found.iter().zip(&page).enumerate();
                // Skip the version number: a node with a different SQLite may have made the page.
                let mut pairs = pairs.filter(|(at, _)| !(96..100).contains(at));
                pairs.all(|(_, (found, made))| found == made || *found == 0)
            })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_only_partial_genesis_pages() {
        let size = PageSize::new(4096).expect("a page size");
        let mut page = genesis_page(size, AutoVacuum::None);
        page[99] ^= 1;
        for length in 0..=page.len() {
            assert!(is_partial_genesis_page(&page[..length]), "{length} bytes");
            let mut torn = page.clone();
            torn[length..].fill(0);
            assert!(is_partial_genesis_page(&torn), "{length} bytes and zeros");
        }
        for at in (0..page.len()).filter(|at| !(96..100).contains(at)) {
            let mut other = page.clone();
            other[at] ^= 0x55;
            assert!(!is_partial_genesis_page(&other), "changed byte at {at}");
        }
        page.push(0);
        assert!(!is_partial_genesis_page(&page), "more than a page");
    }
}
