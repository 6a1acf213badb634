//! Decoder for a b-tree page and its cells (SQLite file format, "B-tree Pages").
//!
//! Page header, at offset 0, or 100 on page 1:
//!
//! | Offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 | 1 | kind | 2 index interior, 5 table interior, 10 index leaf, 13 table leaf |
//! | 1 | 2 | first freeblock | 0 = none |
//! | 3 | 2 | cells | number of cells |
//! | 5 | 2 | content | start of the cell content area; 0 means 65536 |
//! | 7 | 1 | fragments | total free bytes in fragments of fewer than 4 bytes |
//! | 8 | 4 | right child | interior pages only |
//!
//! The header is followed by the 2-byte cell pointers in key order. A cell consists of the left
//! child (4 bytes, interior pages), the payload size (varint, except on table interior pages), the
//! rowid (varint, table pages), the local payload, and the first overflow page (4 bytes, only if
//! the payload overflows).

use std::fmt;
use std::ops::Range;

use wallaby_wal::PageNumber;

use super::header::HEADER_BYTES;
use super::{PageError, PageErrorKind, u16_at, u32_at, varint};

/// The type of a b-tree page.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum BtreeKind {
    /// Index keys and child pointers.
    IndexInterior,
    /// Index keys.
    IndexLeaf,
    /// Rowids and child pointers.
    TableInterior,
    /// Table rows.
    TableLeaf,
}

impl BtreeKind {
    /// Decodes the type byte of a page header.
    #[must_use]
    pub const fn of(byte: u8) -> Option<Self> {
        match byte {
            2 => Some(Self::IndexInterior),
            5 => Some(Self::TableInterior),
            10 => Some(Self::IndexLeaf),
            13 => Some(Self::TableLeaf),
            _ => None,
        }
    }

    /// Whether the page has children.
    #[must_use]
    pub const fn is_interior(self) -> bool {
        matches!(self, Self::IndexInterior | Self::TableInterior)
    }

    /// Whether the page belongs to a table b-tree, whose keys are rowids.
    #[must_use]
    pub const fn is_table(self) -> bool {
        matches!(self, Self::TableInterior | Self::TableLeaf)
    }
}

impl fmt::Display for BtreeKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::IndexInterior => "index interior",
            Self::IndexLeaf => "index leaf",
            Self::TableInterior => "table interior",
            Self::TableLeaf => "table leaf",
        })
    }
}

/// A b-tree page with a decoded header.
#[derive(Clone, Copy, Debug)]
pub struct BtreePage<'a> {
    /// The page type.
    pub kind: BtreeKind,
    /// The number of cells according to the header.
    pub cells: u16,
    /// The byte offset of the cell content area.
    pub content: u32,
    /// The total size of the free fragments that are too small to be freeblocks, in bytes.
    pub fragments: u8,
    /// The right-most child of an interior page.
    pub right_child: Option<PageNumber>,
    first_freeblock: u16,
    /// The byte offset of the cell pointer array.
    pointers: usize,
    bytes: &'a [u8],
    usable: usize,
}

/// A decoded b-tree cell.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Cell {
    /// The zero-based position in the cell pointer array.
    pub index: u16,
    /// The byte offset of the cell in the page.
    pub offset: usize,
    /// The number of bytes that the cell occupies in the page.
    pub bytes: usize,
    /// The child with the smaller keys.
    pub left_child: Option<u32>,
    /// The key, on table pages.
    pub rowid: Option<i64>,
    /// The payload size in bytes, including overflow.
    pub payload_bytes: Option<u64>,
    /// The byte range of the local payload in the page.
    pub local: Range<usize>,
    /// The first overflow page.
    pub overflow: Option<PageNumber>,
}

impl<'a> BtreePage<'a> {
    /// Decodes the page header. `bytes` is the whole page and `usable` is its usable size.
    ///
    /// # Errors
    ///
    /// Fails if the header is truncated or the type byte is invalid.
    pub fn parse(page: PageNumber, bytes: &'a [u8], usable: usize) -> Result<Self, PageError> {
        let start = if page == PageNumber::FIRST {
            HEADER_BYTES
        } else {
            0
        };
        let usable = usable.min(bytes.len());
        let fault = |kind, offset| PageError {
            kind,
            offset: start + offset,
        };
        let short = || fault(PageErrorKind::TruncatedHeader, 0);
        let head = bytes.get(start..usable).ok_or_else(short)?;
        let byte = *head.first().ok_or_else(short)?;
        let kind = BtreeKind::of(byte).ok_or_else(|| fault(PageErrorKind::InvalidPageType, 0))?;
        let half = |offset| u16_at(head, offset).ok_or_else(short);
        let right_child = if kind.is_interior() {
            PageNumber::new(u32_at(head, 8).ok_or_else(short)?)
        } else {
            None
        };
        let content = match half(5)? {
            0 => 65536,
            content => u32::from(content),
        };
        Ok(Self {
            kind,
            cells: half(3)?,
            content,
            fragments: *head.get(7).ok_or_else(short)?,
            right_child,
            first_freeblock: half(1)?,
            pointers: start + if kind.is_interior() { 12 } else { 8 },
            bytes,
            usable,
        })
    }

