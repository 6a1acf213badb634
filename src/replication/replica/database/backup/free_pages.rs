//! Keeps deleted rows out of the files that leave the cluster, by blanking their free pages.
//!
//! Snapshots, archives and the copies of mounts are never blanked, because their hashes must match.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use wallaby_wal::Freelist;

/// Reads the freelist. A corrupt one counts as empty, so that a backup keeps all that can be saved.
pub(super) fn find<P: AsRef<[u8]>>(
    page_count: u32,
    read: impl FnMut(u32) -> io::Result<P>,
) -> io::Result<Freelist> {
    Ok(Freelist::read(page_count, read)?.unwrap_or_else(|error| {
        tracing::warn!(%error, "a copy of the database keeps the deleted rows in its free pages");
        Freelist::default()
    }))
}

/// Blanks the free pages of a SQLite file that is not in use. Blocks.
///
/// # Errors
///
/// The file cannot be read or written.
pub fn blank_free_pages(path: &Path) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let mut size = [0; 2];
    file.read_exact_at(&mut size, PAGE_SIZE_OFFSET)?;
    let page_bytes: u32 = match u16::from_be_bytes(size) {
        ..=1 => 1 << 16,
        bytes => bytes.into(),
    };
    let offset = |number: u32| u64::from(number - 1) * u64::from(page_bytes);
    let read = |number| {
        let mut page = vec![0; page_bytes as usize];
        file.read_exact_at(&mut page, offset(number)).map(|()| page)
    };
    let page_count = u32::try_from(file.metadata()?.len() / u64::from(page_bytes));
    let freelist = find(page_count.map_err(io::Error::other)?, read)?;
    freelist.pages().try_for_each(|number| {
        let mut page = read(number)?;
        freelist.blank(number, &mut page);
        file.write_all_at(&page, offset(number))
    })
}

const PAGE_SIZE_OFFSET: u64 = 16;
