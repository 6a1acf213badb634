//! The checkpoint record: the durable log position and database state from which recovery starts.
//!
//! A plain record states that the main file is exactly the recorded state. A record with an
//! [`Overlay`] states that of the main file combined with a prefix of the WAL. It is made durable
//! before the first of those frames is copied, and remains valid while they are being copied.
//!
//! Saving a record has three steps: sync the main file or the WAL, write and sync the page hashes,
//! and atomically replace the old record with a rename.
//!
//! The file `checkpoint` (little-endian):
//!
//! | Offset | Size | Field       | Meaning                                                  |
//! |-------:|-----:|-------------|----------------------------------------------------------|
//! |      0 |    4 | magic       | `WBCK`                                                   |
//! |      4 |    4 | version     | 2                                                        |
//! |      8 |    4 | flags       | bit 0: data position present; bit 1: the database was    |
//! |        |      |             | closed in this state; bit 2: overlay present; other bits |
//! |        |      |             | are zero                                                 |
//! |     12 |    4 | page size   | bytes                                                    |
//! |     16 |    4 | page count  |                                                          |
//! |     20 |    4 | membership  | length m in bytes, at most 1 MiB                         |
//! |     24 |   16 | hash        | database hash                                            |
//! |     40 |   24 | applied     | term, node and index of the last applied entry           |
//! |     64 |   24 | data        | position of the last accepted data entry, or zeros       |
//! |     88 |    8 | file size   | main file size in bytes when the record was saved        |
//! |     96 |    8 | modified    | main file mtime: seconds since the Unix epoch, signed    |
//! |    104 |    8 | modified    | main file mtime: nanoseconds                             |
//! |    112 |    8 | inode       | main file inode number                                   |
//! |    120 |    8 | salts       | WAL salts, in WAL byte order; zero without an overlay    |
//! |    128 |    4 | frames      | number of overlay frames; zero without an overlay        |
//! |    132 |    8 | checksum    | last overlay frame's two checksum words, or zeros        |
//! |    140 |    m | membership  | opaque                                                   |
//! |  140+m |    4 | checksum    | CRC-32 of all preceding bytes                            |

use std::fs::{File, Metadata, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bytes::Buf as _;
use wallaby_mutants::Bug;
use wallaby_wal::{Checksum, DatabaseHash, PageCount, PageSize, Position, Salts};

use crate::checkpoint::overlay::{Overlay, last_frames};
use crate::disk::calls::{DiskTarget, disk_sync};
use crate::disk::directory::Directory;
use crate::error::Error;
use crate::startup::start_lock::StartLock;
use crate::verification::page_hashes::PageHashes;

const FILE_NAME: &str = "checkpoint";
const TEMPORARY_NAME: &str = "checkpoint.tmp";
const MAGIC: [u8; 4] = *b"WBCK";
const VERSION: u32 = 2;
const FLAG_DATA: u32 = 1;
const FLAG_CLOSED: u32 = 2;
const FLAG_OVERLAY: u32 = 4;
const HEAD_BYTES: usize = 140;
const CHECKSUM_BYTES: usize = 4;
const MEMBERSHIP_BYTES_MAX: usize = 1024 * 1024;

/// The durable state from which recovery starts.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct CheckpointRecord {
    /// The last log entry that was applied.
    pub applied: Position,
    /// The last data entry that the fence accepted, which is the base of the next delta.
    pub data: Option<Position>,
    /// The cluster membership at `applied`, encoded by the layer above.
    pub membership: Vec<u8>,
    /// The page size of the database.
    pub page_size: PageSize,
    /// The database size in pages.
    pub page_count: PageCount,
    /// The database hash.
    pub hash: DatabaseHash,
    /// The main file's metadata when the record was saved.
    pub stamp: FileStamp,
    /// Whether the database was closed cleanly, with no write to the main file since this record.
    pub is_closed: bool,
    /// The WAL prefix that is part of the state, or `None` if the main file alone holds the state.
    pub overlay: Option<Overlay>,
}

/// The file metadata that changes when a file is modified or replaced.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct FileStamp {
    /// The size in bytes.
    pub bytes: u64,
    /// The modification time, as seconds since the Unix epoch and nanoseconds.
    pub modified: (i64, i64),
    /// The inode number.
    pub inode: u64,
}

impl FileStamp {
    fn of(metadata: &Metadata) -> Self {
        Self {
            bytes: metadata.len(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
            inode: metadata.ino(),
        }
    }
}

impl CheckpointRecord {
    /// The name of the record's file in the data directory.
    pub const FILE_NAME: &'static str = FILE_NAME;

