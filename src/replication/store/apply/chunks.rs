//! Stages the chunks of a large transaction until the last one arrives.
//!
//! The leader stages its own chunks too, because its proposal may be discarded while the first
//! chunks stay in the log.
//!
//! Chunks are kept in memory up to a limit, and beyond that in an unlinked spool file in the data
//! directory. Staged chunks need not survive a crash: the durable applied position stays before the
//! first chunk, so the log delivers them all again.

use std::borrow::Cow;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use tokio::runtime::Handle;

use crate::snapshot::PageImage;
use wallaby_pages::SpooledBytes;
use wallaby_runtime::tasks::blocking::blocking_in_place;
use wallaby_wal::{DatabaseHash, Delta, PageNumber, Stored};

/// The chunks received so far, in order.
pub struct StagedChunks {
    dir: PathBuf,
    memory_bytes_max: u64,
    bytes: u64,
    expected_bytes: u64,
    chunks: Vec<ChunkLocation>,
    pages: usize,
    spool: SpooledBytes,
}

enum ChunkLocation {
    Memory(Delta),
    Spool { offset: u64, bytes: usize },
}

impl StagedChunks {
    pub fn new(dir: PathBuf, memory_bytes_max: u64) -> Self {
        Self {
            spool: SpooledBytes::new(dir.join(SPOOL_NAME), 0),
            dir,
            memory_bytes_max,
            bytes: 0,
            expected_bytes: 0,
            chunks: Vec::new(),
            pages: 0,
        }
    }

    /// The number of staged chunks.
    pub fn len(&self) -> usize {
        self.chunks.len()
    }

    /// The total number of pages in the staged chunks.
    pub fn pages(&self) -> usize {
        self.pages
    }

    /// The uncompressed size of the whole transaction, rounded up to whole chunks.
    pub(crate) fn expected_bytes(&self) -> u64 {
        self.expected_bytes
    }

    /// Stages the next chunk.
    pub fn push(&mut self, chunk: Delta) -> io::Result<()> {
        let header = chunk.header();
        if header.chunk.is_first() {
            let pages_bytes = chunk.len() as u64 * u64::from(header.page_size.bytes());
            let rows_bytes = Delta::peek_rows_bytes(chunk.bytes()).unwrap_or(0) as u64;
            self.expected_bytes = (pages_bytes + rows_bytes).saturating_mul(header.chunk.of.into());
        }
        self.pages += chunk.len();
        let bytes = chunk.bytes().len();
        if self.bytes + bytes as u64 <= self.memory_bytes_max {
            self.bytes += bytes as u64;
            self.chunks.push(ChunkLocation::Memory(chunk));
            return Ok(());
        }
        let offset = self.spool.len();
        blocking_in_place(|| self.spool.write_all(chunk.bytes()))?;
        self.chunks.push(ChunkLocation::Spool { offset, bytes });
        Ok(())
    }

    /// Iterates over the chunks in order, reading spooled ones back one at a time.
    pub fn chunks(&self) -> impl Iterator<Item = Result<Delta, wallaby_pages::Error>> + '_ {
        self.chunks.iter().map(|location| match location {
            ChunkLocation::Memory(delta) => Ok(delta.clone()),
            ChunkLocation::Spool { offset, bytes } => {
                let mut encoded = vec![0; *bytes];
                let read = self.spool.read_at(&mut encoded, *offset);
                read.map_err(spool_error("read", &self.dir))?;
                Ok(Delta::decode(Bytes::from(encoded))?)
            }
        })
    }
}

impl Drop for StagedChunks {
    /// Closing the spool frees its blocks, which takes seconds on a busy disk. On Raft's worker
    /// that would stop the heartbeats.
    fn drop(&mut self) {
        if !self.spool.is_empty()
            && let Ok(runtime) = Handle::try_current()
        {
            let spool = std::mem::take(&mut self.spool);
            runtime.spawn_blocking(|| drop(spool));
        }
    }
}

/// The database hash that a transaction requires, which is stored in its first chunk.
pub(crate) fn first_hash(
    earlier: Option<&StagedChunks>,
    last: &Delta,
) -> Result<DatabaseHash, wallaby_pages::Error> {
    match earlier.and_then(|chunks| chunks.chunks().next()) {
        Some(first) => Ok(first?.header().hash_before),
        None => Ok(last.header().hash_before),
    }
}

/// Iterates over the chunks of a transaction, with one in memory at a time.
pub(crate) fn all_chunks<'a>(
    earlier: Option<&'a StagedChunks>,
    last: &'a Delta,
) -> impl Iterator<Item = Result<Delta, wallaby_pages::Error>> + 'a {
    let earlier = earlier.into_iter().flat_map(StagedChunks::chunks);
    earlier.chain([Ok(last.clone())])
}

/// Returns the pages of a chunk in ascending order. `old` reads the previous version of a page.
pub(crate) fn pages_of(
    chunk: &Delta,
    old: impl FnMut(PageNumber, &mut [u8]) -> Result<(), wallaby_pages::Error>,
) -> Result<Vec<PageImage<'static>>, wallaby_pages::Error> {
    let owned = |(number, image): PageImage<'_>| (number, Cow::Owned(image.into_owned()));
    let pages = chunk.pages(old).map(|page| page.map(owned));
    let mut pages = pages.collect::<Result<Vec<_>, _>>()?;
    pages.sort_unstable_by_key(|(page, _)| *page);
    Ok(pages)
}

/// For each page of a chunk, whether it is stored as a patch.
fn patch_flags(chunk: &Delta) -> impl Iterator<Item = bool> + '_ {
    let entries = chunk.page_table();
    entries.flat_map(|entry| std::iter::repeat_n(entry.stored == Stored::Patch, entry.pages))
}

/// The pages whose previous versions a transaction requires.
pub(crate) fn base_pages(
    earlier: Option<&StagedChunks>,
    last: &Delta,
) -> Result<Vec<PageNumber>, wallaby_pages::Error> {
    let mut bases = Vec::new();
    for chunk in all_chunks(earlier, last) {
        let chunk = chunk?;
        let pages = chunk.page_numbers().zip(patch_flags(&chunk));
        bases.extend(pages.filter_map(|(page, is_patch)| is_patch.then_some(page)));
    }
    Ok(bases)
}

fn spool_error(what: &'static str, dir: &Path) -> impl FnOnce(io::Error) -> wallaby_pages::Error {
    move |source| wallaby_pages::Error::Io {
        what,
        file: dir.join(SPOOL_NAME),
        source,
    }
}

/// The name of the spool file until it is unlinked.
const SPOOL_NAME: &str = "parts.spool";
