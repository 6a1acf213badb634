//! Stages the chunks of a large transaction until the last one arrives.
//!
//! The leader stages its own chunks too, because its proposal may be discarded while the first
//! chunks stay in the log.
//!
//! Chunks are kept in memory up to a limit, and beyond that in an unlinked spool file in the data
//! directory. Staged chunks need not survive a crash: the durable applied position stays before the
//! first chunk, so the log delivers them all again.

use std::borrow::Cow;
use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::snapshot::PageImage;
use wal::{Chunk, DatabaseHash, Delta, DeltaError, PageNumber};

/// The chunks received so far, in order.
pub(crate) struct StagedChunks {
    dir: PathBuf,
    memory_bytes_max: u64,
    bytes: u64,
    chunks: Vec<ChunkLocation>,
    pages: usize,
    has_patches: bool,
    spool: Option<File>,
}

enum ChunkLocation {
    Memory(Delta),
    Spool { offset: u64, bytes: usize },
}

impl StagedChunks {
    pub(crate) fn new(dir: PathBuf, memory_bytes_max: u64) -> Self {
        Self {
            dir,
            memory_bytes_max,
            bytes: 0,
            chunks: Vec::new(),
            pages: 0,
            has_patches: false,
            spool: None,
        }
    }

    /// The number of staged chunks.
    pub(crate) fn len(&self) -> usize {
        self.chunks.len()
    }

    /// The total number of pages in the staged chunks.
    pub(crate) fn pages(&self) -> usize {
        self.pages
    }

    /// Stages the next chunk.
    pub(crate) fn push(&mut self, chunk: Delta) -> io::Result<()> {
        self.pages += chunk.len();
        self.has_patches |= !chunk.is_self_contained();
        let bytes = chunk.bytes().len();
        if self.bytes + bytes as u64 <= self.memory_bytes_max {
            self.bytes += bytes as u64;
            self.chunks.push(ChunkLocation::Memory(chunk));
            return Ok(());
        }
        if self.spool.is_none() {
            self.spool = Some(nameless_file(&self.dir, SPOOL_NAME)?);
        }
        let spool = self.spool.as_mut().expect("opened above");
        let offset = spool.seek(SeekFrom::End(0))?;
        spool.write_all(chunk.bytes())?;
        self.chunks.push(ChunkLocation::Spool { offset, bytes });
        Ok(())
    }

    /// Iterates over the chunks in order, reading spooled ones back one at a time.
    pub(crate) fn chunks(&self) -> impl Iterator<Item = Result<Delta, pages::Error>> + '_ {
        self.chunks.iter().map(|location| match location {
            ChunkLocation::Memory(delta) => Ok(delta.clone()),
            ChunkLocation::Spool { offset, bytes } => {
                let mut encoded = vec![0; *bytes];
                let spool = self
                    .spool
                    .as_ref()
                    .expect("a spooled chunk has a spool file");
                let read = spool.read_exact_at(&mut encoded, *offset);
                read.map_err(spool_error("read", &self.dir))?;
                Ok(Delta::decode(Bytes::from(encoded))?)
            }
        })
    }
}

/// The database hash that a transaction requires, which is stored in its first chunk.
pub(crate) fn first_hash(
    earlier: Option<&StagedChunks>,
    last: &Delta,
) -> Result<DatabaseHash, pages::Error> {
    match earlier.and_then(|chunks| chunks.chunks().next()) {
        Some(first) => Ok(first?.header().hash_before),
        None => Ok(last.header().hash_before),
    }
}

