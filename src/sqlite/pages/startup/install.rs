//! Snapshot installation: overwrites the main file with another node's pages before SQLite opens
//! it.
//!
//! An earlier attempt may have been interrupted, so the main file can hold any mixture of the
//! checkpoint record's state and the snapshot. The snapshot has a full image of every page in which
//! the two differ, and the caller keeps each until it is synced, so an installation can be resumed.
//!
//! The main file is inconsistent during installation, and a crash would release the lock that keeps
//! other processes out. The header is therefore given a format version that SQLite cannot read
//! (file format document, "File format version numbers"). Opening the file fails with "file is not
//! a database" until an installation completes.

use std::ops::Range;
use std::os::unix::fs::FileExt;

use wallaby_wal::{DatabaseHash, PageCount, PageHash, PageNumber, PageSize};

use crate::checkpoint::overlay;
use crate::checkpoint::record::CheckpointRecord;
use crate::disk::calls::{DiskTarget, disk_call, disk_sync};
use crate::error::Error;
use crate::inject::expect_hash;
use crate::startup::start_lock::StartLock;
use crate::verification::page_hashes::PageHashes;

/// A snapshot installation in progress, holding the start lock.
pub struct Installation {
    lock: StartLock,
    hashes: PageHashes,
    unsynced_bytes: u64,
    /// The format versions to restore in the header when the installation completes.
    versions: [u8; 2],
}

impl Installation {
    /// Starts an installation on top of the checkpoint record's state, which supplies every page
    /// that the snapshot omits.
    ///
    /// # Errors
    ///
    /// Returns `Io` if a file cannot be read or written.
    pub fn begin(lock: StartLock, record: &CheckpointRecord) -> Result<Self, Error> {
        record.make_durable(&lock)?;
        match overlay::replay(&lock, record) {
            // Another process has checkpointed the WAL. Pages that the snapshot omits may then be
            // wrong, which the caller detects.
            Err(error @ Error::WalMismatch { .. }) => {
                tracing::warn!(%error, "installing the snapshot without the WAL");
            }
            replayed => replayed?,
        }
        mark_unreadable(&lock)?;
        lock.remove_wal()?;
        // The hash file may be newer than the record. `finish` detects that from the sum.
        let hashes = PageHashes::load_or_new(lock.dir(), record.page_size, record.page_count)?;
        Ok(Self {
            lock,
            hashes,
            unsynced_bytes: 0,
            versions: WAL_MODE,
        })
    }

    /// Deletes the WAL and starts from an empty database. The snapshot must supply every page.
    ///
    /// # Errors
    ///
    /// Returns `Io` if the header cannot be written or the WAL cannot be deleted.
    pub fn replace(lock: StartLock, page_size: PageSize) -> Result<Self, Error> {
        mark_unreadable(&lock)?;
        lock.remove_wal()?;
        Ok(Self {
            lock,
            hashes: PageHashes::new(page_size),
            unsynced_bytes: 0,
            versions: WAL_MODE,
        })
    }

    /// Gives the database the snapshot's size. New pages take no disk space until they are written.
    ///
    /// # Errors
    ///
    /// Returns `Io` if the length of the file cannot be set.
    pub fn resize(&mut self, page_count: PageCount) -> Result<(), Error> {
        self.hashes.resize(page_count);
        self.set_page_count(page_count)
    }

    /// Writes one of the snapshot's pages. They may come in any order.
    ///
    /// # Errors
    ///
    /// Returns `InvalidChange` if the database has no such page, and `Io` if the write fails.
    pub fn write(&mut self, page: PageNumber, mut image: Vec<u8>) -> Result<(), Error> {
        let page_size = self.hashes.page_size();
        let exists = self.hashes.page_count().contains(page) && page != page_size.lock_byte_page();
        if !exists || image.len() != page_size.len() {
            return Err(Error::change("the page does not fit the snapshot", page));
        }
        self.hashes.replace(page, PageHash::of(page, &image));
        if page == PageNumber::FIRST {
            self.versions.copy_from_slice(&image[VERSIONS]);
            image[VERSIONS].copy_from_slice(&UNREADABLE);
        }
        self.unsynced_bytes += u64::from(page_size.bytes());
        let write = || {
            self.lock
                .file()
                .write_all_at(&image, page.offset(page_size))
        };
        disk_call(DiskTarget::Database, write).map_err(|e| Error::io("write", self.lock.path(), e))
    }