    /// Reads the record in a data directory. Returns `None` if there is no database yet.
    ///
    /// # Errors
    ///
    /// Returns `Io` if the file cannot be read, or an error from [`decode`](Self::decode).
    pub fn load(dir: &Path) -> Result<Option<Self>, Error> {
        let path = dir.join(FILE_NAME);
        let file = match File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened.map_err(|e| Error::io("open", &path, e))?,
        };
        let bytes_max = HEAD_BYTES + MEMBERSHIP_BYTES_MAX + CHECKSUM_BYTES;
        let mut bytes = Vec::new();
        file.take(bytes_max as u64 + 1)
            .read_to_end(&mut bytes)
            .map_err(|e| Error::io("read", &path, e))?;
        Self::decode(&bytes, &path).map(Some)
    }

    /// Reads the record of a database that exists, and verifies the hash file against it.
    ///
    /// # Errors
    ///
    /// Either file is missing, unreadable or corrupt, or a record is being saved.
    pub fn verify(dir: &Path) -> Result<Self, Error> {
        let missing = || Error::corrupt("the file is missing", &dir.join(FILE_NAME), 0);
        let record = Self::load(dir)?.ok_or_else(missing)?;
        PageHashes::verify_file(dir, record.page_size, record.page_count, record.hash)?;
        Ok(record)
    }

    /// Verifies the WAL frames that the record of an open database depends on, if any.
    ///
    /// # Errors
    ///
    /// Returns `WalMismatch` if recovery could not use the frames, and `Io` if a read fails.
    pub fn verify_overlay(dir: &Path) -> Result<(), Error> {
        let Some(
            record @ Self {
                overlay: Some(overlay),
                ..
            },
        ) = Self::load(dir)?
        else {
            return Ok(());
        };
        let file = dir.join(format!("{}-wal", StartLock::FILE_NAME));
        let frames = File::open(&file).and_then(|wal| last_frames(&wal, &record, overlay));
        match frames.map_err(|e| Error::io("read", &file, e))? {
            // The WAL may restart once the record has been replaced.
            Err(reason) if Self::load(dir)? == Some(record) => {
                Err(Error::WalMismatch { file, reason })
            }
            _ => Ok(()),
        }
    }

    /// Returns whether the main file's metadata matches the record. If it does not, the file was
    /// modified or replaced, and its pages must be verified.
    ///
    /// # Errors
    ///
    /// Returns `Io` if the metadata cannot be read.
    pub fn matches(&self, lock: &StartLock) -> Result<bool, Error> {
        Ok(self.stamp == stamp(lock)?)
    }

    /// Returns whether the main file was modified or replaced externally. Always `false` for a
    /// record with an overlay, because a checkpoint may have caused the difference.
    ///
    /// # Errors
    ///
    /// Returns `Io` if the metadata cannot be read.
    pub fn is_suspect(&self, lock: &StartLock) -> Result<bool, Error> {
        Ok(self.overlay.is_none() && !self.matches(lock)?)
    }

    /// Marks the record as cleanly closed, if it exists, has no overlay and matches the main file.
    /// The next [`save`](Self::save) clears the mark.
    ///
    /// # Errors
    ///
    /// Returns an error from [`load`](Self::load), or `Io` if the record cannot be written.
    pub(crate) fn close(lock: &StartLock) -> Result<(), Error> {
        match Self::load(lock.dir())? {
            Some(record) if record.overlay.is_none() && record.matches(lock)? => Self {
                is_closed: true,
                ..record
            }
            .write(lock.dir()),
            _ => Ok(()),
        }
    }

    /// Replaces only the membership in the record. Does nothing if there is no record.
    ///
    /// # Errors
    ///
    /// Returns an error from [`load`](Self::load), or `Io` if the record cannot be written.
    pub fn change_membership(
        lock: &StartLock,
        change: impl FnOnce(&[u8]) -> Vec<u8>,
    ) -> Result<(), Error> {
        let Some(mut record) = Self::load(lock.dir())? else {
            return Ok(());
        };
        record.membership = change(&record.membership);
        record.write(lock.dir())
    }

    /// Syncs the main file, then saves the page hashes and a plain record. The main file must hold
    /// exactly the recorded state.
    ///
    /// # Errors
    ///
    /// Returns `Io` if a write or sync fails.
    pub fn save(
        lock: &StartLock,
        hashes: &mut PageHashes,
        applied: Position,
        data: Option<Position>,
        membership: &[u8],
    ) -> Result<(), Error> {
        lock.sync_for_checkpoint(|| lock.file().sync_all())
            .map_err(|e| Error::io("sync", lock.path(), e))?;
        Self::describe(lock, hashes, applied, data, membership)?.write(lock.dir())
    }

