//! Decoding of a delta's page table and page images. See [`delta`](super::delta) for the layout.

use std::borrow::Cow;
use std::iter;

use zstd::bulk::Decompressor;

use super::delta::{ENCODING_PATCH, ENCODING_RAW, ENCODING_ZSTD, ENTRY_BYTES, u32_at};
use super::delta_error::{DeltaError, Violation};
use super::leb128;
use super::page::{PageNumber, PageSize};
use super::patch::{self, PAGES_MAX};

/// An entry of a delta's page table.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct TableEntry {
    /// The first page that the entry covers.
    pub first: PageNumber,
    /// The number of pages. Only a patch block has more than one.
    pub pages: usize,
    /// The length of the entry's data in the payload.
    pub bytes: usize,
    /// The encoding of that data.
    pub stored: Stored,
}

/// The encoding of a page table entry's data.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Stored {
    /// An uncompressed page image.
    Raw,
    /// A page image compressed with Zstandard.
    Zstd,
    /// A block of patches against the base pages.
    Patch,
}

impl TableEntry {
    /// Parses and validates one entry.
    pub(super) fn parse(bytes: &[u8; ENTRY_BYTES], page_size: PageSize) -> Result<Self, Violation> {
        let first = PageNumber::new(u32_at(bytes, 0)).ok_or(Violation::ZeroPageNumber)?;
        let length = u32_at(bytes, 4) as usize;
        let stored = match bytes[8] {
            ENCODING_RAW => Stored::Raw,
            ENCODING_ZSTD => Stored::Zstd,
            ENCODING_PATCH => Stored::Patch,
            _ => return Err(Violation::UnknownEncoding),
        };
        let pages = usize::from(bytes[9]) + 1;
        let pages_max = if stored == Stored::Patch {
            PAGES_MAX
        } else {
            1
        };
        if pages > pages_max {
            return Err(Violation::TooManyPagesInEntry);
        }
        if bytes[10..] != [0; 2] {
            return Err(Violation::ReservedBytes);
        }
        let possible = match stored {
            Stored::Raw => length == page_size.len(),
            Stored::Zstd | Stored::Patch => (1..pages * page_size.len()).contains(&length),
        };
        if !possible {
            return Err(Violation::PageLength);
        }
        Ok(Self {
            first,
            pages,
            bytes: length,
            stored,
        })
    }
}

/// The data of one page table entry. Iterating yields the entry's page numbers.
#[derive(Clone, Copy)]
pub(super) struct Block<'a> {
    next: Option<PageNumber>,
    more: usize,
    distances: &'a [u8],
    content: &'a [u8],
}

impl<'a> Block<'a> {
    /// Validates the page distances. The resulting page numbers ascend, but the caller must still
    /// check them against the page count.
    pub(super) fn parse(entry: &TableEntry, stored: &'a [u8]) -> Result<Self, Violation> {
        let mut last = entry.first.number();
        let mut content = stored;
        for _ in 1..entry.pages {
            let distance = leb128::take(&mut content, leb128::BYTES_MAX)?;
            if distance == 0 {
                return Err(Violation::PageOrder);
            }
            last = last
                .checked_add(distance)
                .ok_or(Violation::PageOutOfRange)?;
        }
        if content.is_empty() {
            return Err(Violation::EmptyPatchBlock);
        }
        Ok(Self {
            next: Some(entry.first),
            more: entry.pages - 1,
            distances: stored,
            content,
        })
    }
}

impl Iterator for Block<'_> {
    type Item = PageNumber;

    fn next(&mut self) -> Option<PageNumber> {
        let page = self.next?;
        self.next = self.more.checked_sub(1).map(|more| {
            self.more = more;
            let distance = leb128::take(&mut self.distances, leb128::BYTES_MAX);
            let number = page.number() + distance.expect("parse validated the distances");
            PageNumber::new(number).expect("page numbers ascend from 1")
        });
        Some(page)
    }
}

/// Decodes the page images of `blocks`, each given with its byte offset in the delta. An entry that
/// cannot be decoded yields a single error in place of its pages.
pub(super) fn images<'a, E: From<DeltaError>>(
    page_size: PageSize,
    mut blocks: impl Iterator<Item = (usize, TableEntry, Block<'a>)>,
    mut old: impl FnMut(PageNumber, &mut [u8]) -> Result<(), E>,
) -> impl Iterator<Item = Result<(PageNumber, Cow<'a, [u8]>), E>> {
    let mut decompressor = None;
    let mut patched = Vec::new().into_iter();
    iter::from_fn(move || {
        if let Some((page, image)) = patched.next() {
            return Some(Ok((page, Cow::Owned(image))));
        }
        let (offset, entry, block) = blocks.next()?;
        let image = match entry.stored {
            Stored::Raw => Ok(Cow::Borrowed(block.content)),
            Stored::Zstd => decompress(&mut decompressor, block.content, page_size)
                .map(Cow::Owned)
                .ok_or(Violation::Decompression.at(offset)),
            Stored::Patch => match patch(page_size, block, offset, &mut old) {
                Ok(pages) => {
                    patched = pages.into_iter();
                    let (page, image) = patched.next().expect("a block has at least one page");
                    return Some(Ok((page, Cow::Owned(image))));
                }
                Err(error) => return Some(Err(error)),
            },
        };
        Some(image.map(|image| (entry.first, image)).map_err(E::from))
    })
}

/// Returns `None` if the frame is invalid or does not produce exactly one page. The output buffer
/// is one page long, and zstd never writes past it regardless of the size that the frame declares.
fn decompress(
    decompressor: &mut Option<Decompressor<'static>>,
    stored: &[u8],
    page_size: PageSize,
) -> Option<Vec<u8>> {
    let decompressor = decompressor
        .get_or_insert_with(|| Decompressor::new().expect("cannot allocate a zstd decompressor"));
    let mut image = vec![0; page_size.len()];
    let length = decompressor
        .decompress_to_buffer(stored, &mut image[..])
        .ok()?;
    (length == image.len()).then_some(image)
}

fn patch<E: From<DeltaError>>(
    page_size: PageSize,
    block: Block<'_>,
    offset: usize,
    mut old: impl FnMut(PageNumber, &mut [u8]) -> Result<(), E>,
) -> Result<Vec<(PageNumber, Vec<u8>)>, E> {
    let mut images = Vec::new();
    for page in block {
        let mut image = vec![0; page_size.len()];
        old(page, &mut image)?;
        images.push(image);
    }
    patch::apply(&mut images, block.content).map_err(|_| Violation::PatchMismatch.at(offset))?;
    Ok(block.zip(images).collect())
}
