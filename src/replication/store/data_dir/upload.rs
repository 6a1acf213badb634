//! Buffers uploaded data in a scratch file until it is loaded into the database.
//!
//! An upload never uses the disk space that is reserved for the Raft log.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flate2::read::MultiGzDecoder;

use crate::data_dir::scratch::{Scratch, check_space_with_reserve};
use crate::disk::space::{reserve, upload_reserve};
use wallaby_pages::{TemporarySpace, Tenant};
use wallaby_runtime::config::DatabaseConfig;
use wallaby_runtime::requests::RequestError;
use wallaby_runtime::tasks::blocking::{blocking, blocking_in_place, isolated};
use wallaby_sql::{CancelToken, MAGIC};

/// The kind of uploaded data, detected from its first bytes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Content {
    /// A SQLite database.
    Database,
    /// No data.
    Empty,
    /// Any other data, which is treated as SQL.
    Script,
}

/// Data that is being uploaded or has been uploaded. It uses disk space until it is dropped.
#[derive(Debug)]
pub struct Upload {
    /// Closed first, so that the disk frees the space when the name is removed.
    file: File,
    scratch: Scratch,
    dir: PathBuf,
    bytes: u64,
    /// CRC-32 of the bytes written so far.
    checksum: crc32fast::Hasher,
    /// Bytes that must stay free on the disk.
    spare_bytes: u64,
    space: TemporarySpace,
    /// Bytes not yet written, so that small pieces do not cost a system call each.
    buffer: Vec<u8>,
    is_verified: bool,
    is_consumed: AtomicBool,
}

impl Upload {
    /// Creates the file in the data directory. Fails with `Busy` if disk space is insufficient.
    pub async fn begin(options: &DatabaseConfig, tenant: &Tenant) -> Result<Self, RequestError> {
        let dir = options.data_dir.clone();
        let spare_bytes = reserve(options);
        let tenant = tenant.clone();
        blocking(move || Self::create(dir, spare_bytes, tenant)).await
    }

    /// Takes over a file on the same file system, without copying it.
    pub async fn adopt(
        options: &DatabaseConfig,
        tenant: &Tenant,
        path: PathBuf,
    ) -> Result<Self, RequestError> {
        let dir = options.data_dir.clone();
        let tenant = tenant.clone();
        // The file has its space already, however full the disk is.
        let mut upload = blocking(move || Self::create(dir, 0, tenant)).await?;
        upload.spare_bytes = reserve(options);
        let adopted = blocking(move || {
            std::fs::rename(path, upload.path())?;
            upload.file = File::options().read(true).write(true).open(upload.path())?;
            upload.bytes = upload.file.metadata()?.len();
            io::Result::Ok(upload)
        });
        adopted.await.map_err(|error| failed(&error))
    }

    /// Marks a copy of a replicated database whose page hashes have been verified. SQLite's
    /// integrity check could take hours, and could only reject what a cluster has held.
    #[must_use]
    pub const fn verified(mut self) -> Self {
        self.is_verified = true;
        self
    }

    /// See [`Self::verified`].
    pub const fn is_verified(&self) -> bool {
        self.is_verified
    }

    /// Returns whether the caller is to free the data that it has used. Only a small upload on a
    /// disk with ample space is kept, for another attempt after a failover. Blocks.
    pub fn begin_consuming(&self) -> bool {
        let spare_bytes = self.spare_bytes;
        if self.bytes > spare_bytes
            || check_space_with_reserve(&self.dir, 3 * self.bytes, 2 * spare_bytes).is_err()
        {
            self.is_consumed.store(true, Ordering::Release);
        }
        self.is_consumed()
    }

    /// Frees all data, subject to [`Self::begin_consuming`]. Blocks.
    pub fn consume(&self) {
        if self.begin_consuming() {
            // After an error, the space is freed when the upload is dropped.
            drop(self.file.set_len(0));
        }
    }

    /// Whether the data may be incomplete, so that it must not be loaded again.
    pub fn is_consumed(&self) -> bool {
        self.is_consumed.load(Ordering::Acquire)
    }

    fn create(dir: PathBuf, spare_bytes: u64, tenant: Tenant) -> Result<Self, RequestError> {
        check_space_with_reserve(&dir, 0, spare_bytes)?;
        let scratch = Scratch::name(&dir).map_err(|error| failed(&error))?;
        let file = scratch.create().map_err(|error| failed(&error))?;
        Ok(Self {
            scratch,
            file,
            dir,
            bytes: 0,
            checksum: crc32fast::Hasher::new(),
            spare_bytes,
            buffer: Vec::new(),
            is_verified: false,
            is_consumed: AtomicBool::new(false),
            space: TemporarySpace::new(tenant),
        })
    }