    /// Syncs the WAL, then saves the page hashes and a record with an overlay. The main file must
    /// not contain any page from a later frame.
    ///
    /// # Errors
    ///
    /// Returns `Io` if a write or sync fails.
    pub(crate) fn save_with_overlay(
        lock: &StartLock,
        (wal, overlay): (&File, Overlay),
        hashes: &mut PageHashes,
        applied: Position,
        data: Option<Position>,
        membership: &[u8],
    ) -> Result<Self, Error> {
        lock.sync_for_checkpoint(|| wal.sync_all())
            .map_err(|e| Error::io("sync", &lock.wal_path(), e))?;
        let record = Self {
            overlay: (!wallaby_mutants::is(Bug::RecordBeforePages)).then_some(overlay),
            ..Self::describe(lock, hashes, applied, data, membership)?
        };
        record.write(lock.dir())?;
        Ok(record)
    }

    /// Saves the page hashes and builds a plain record for this state.
    fn describe(
        lock: &StartLock,
        hashes: &mut PageHashes,
        applied: Position,
        data: Option<Position>,
        membership: &[u8],
    ) -> Result<Self, Error> {
        hashes.save(lock.dir())?;
        Ok(Self {
            applied,
            data,
            membership: membership.to_vec(),
            page_size: hashes.page_size(),
            page_count: hashes.page_count(),
            hash: hashes.sum(),
            stamp: stamp(lock)?,
            is_closed: false,
            overlay: None,
        })
    }

    /// Makes a loaded record durable, before recovery changes the files that its predecessor
    /// describes. The rename that published it may never have reached the disk: the process may
    /// have died before syncing the directory, or that sync may have failed.
    pub(crate) fn make_durable(&self, lock: &StartLock) -> Result<(), Error> {
        // The predecessor of a record with this mark describes the same state.
        if self.is_closed {
            Ok(())
        } else {
            self.write(lock.dir())
        }
    }

    /// Saves this record without its overlay. The overlay frames must be durable in the main file.
    pub(crate) fn save_without_overlay(&self, lock: &StartLock) -> Result<(), Error> {
        let record = Self {
            overlay: None,
            stamp: stamp(lock)?,
            ..self.clone()
        };
        record.write(lock.dir())
    }