    /// Decodes the cells in key order, yielding an error for each malformed cell.
    pub fn cells(&self) -> impl Iterator<Item = Result<Cell, PageError>> + '_ {
        (0..self.cells).map(|index| self.cell(index))
    }

    fn cell(&self, index: u16) -> Result<Cell, PageError> {
        let pointer = self.pointers + 2 * usize::from(index);
        let fault = |kind, offset| PageError { kind, offset };
        let used = self.bytes.get(..self.usable).unwrap_or(self.bytes);
        let offset = u16_at(used, pointer)
            .map(usize::from)
            .ok_or_else(|| fault(PageErrorKind::PointerOutOfBounds, pointer))?;
        if offset < self.pointers + 2 * usize::from(self.cells) {
            return Err(fault(PageErrorKind::PointerIntoHeader, pointer));
        }
        let outside = || fault(PageErrorKind::CellOutOfBounds, offset);
        let mut at = offset;
        let mut left_child = None;
        if self.kind.is_interior() {
            left_child = Some(u32_at(used, at).ok_or_else(outside)?);
            at += 4;
        }
        let mut number = || {
            let (value, bytes) = varint(used.get(at..)?)?;
            at += bytes;
            Some(value)
        };
        let payload_bytes = match self.kind {
            BtreeKind::TableInterior => None,
            _ => Some(number().ok_or_else(outside)?),
        };
        let rowid = if self.kind.is_table() {
            Some(number().ok_or_else(outside)?.cast_signed())
        } else {
            None
        };
        let local_bytes = payload_bytes.map_or(0, |bytes| self.local_bytes(bytes));
        let local = at..at + local_bytes;
        if local.end > used.len() {
            return Err(outside());
        }
        let mut end = local.end;
        let mut overflow = None;
        if payload_bytes.is_some_and(|bytes| bytes > local_bytes as u64) {
            overflow = PageNumber::new(u32_at(used, end).ok_or_else(outside)?);
            end += 4;
        }
        Ok(Cell {
            index,
            offset,
            // A cell takes at least 4 bytes, so that it can become a freeblock.
            bytes: (end - offset).max(4),
            left_child,
            rowid,
            payload_bytes,
            local,
            overflow,
        })
    }

    /// Returns the size of the local payload: the whole payload if it fits; otherwise the size that
    /// fills the last overflow page exactly, if that fits; otherwise the minimum local size.
    fn local_bytes(&self, payload_bytes: u64) -> usize {
        let usable = self.usable;
        let most = match self.kind {
            BtreeKind::TableLeaf | BtreeKind::TableInterior => usable.saturating_sub(35),
            BtreeKind::IndexInterior | BtreeKind::IndexLeaf => {
                (usable.saturating_sub(12) * 64 / 255).saturating_sub(23)
            }
        };
        let least = (usable.saturating_sub(12) * 32 / 255).saturating_sub(23);
        let Some(bytes) = usize::try_from(payload_bytes)
            .ok()
            .filter(|bytes| *bytes > most)
        else {
            // A size that does not fit in `usize` falls back to the minimum.
            return usize::try_from(payload_bytes).unwrap_or(least).min(most);
        };
        let full = least + (bytes - least) % usable.saturating_sub(4).max(1);
        if full <= most { full } else { least }
    }

    /// Yields the offset and size in bytes of each freeblock. Stops after the first invalid one.
    pub fn freeblocks(&self) -> impl Iterator<Item = Result<(usize, usize), PageError>> + '_ {
        let mut next = usize::from(self.first_freeblock);
        let mut least = 0;
        std::iter::from_fn(move || {
            if next == 0 {
                return None;
            }
            let at = next;
            next = 0;
            let fault = |kind| Some(Err(PageError { kind, offset: at }));
            // Freeblocks are linked in ascending order, which also rules out cycles.
            if at < least {
                return fault(PageErrorKind::FreeblockOutOfOrder);
            }
            let (Some(following), Some(bytes)) =
                (u16_at(self.bytes, at), u16_at(self.bytes, at + 2))
            else {
                return fault(PageErrorKind::FreeblockOutOfBounds);
            };
            let bytes = usize::from(bytes);
            if bytes < 4 || at + bytes > self.usable {
                return fault(PageErrorKind::InvalidFreeblockSize);
            }
            least = at + bytes;
            next = usize::from(following);
            Some(Ok((at, bytes)))
        })
    }

    /// Returns the number of free bytes: unallocated space, freeblocks and fragments.
    ///
    /// # Errors
    ///
    /// Fails if a freeblock or the offset of the cell content area is invalid.
    pub fn free_bytes(&self) -> Result<usize, PageError> {
        let begin = self.pointers + 2 * usize::from(self.cells);
        let content = self.content as usize;
        if content < begin || content > self.usable {
            return Err(PageError {
                kind: PageErrorKind::ContentOutOfBounds,
                offset: self.pointers,
            });
        }
        let mut free = content - begin + usize::from(self.fragments);
        for block in self.freeblocks() {
            free += block?.1;
        }
        Ok(free)
    }

    /// The bytes of a cell's local payload.
    #[must_use]
    pub fn local(&self, cell: &Cell) -> &'a [u8] {
        self.bytes.get(cell.local.clone()).unwrap_or_default()
    }
}