    /// Appends `bytes` to the upload.
    ///
    /// # Errors
    ///
    /// `TooLarge` if the database's size limit does not allow it, `Busy` if disk space is low,
    /// and `Failed` if the file cannot be written.
    pub async fn push(mut self, bytes: &[u8]) -> Result<Self, RequestError> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() < BUFFER_BYTES {
            return Ok(self);
        }
        self.flush().await
    }

    /// Checks the free disk space and writes the buffer to the file.
    async fn flush(mut self) -> Result<Self, RequestError> {
        blocking(move || {
            let buffer = std::mem::take(&mut self.buffer);
            self.append(&buffer)?;
            Ok(self)
        })
        .await
    }

    fn append(&mut self, bytes: &[u8]) -> Result<(), RequestError> {
        let grown = self.space.grow_to(self.bytes + bytes.len() as u64);
        grown
            .map_err(|error| RequestError::TooLarge(format!("cannot store the upload: {error}")))?;
        let spare_bytes = self.spare_bytes;
        check_space_with_reserve(&self.dir, bytes.len() as u64, spare_bytes)?;
        self.file.write_all(bytes).map_err(|error| failed(&error))?;
        self.bytes += bytes.len() as u64;
        self.checksum.update(bytes);
        Ok(())
    }

    /// The length and CRC-32 of the data, which distinguish it from other uploads.
    #[must_use]
    pub fn digest(&self) -> [u8; 12] {
        let mut digest = [0; 12];
        digest[..8].copy_from_slice(&self.bytes.to_le_bytes());
        digest[8..].copy_from_slice(&self.checksum.clone().finalize().to_le_bytes());
        digest
    }

    /// Completes the upload. Gzip data is decompressed.
    ///
    /// # Errors
    ///
    /// `InvalidInput` if the gzip data is invalid; otherwise like [`push`](Self::push).
    pub async fn finish(self) -> Result<Self, RequestError> {
        let upload = self.flush().await?;
        let head = upload.head(2).map_err(|error| failed(&error))?;
        if head != GZIP_MAGIC {
            return Ok(upload);
        }
        let cancel_token = CancelToken::default();
        let _cancel_on_drop = cancel_token.drop_guard();
        let tenant = upload.tenant().clone();
        isolated(tenant, cancel_token, "decompressing an upload", move || {
            upload.uncompressed()
        })
        .await?
    }

    /// The time that a load of this size may need. SQL with short rows loads at only 512 KiB/s.
    #[must_use]
    pub const fn load_time_max(&self) -> Duration {
        Duration::from_secs(1 + self.bytes / (512 << 10))
    }

    fn uncompressed(self) -> Result<Self, RequestError> {
        // Data that expands without end must not bring the node to its reserve.
        let spare_bytes = upload_reserve(self.spare_bytes);
        let mut plain = Self::create(self.dir.clone(), spare_bytes, self.tenant().clone())?;
        let source = File::open(self.path()).map_err(|error| failed(&error))?;
        let mut gzip = MultiGzDecoder::new(io::BufReader::new(&source));
        let mut freed_bytes = 0;
        let mut chunk = vec![0; BUFFER_BYTES];
        while !wallaby_sql::watchdog::interrupts() {
            let count = gzip.read(&mut chunk).map_err(|error| {
                RequestError::InvalidInput(format!("invalid gzip data: {error}"))
            })?;
            if count == 0 {
                return Ok(plain);
            }
            plain.append(&chunk[..count])?;
            let read_bytes = (&source)
                .stream_position()
                .map_err(|error| failed(&error))?;
            if read_bytes >= freed_bytes + FREE_BYTES {
                wallaby_platform::punch_hole(&self.file, freed_bytes..freed_bytes + FREE_BYTES);
                freed_bytes += FREE_BYTES;
            }
        }
        Err(failed(&"the request was cancelled"))
    }

    /// Detects the kind of data.
    ///
    /// # Errors
    ///
    /// `Failed` if the file cannot be read.
    pub fn content(&self) -> Result<Content, RequestError> {
        let head = self.head(MAGIC.len()).map_err(|error| failed(&error))?;
        Ok(if head == MAGIC {
            Content::Database
        } else if head.is_empty() {
            Content::Empty
        } else {
            Content::Script
        })
    }

    fn head(&self, length: usize) -> io::Result<Vec<u8>> {
        let mut head = vec![0; length];
        let count = blocking_in_place(|| self.file.read_at(&mut head, 0))?;
        head.truncate(count);
        Ok(head)
    }

    /// The database that the upload is for.
    pub const fn tenant(&self) -> &Tenant {
        self.space.tenant()
    }

    /// The size of the stored data in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The directory of the file, where a load may put its own scratch files.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The file with the data.
    pub fn path(&self) -> &Path {
        self.scratch.path()
    }

    /// Reads up to `BUFFER_BYTES` at offset `from`. The result is empty at the end. Blocks.
    pub fn run(&self, from: u64) -> io::Result<Vec<u8>> {
        let mut run = vec![0; BUFFER_BYTES];
        let count = self.file.read_at(&mut run, from)?;
        run.truncate(count);
        Ok(run)
    }
}

/// The client's error for an upload that could not be stored.
pub fn failed(error: &dyn std::fmt::Display) -> RequestError {
    RequestError::Failed(format!("failed to store the uploaded data: {error}"))
}

/// Compressed data is freed in pieces of this size, so that the disk need not hold both forms.
const FREE_BYTES: u64 = 4 << 20;
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// The size of one file write, and of one frame when the upload is forwarded. Every connection can
/// hold this much.
const BUFFER_BYTES: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upload_leaves_disk_reserve_free() {
        let dir = tempfile::tempdir().unwrap();
        let start_upload =
            |spare_bytes| Upload::create(dir.path().to_owned(), spare_bytes, Tenant::default());
        let mut upload = start_upload(0).unwrap();
        assert_eq!(upload.append(b"SELECT 1"), Ok(()));
        // No disk has this much free space.
        upload.spare_bytes = u64::MAX;
        assert!(matches!(
            upload.append(b"SELECT 1"),
            Err(RequestError::Busy(_))
        ));
        assert!(matches!(start_upload(u64::MAX), Err(RequestError::Busy(_))));
        assert_eq!(upload.bytes(), 8);
    }
}