    /// Makes the written pages durable. A resumed installation need not write them again.
    ///
    /// # Errors
    ///
    /// Returns `Io` if the sync fails, after which the installation must be dropped.
    pub fn sync(&mut self) -> Result<(), Error> {
        let bytes = std::mem::take(&mut self.unsynced_bytes);
        disk_sync(DiskTarget::Database, bytes, || self.lock.file().sync_all())
            .map_err(|e| Error::io("sync", self.lock.path(), e))
    }

    /// Verifies the page hashes against the snapshot's database hash, and syncs the main file.
    ///
    /// # Errors
    ///
    /// Returns `HashMismatch` if the result differs from the snapshot, and `Io` if a write fails.
    pub fn finish(mut self, expected: DatabaseHash) -> Result<(StartLock, PageHashes), Error> {
        self.mark_readable()?;
        self.hashes.recompute_sum();
        if expected != self.hashes.sum() {
            // An interrupted attempt has not saved the hashes of the pages that it wrote.
            let found = hashes_of(&self.lock, self.hashes.page_size())?;
            if let Err(error) = expect_hash(expected, found.sum()) {
                mark_unreadable(&self.lock)?;
                return Err(error);
            }
            self.hashes = found;
        }
        self.sync()?;
        Ok((self.lock, self.hashes))
    }

    /// Restores the format versions so that SQLite can read the file again.
    fn mark_readable(&self) -> Result<(), Error> {
        let file = self.lock.file();
        let at = VERSIONS.start as u64;
        let mut found = [0; 2];
        let read = file.read_exact_at(&mut found, at);
        // A file too short to have a header was never marked unreadable.
        let revealed = match read {
            Ok(()) if found == UNREADABLE => file.write_all_at(&self.versions, at),
            _ => Ok(()),
        };
        revealed.map_err(|e| Error::io("write the header of", self.lock.path(), e))
    }

    fn set_page_count(&self, count: PageCount) -> Result<(), Error> {
        let file = self.lock.file();
        let bytes = count.file_bytes(self.hashes.page_size());
        let found = file.metadata().map(|metadata| metadata.len());
        // Setting an unchanged length would still update the modification time.
        found
            .and_then(|found| {
                if found == bytes {
                    Ok(())
                } else {
                    file.set_len(bytes)
                }
            })
            .map_err(|e| Error::io("set the length of", self.lock.path(), e))
    }
}

/// Sets format versions that make SQLite reject the file. Does nothing if the file has no header.
fn mark_unreadable(lock: &StartLock) -> Result<(), Error> {
    let file = lock.file();
    let hidden = file.metadata().and_then(|found| {
        if found.len() < VERSIONS.end as u64 {
            return Ok(());
        }
        file.write_all_at(&UNREADABLE, VERSIONS.start as u64)
    });
    hidden.map_err(|e| Error::io("write the header of", lock.path(), e))
}

/// Reads the whole main file and hashes every page. An unreadable page gets a zero hash.
///
/// # Errors
///
/// Returns `Io` if the size of the file is unknown.
pub fn hashes_of(lock: &StartLock, page_size: PageSize) -> Result<PageHashes, Error> {
    let bytes = lock.file().metadata().map(|metadata| metadata.len());
    let bytes = bytes.map_err(|e| Error::io("stat", lock.path(), e))?;
    let pages = u32::try_from(bytes / u64::from(page_size.bytes())).unwrap_or(u32::MAX);
    let mut found = PageHashes::new(page_size);
    found.resize(PageCount(pages));
    let mut image = vec![0; page_size.len()];
    for number in 1..=pages {
        let page = PageNumber::new(number).expect("the range starts at 1");
        if page == page_size.lock_byte_page() {
            continue;
        }
        if lock
            .file()
            .read_exact_at(&mut image, page.offset(page_size))
            .is_ok()
        {
            found.replace(page, PageHash::of(page, &image));
        }
    }
    Ok(found)
}

/// The header bytes that hold the write and read format versions.
const VERSIONS: Range<usize> = 18..20;
/// The format versions of every Wallaby database outside an installation. See `genesis`.
const WAL_MODE: [u8; 2] = [2, 2];
/// SQLite rejects a read version above 2 with "file is not a database".
const UNREADABLE: [u8; 2] = [0xff, 0xff];
