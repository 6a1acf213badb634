//! Seeds the snapshot spool with the pages of the old database. That shortens a rebuild, and saves
//! a page whose other copies are corrupt.
//!
//! The pages look like those of an interrupted transfer, and none of them is trusted. The spool
//! identifies each page by the hash of its content, and the sender skips only pages whose hash
//! matches its own. Before installation all pages are read again and must add up to the sender's
//! database hash. A page that is corrupt, outdated or from a diverged history is fetched like a
//! missing one, so even an inconsistent database is a safe source.
//!
//! The WAL is ignored, because it holds only a few recent changes.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use crate::data_dir::scratch::{SpaceError, check_space};
use crate::snapshot::spool::IncomingPages;
use wallaby_runtime::error::Error;
use wallaby_wal::{PageNumber, PageSize};

/// Copies the pages of the database in `old_dir` into a new spool in `dir`. The rebuild must go on
/// without them, so errors are logged and ignored. Blocks.
pub fn seed_spool(dir: &Path, old_dir: &Path) {
    match copy(dir, &old_dir.join(wallaby_pages::StartLock::FILE_NAME)) {
        Ok(Some(kept)) => {
            let pages = kept.len();
            tracing::info!(
                pages,
                "reusing pages of the old database if their hashes match"
            );
        }
        Ok(None) => tracing::info!("no old database to reuse pages from"),
        Err(error) => tracing::warn!(%error, "cannot reuse the pages of the old database"),
    }
}

/// Returns `None` if the file is missing or is not an SQLite database.
fn copy(dir: &Path, database: &Path) -> Result<Option<IncomingPages>, CopyError> {
    let failed = |source| Error::io(format!("read {}", database.display()))(source);
    let file = match File::open(database) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed(error).into()),
    };
    let bytes = file.metadata().map_err(failed)?.len();
    let Some(page_size) = page_size(&file) else {
        return Ok(None);
    };
    check_space(dir, bytes)?;
    let mut spool = IncomingPages::create(dir, page_size)?;
    let mut image = vec![0; page_size.len()];
    let count = bytes / u64::from(page_size.bytes());
    for page in (1..=count).map_while(|page| PageNumber::new(u32::try_from(page).ok()?)) {
        // An unreadable page is treated as missing.
        let is_read = file
            .read_exact_at(&mut image, page.offset(page_size))
            .is_ok();
        if is_read && page != page_size.lock_byte_page() {
            spool.put(page, &image)?;
        }
    }
    Ok(Some(spool))
}

/// The page size from an SQLite database header, or `None` if the header is invalid.
pub(super) fn page_size(file: &File) -> Option<PageSize> {
    let mut header = [0; 18];
    file.read_exact_at(&mut header, 0).ok()?;
    let [magic @ .., s0, s1] = header;
    let bytes = match u16::from_be_bytes([s0, s1]) {
        1 => 65536,
        bytes => u32::from(bytes),
    };
    PageSize::new(bytes).filter(|_| magic == *b"SQLite format 3\0")
}

/// Why the old database could not be copied into the spool.
#[derive(Debug, thiserror::Error)]
enum CopyError {
    #[error(transparent)]
    DiskSpace(#[from] SpaceError),
    #[error(transparent)]
    Io(#[from] Error),
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use wallaby_wal::PageHash;

    #[test]
    fn copies_only_complete_pages() {
        let dir = tempfile::tempdir().unwrap();
        let database = dir.path().join("old");
        assert!(copy(dir.path(), &database).unwrap().is_none());
        let mut bytes: Vec<u8> = (1..=3).flat_map(|byte| vec![byte; 4096]).collect();
        bytes[..16].copy_from_slice(b"SQLite format 3\0");
        bytes[16..18].copy_from_slice(&4096_u16.to_be_bytes());
        // Truncate the last page.
        fs::write(&database, &bytes[..bytes.len() - 1]).unwrap();
        drop(copy(dir.path(), &database).unwrap().unwrap());
        let kept = IncomingPages::resume(dir.path()).unwrap().unwrap();
        assert_eq!((kept.len(), kept.last()), (2, 2));
        let second = PageNumber::new(2).unwrap();
        let hash = PageHash::of(second, &[2; 4096]);
        assert_eq!(kept.hash(second).unwrap(), Some(hash));
        for (offset, byte) in [(0, b'T'), (16, 3)] {
            let mut foreign = bytes.clone();
            foreign[offset] = byte;
            fs::write(&database, &foreign).unwrap();
            assert!(copy(dir.path(), &database).unwrap().is_none());
        }
    }
}
