//! Data on its way into the database: one file in the data directory, and what it is. However much
//! comes, the log keeps the room that it needs.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use flate2::read::MultiGzDecoder;

use super::disk_space::reserve;
use super::scratch::{Scratch, check_room_beside};
use crate::api::Refusal;
use crate::api::blocking::blocking;
use crate::api::options::NodeOptions;
use sql::MAGIC;

/// What was received, by its first bytes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Content {
    /// A SQLite database.
    Database,
    /// Nothing at all.
    Nothing,
    /// Anything else is taken for SQL.
    Script,
}

/// Data that is being received, or was. It takes room on the disk until it is dropped.
#[derive(Debug)]
pub struct Upload {
    scratch: Scratch,
    file: File,
    dir: PathBuf,
    bytes: u64,
    /// Of them.
    checksum: crc32fast::Hasher,
    terms: Terms,
    /// What was not written yet, so that small pieces do not cost a call each.
    buffer: Vec<u8>,
}

/// What an upload may take.
#[derive(Clone, Copy, Debug)]
struct Terms {
    /// A larger one could not become one transaction.
    bytes_max: u64,
    /// What stays free on the disk.
    spare_bytes: u64,
}

impl Upload {
    pub(crate) async fn begin(options: &NodeOptions) -> Result<Self, Refusal> {
        let dir = options.data_dir.clone();
        let terms = Terms {
            bytes_max: options.transaction_bytes_max,
            spare_bytes: reserve(options),
        };
        blocking(move || Self::create(dir, terms)).await
    }

    fn create(dir: PathBuf, terms: Terms) -> Result<Self, Refusal> {
        check_room_beside(&dir, 0, terms.spare_bytes).map_err(Refusal::Busy)?;
        let scratch = Scratch::name(&dir).map_err(|error| failed(&error))?;
        let file = scratch.create().map_err(|error| failed(&error))?;
        Ok(Self {
            scratch,
            file,
            dir,
            bytes: 0,
            checksum: crc32fast::Hasher::new(),
            terms,
            buffer: Vec::new(),
        })
    }

    /// Takes the next bytes.
    ///
    /// # Errors
    ///
    /// `TooLarge`, `Busy` if the disk has no room, `Failed`.
    pub async fn push(mut self, bytes: &[u8]) -> Result<Self, Refusal> {
        if self.bytes + (self.buffer.len() + bytes.len()) as u64 > self.terms.bytes_max {
            return Err(too_large(self.terms.bytes_max));
        }
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() < BUFFER_BYTES {
            return Ok(self);
        }
        self.flush().await
    }

    /// Writes what is in the buffer, and looks whether there is room for more.
    async fn flush(mut self) -> Result<Self, Refusal> {
        blocking(move || {
            let buffer = std::mem::take(&mut self.buffer);
            self.append(&buffer)?;
            Ok(self)
        })
        .await
    }

    fn append(&mut self, bytes: &[u8]) -> Result<(), Refusal> {
        let spare_bytes = self.terms.spare_bytes;
        check_room_beside(&self.dir, bytes.len() as u64, spare_bytes).map_err(Refusal::Busy)?;
        self.file.write_all(bytes).map_err(|error| failed(&error))?;
        self.bytes += bytes.len() as u64;
        self.checksum.update(bytes);
        Ok(())
    }

    /// What tells it from other data.
    #[must_use]
    pub fn digest(&self) -> [u8; 12] {
        let mut digest = [0; 12];
        digest[..8].copy_from_slice(&self.bytes.to_le_bytes());
        digest[8..].copy_from_slice(&self.checksum.clone().finalize().to_le_bytes());
        digest
    }

    /// Ends the reception. What is compressed by gzip is uncompressed, within the same limit.
    ///
    /// # Errors
    ///
    /// `Unfit` if it is damaged gzip; those of [`push`](Self::push).
    pub async fn finish(self) -> Result<Self, Refusal> {
        let upload = self.flush().await?;
        let head = upload.head(2).map_err(|error| failed(&error))?;
        if head != GZIP_MAGIC {
            return Ok(upload);
        }
        blocking(move || upload.uncompressed()).await
    }

    fn uncompressed(self) -> Result<Self, Refusal> {
        let mut plain = Self::create(self.dir.clone(), self.terms)?;
        let source = File::open(self.path()).map_err(|error| failed(&error))?;
        let mut gzip = MultiGzDecoder::new(io::BufReader::new(source));
        let mut chunk = vec![0; BUFFER_BYTES];
        loop {
            let count = gzip
                .read(&mut chunk)
                .map_err(|error| Refusal::Unfit(format!("the gzip data is damaged: {error}")))?;
            if count == 0 {
                return Ok(plain);
            }
            if plain.bytes + count as u64 > plain.terms.bytes_max {
                return Err(too_large(plain.terms.bytes_max));
            }
            plain.append(&chunk[..count])?;
        }
    }

    /// What it is.
    ///
    /// # Errors
    ///
    /// `Failed` if the file cannot be read.
    pub fn content(&self) -> Result<Content, Refusal> {
        let head = self.head(MAGIC.len()).map_err(|error| failed(&error))?;
        Ok(if head == MAGIC {
            Content::Database
        } else if head.is_empty() {
            Content::Nothing
        } else {
            Content::Script
        })
    }

    fn head(&self, length: usize) -> io::Result<Vec<u8>> {
        let mut head = vec![0; length];
        let count = self.file.read_at(&mut head, 0)?;
        head.truncate(count);
        Ok(head)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn path(&self) -> &Path {
        self.scratch.path()
    }

    /// A run of its bytes; empty at the end. Blocks.
    pub(crate) fn run(&self, from: u64) -> io::Result<Vec<u8>> {
        let mut run = vec![0; BUFFER_BYTES];
        let count = self.file.read_at(&mut run, from)?;
        run.truncate(count);
        Ok(run)
    }
}

fn too_large(bytes_max: u64) -> Refusal {
    Refusal::TooLarge(format!(
        "more than {bytes_max} bytes cannot be loaded: a load is one transaction; raise \
         -max-transaction-bytes on all nodes, or load less at a time"
    ))
}

pub(crate) fn failed(error: &dyn std::fmt::Display) -> Refusal {
    Refusal::Failed(format!("the data to be loaded could not be kept: {error}"))
}

const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// One write, one frame between nodes.
const BUFFER_BYTES: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_log_needs_of_the_disk_is_not_taken() {
        let dir = tempfile::tempdir().unwrap();
        let begun = |spare_bytes| {
            let terms = Terms {
                bytes_max: 100,
                spare_bytes,
            };
            Upload::create(dir.path().to_owned(), terms)
        };
        let mut upload = begun(0).unwrap();
        assert_eq!(upload.append(b"SELECT 1"), Ok(()));
        // More than any disk has.
        upload.terms.spare_bytes = u64::MAX;
        assert!(matches!(upload.append(b"SELECT 1"), Err(Refusal::Busy(_))));
        assert!(matches!(begun(u64::MAX), Err(Refusal::Busy(_))));
        assert_eq!(upload.bytes(), 8);
    }
}