/// Iterates over all pages of a transaction in ascending order, with one chunk in memory at a time.
///
/// `old` reads the previous version of a page. It is called before this function returns, because
/// the pages may be overwritten during iteration.
pub(crate) fn all_pages<'a>(
    earlier: Option<&'a StagedChunks>,
    last: &'a Delta,
    old: impl FnMut(PageNumber, &mut [u8]) -> Result<(), pages::Error>,
) -> Result<AllPages<'a>, pages::Error> {
    if last.header().chunk == Chunk::WHOLE {
        let pages: Result<Vec<_>, _> = last.pages(old).collect();
        let mut pages = pages?;
        pages.sort_unstable_by_key(|(page, _)| *page);
        let pages = pages.into_iter().map(|page| owned(Ok(page)));
        return Ok(Box::new(pages.collect::<Vec<_>>().into_iter()));
    }
    if let Some(earlier) = earlier.filter(|_| has_patches(earlier, last)) {
        let chunks = earlier.chunks().chain([Ok(last.clone())]);
        return spooled_pages(&earlier.dir, chunks, old);
    }
    let earlier = earlier.into_iter().flat_map(StagedChunks::chunks);
    let earlier = earlier.flat_map(|chunk| match chunk {
        Ok(chunk) => chunk.full_pages().map(owned).collect(),
        Err(error) => vec![Err(error)],
    });
    let last = last.full_pages();
    Ok(Box::new(
        earlier.chain(last.map(|page| page.map_err(pages::Error::from))),
    ))
}

/// Whether applying a transaction requires the previous versions of its pages.
pub(crate) fn has_patches(earlier: Option<&StagedChunks>, last: &Delta) -> bool {
    earlier.is_some_and(|earlier| earlier.has_patches) || !last.is_self_contained()
}

/// Applies the patches of all chunks, and keeps the resulting pages in a file until they are read.
fn spooled_pages(
    dir: &Path,
    chunks: impl Iterator<Item = Result<Delta, pages::Error>>,
    mut old: impl FnMut(PageNumber, &mut [u8]) -> Result<(), pages::Error>,
) -> Result<AllPages<'_>, pages::Error> {
    let mut file = nameless_file(dir, SPOOL_NAME).map_err(spool_error("create", dir))?;
    let mut writer = BufWriter::with_capacity(BUFFER_BYTES, &file);
    let (mut numbers, mut page_bytes) = (Vec::new(), 0);
    for chunk in chunks {
        for page in chunk?.pages(&mut old) {
            let (number, image) = page?;
            writer
                .write_all(&image)
                .map_err(spool_error("write", dir))?;
            numbers.push(number);
            page_bytes = image.len();
        }
    }
    writer.flush().map_err(spool_error("write", dir))?;
    drop(writer);
    file.rewind().map_err(spool_error("read", dir))?;
    let mut reader = BufReader::with_capacity(BUFFER_BYTES, file);
    Ok(Box::new(numbers.into_iter().map(move |number| {
        let mut image = vec![0; page_bytes];
        reader
            .read_exact(&mut image)
            .map_err(spool_error("read", dir))?;
        Ok((number, Cow::Owned(image)))
    })))
}

fn spool_error(what: &'static str, dir: &Path) -> impl FnOnce(io::Error) -> pages::Error {
    move |source| pages::Error::Io {
        what,
        file: dir.join(SPOOL_NAME),
        source,
    }
}

/// See [`all_pages`].
type AllPages<'a> = Box<dyn Iterator<Item = Result<PageImage<'a>, pages::Error>> + 'a>;

/// Copies a page so that it can outlive its chunk.
fn owned(page: Result<PageImage<'_>, DeltaError>) -> Result<PageImage<'static>, pages::Error> {
    let (number, image) = page?;
    Ok((number, Cow::Owned(image.into_owned())))
}

/// Creates and unlinks a file, so that it is deleted when its last descriptor closes.
fn nameless_file(dir: &Path, name: &str) -> io::Result<File> {
    let path = dir.join(name);
    let file = File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(true)
        .open(&path)?;
    fs::remove_file(&path)?;
    Ok(file)
}

const BUFFER_BYTES: usize = 256 << 10;
/// The name of the spool file until it is unlinked.
const SPOOL_NAME: &str = "parts.spool";
