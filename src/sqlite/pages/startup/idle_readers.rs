//! Recovery beside other processes that have the database open but are not in a transaction.
//!
//! Such a process holds a shared lock on the main file, has the WAL open, has the WAL-index mapped,
//! and caches pages. It cannot be excluded, so recovery follows SQLite's own protocol instead:
//!
//! * It holds all WAL-index locks, so that no transaction or checkpoint can start.
//! * It holds a shared lock on the main file, so that a process that closes the database does not
//!   take itself for the last one and delete the WAL. The PENDING lock keeps new processes out.
//! * It empties the WAL and the WAL-index in place, because the readers would keep using deleted
//!   files.
//!
//! A crash releases these locks while the readers live on. The WAL-index header must therefore
//! describe a committed state at every instant, or be invalid, in which case the next reader
//! rebuilds it from the WAL.

use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use wallaby_platform::{RangeLock, lock_range};
use wallaby_wal::index::{self, IndexHeader};
use wallaby_wal::{ByteOrder, Checksum, PageCount, Salts};

use crate::vfs::ffi::randomness;

/// The locked WAL-index of a database that idle readers have open. Closing it releases all of this
/// process's locks on that file, so it must outlive SQLite's connections.
#[derive(Debug)]
pub(crate) struct IdleReaders {
    index: File,
}

impl IdleReaders {
    /// Takes the locks. Returns `None`, and holds no lock, unless all other processes are idle
    /// users of this WAL-index. No connection of this process may have the database open.
    pub(crate) fn lock_out(main: &File, wal: &Path, index: &Path) -> io::Result<Option<Self>> {
        let index = match OpenOptions::new().read(true).write(true).open(index) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        let is_locked = lock_range(main, PENDING_AND_RESERVED, RangeLock::Exclusive)?
            && lock_range(main, SHARED, RangeLock::Shared)?
            && lock_range(&index, WAL_LOCKS, RangeLock::Exclusive)?
            // If this succeeds, no process uses this WAL-index, and its content is arbitrary.
            && !lock_range(&index, IN_USE, RangeLock::Exclusive)?
            && lock_range(&index, IN_USE, RangeLock::Shared)?
            && wal.exists();
        if !is_locked {
            lock_range(
                main,
                PENDING_AND_RESERVED.start..SHARED.end,
                RangeLock::Unlocked,
            )?;
        }
        Ok(is_locked.then_some(Self { index }))
    }

    /// Empties the WAL. The main file must hold a committed state, or be marked as unreadable.
    pub(crate) fn empty_wal(&self, wal: &Path) -> io::Result<()> {
        // A reader keeps its page cache while the header is unchanged. The header that SQLite
        // rebuilds from an empty WAL is always the same, so this one has random salts.
        let header = IndexHeader {
            change: 0,
            order: ByteOrder::Little,
            page_size: None,
            frame_max: 0,
            page_count: PageCount(0),
            frame_checksum: Checksum::default(),
            salts: Salts(randomness()),
        };
        let mut bytes = [header.encode(), header.encode()].concat();
        // No frame is backfilled, and the first two read marks are zero.
        bytes.resize(index::READ_MARKS_OFFSET + 2 * 4, 0);
        bytes.extend(
            index::READ_MARK_UNUSED
                .to_le_bytes()
                .repeat(index::READ_MARKS - 2),
        );
        bytes.resize(index::INDEX_HEADERS_BYTES, 0);
        self.index.write_all_at(&bytes, 0)?;
        OpenOptions::new()
            .write(true)
            .truncate(true)
            .open(wal)?
            .sync_all()
    }

    /// Makes the next reader rebuild the WAL-index, and so find frames that were written directly.
    pub(crate) fn invalidate_index(&self) -> io::Result<()> {
        self.index
            .write_all_at(&[0; 2 * index::INDEX_HEADER_BYTES], 0)
    }

    /// Allows reads again. The write and checkpoint locks pass to the write connection.
    pub(crate) fn release(&self) -> io::Result<()> {
        let first = WAL_LOCKS.start + u32::from(index::LOCK_RECOVER);
        lock_range(&self.index, first..WAL_LOCKS.end, RangeLock::Unlocked).map(drop)
    }
}

/// SQLite's lock bytes in the main file ("file locking constants" in `os.h`).
const PENDING_AND_RESERVED: Range<u32> = 0x4000_0000..0x4000_0002;
pub(crate) const SHARED: Range<u32> = 0x4000_0002..0x4000_0200;
/// SQLite's lock bytes in the WAL-index (`UNIX_SHM_BASE` and `UNIX_SHM_DMS` in `os_unix.c`).
const WAL_LOCKS: Range<u32> = 120..128;
const IN_USE: Range<u32> = 128..129;