    fn write(&self, dir: &Path) -> Result<(), Error> {
        let path = dir.join(FILE_NAME);
        let bytes = self.encode();
        if bytes.len() > HEAD_BYTES + MEMBERSHIP_BYTES_MAX + CHECKSUM_BYTES {
            let error = io::Error::new(io::ErrorKind::InvalidInput, "the membership is too large");
            return Err(Error::io("write", &path, error));
        }
        replace(dir, &path, &bytes).map_err(|e| Error::io("replace", &path, e))
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(HEAD_BYTES + self.membership.len() + CHECKSUM_BYTES);
        let flag = |is_set, flag| if is_set { flag } else { 0 };
        let flags = flag(self.data.is_some(), FLAG_DATA)
            | flag(self.is_closed, FLAG_CLOSED)
            | flag(self.overlay.is_some(), FLAG_OVERLAY);
        let membership_bytes = u32::try_from(self.membership.len()).unwrap_or(u32::MAX);
        bytes.extend_from_slice(&MAGIC);
        for word in [
            VERSION,
            flags,
            self.page_size.bytes(),
            self.page_count.0,
            membership_bytes,
        ] {
            bytes.extend_from_slice(&word.to_le_bytes());
        }
        bytes.extend_from_slice(&self.hash.0.to_le_bytes());
        let zero = Position {
            term: 0,
            node: 0,
            index: 0,
        };
        for position in [self.applied, self.data.unwrap_or(zero)] {
            for field in [position.term, position.node, position.index] {
                bytes.extend_from_slice(&field.to_le_bytes());
            }
        }
        bytes.extend_from_slice(&self.stamp.bytes.to_le_bytes());
        bytes.extend_from_slice(&self.stamp.modified.0.to_le_bytes());
        bytes.extend_from_slice(&self.stamp.modified.1.to_le_bytes());
        bytes.extend_from_slice(&self.stamp.inode.to_le_bytes());
        let overlay = self.overlay.unwrap_or_default();
        bytes.extend_from_slice(&overlay.salts.0);
        for word in [overlay.frames, overlay.checksum.s0, overlay.checksum.s1] {
            bytes.extend_from_slice(&word.to_le_bytes());
        }
        bytes.extend_from_slice(&self.membership);
        let checksum = crc32fast::hash(&bytes);
        bytes.extend_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// Decodes a record. `path` is used only in error messages.
    ///
    /// # Errors
    ///
    /// Returns `Corrupt` if the record is truncated or invalid, and `Unsupported` for an unknown
    /// version.
    pub fn decode(bytes: &[u8], path: &Path) -> Result<Self, Error> {
        let corrupt = |what, offset| Error::corrupt(what, path, offset);
        let short = || corrupt("truncated record", bytes.len() as u64);
        let (magic, mut rest) = bytes.split_first_chunk().ok_or_else(short)?;
        if *magic != MAGIC {
            return Err(corrupt("not a checkpoint record", 0));
        }
        let version = rest.try_get_u32_le().map_err(|_| short())?;
        // If the checksum is right for this version, then the version field itself is corrupt.
        let is_current = |(fields, checksum): (&[u8], &[u8; CHECKSUM_BYTES])| {
            let summed = [&MAGIC[..], &VERSION.to_le_bytes(), fields].concat();
            crc32fast::hash(&summed).to_le_bytes() == *checksum
        };
        if version != VERSION && !rest.split_last_chunk().is_some_and(is_current) {
            return Err(Error::Unsupported {
                file: PathBuf::from(path),
                version,
            });
        }
        let (summed, checksum) = bytes
            .split_last_chunk::<CHECKSUM_BYTES>()
            .filter(|(summed, _)| summed.len() >= HEAD_BYTES)
            .ok_or_else(short)?;
        if crc32fast::hash(summed) != u32::from_le_bytes(*checksum) {
            return Err(corrupt("checksum mismatch", summed.len() as u64));
        }
        let (mut fields, membership) = summed[8..].split_at(HEAD_BYTES - 8);
        let flags = fields.get_u32_le();
        let page_size = PageSize::new(fields.get_u32_le());
        let page_size = page_size.ok_or_else(|| corrupt("invalid page size", 12))?;
        if flags & !(FLAG_DATA | FLAG_CLOSED | FLAG_OVERLAY) != 0 {
            return Err(corrupt("unknown flags", 8));
        }
        let page_count = PageCount(fields.get_u32_le());
        let membership_bytes = fields.get_u32_le() as usize;
        if membership_bytes > membership.len() {
            return Err(short());
        }
        if membership_bytes < membership.len() {
            let end = (HEAD_BYTES + membership_bytes) as u64;
            return Err(corrupt("trailing bytes after the membership", end));
        }
        let hash = DatabaseHash(fields.get_u128_le());
        let [applied, data] = [(); 2].map(|()| Position {
            term: fields.get_u64_le(),
            node: fields.get_u64_le(),
            index: fields.get_u64_le(),
        });
        let stamp = FileStamp {
            bytes: fields.get_u64_le(),
            modified: (fields.get_i64_le(), fields.get_i64_le()),
            inode: fields.get_u64_le(),
        };
        let overlay = Overlay {
            salts: Salts(fields.get_u64_le().to_le_bytes()),
            frames: fields.get_u32_le(),
            checksum: Checksum {
                s0: fields.get_u32_le(),
                s1: fields.get_u32_le(),
            },
        };
        Ok(Self {
            applied,
            data: (flags & FLAG_DATA != 0).then_some(data),
            membership: membership.to_vec(),
            page_size,
            page_count,
            hash,
            stamp,
            is_closed: flags & FLAG_CLOSED != 0,
            overlay: (flags & FLAG_OVERLAY != 0).then_some(overlay),
        })
    }
}

fn stamp(lock: &StartLock) -> Result<FileStamp, Error> {
    let metadata = lock.file().metadata();
    let metadata = metadata.map_err(|e| Error::io("stat", lock.path(), e))?;
    Ok(FileStamp::of(&metadata))
}

/// Replaces a file atomically and durably.
fn replace(dir: &Path, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = dir.join(TEMPORARY_NAME);
    let mut file = OpenOptions::new()
        .create(true)
        .truncate(true)
        .write(true)
        .mode(0o600)
        .open(&temporary)?;
    file.write_all(bytes)?;
    disk_sync(DiskTarget::Checkpoint, 0, || file.sync_all())?;
    let directory = Directory::new(dir);
    std::fs::rename(&temporary, path)?;
    disk_sync(DiskTarget::Checkpoint, 0, || directory.sync())
}
