//! Divides a transaction into deltas that each fit into one log entry.
//!
//! The captured rows come first, in units of one page size, and the pages follow. Every chunk but
//! the last has the same number of units, so a follower can estimate the size of the transaction
//! from its first chunk. The last chunk has at least one page, and the metadata.

use std::io;

use bytes::Bytes;

use pages::Captured;
use sql::RowSpool;
use wal::{Chunk, DatabaseHash, DeltaHeader, DeltaWriter, Encoding, PageSize};

/// A transaction and its division into chunks.
pub(super) struct Split<'a> {
    pub(super) transaction: &'a Captured<'a>,
    /// The header for the whole transaction.
    pub(super) header: DeltaHeader,
    metadata: Vec<u8>,
    /// `None` unless change data capture is enabled.
    rows: Option<RowSpool>,
    row_units: usize,
    units_per_chunk: usize,
    /// The number of chunks.
    pub(super) of: u32,
}

/// The number of units that `bytes` of captured rows occupy.
pub(super) fn row_units(bytes: u64, page_size: PageSize) -> u64 {
    bytes.div_ceil(page_size.bytes().into())
}

impl<'a> Split<'a> {
    pub(super) fn new(
        transaction: &'a Captured<'a>,
        header: DeltaHeader,
        metadata: Vec<u8>,
        rows: Option<RowSpool>,
        entry_bytes_max: usize,
    ) -> Self {
        let row_units = row_units(rows.as_ref().map_or(0, RowSpool::len), header.page_size);
        let row_units = usize::try_from(row_units).expect("the size of a transaction is limited");
        let one = DeltaWriter::bytes_max_for(header.page_size, 1);
        let two = DeltaWriter::bytes_max_for(header.page_size, 2);
        let units_per_chunk = entry_bytes_max.saturating_sub(one) / (two - one) + 1;
        let of = (row_units + transaction.page_numbers().len()).div_ceil(units_per_chunk);
        Self {
            transaction,
            header,
            metadata,
            rows,
            row_units,
            units_per_chunk,
            of: u32::try_from(of).expect("the size of a transaction is limited"),
        }
    }

    /// Encodes chunk `number`, counted from 1. Only a transaction with a single chunk has patches,
    /// because a follower could not keep the previous versions of more pages in memory.
    pub(super) fn encode(&self, number: u32) -> io::Result<Bytes> {
        let header = self.chunk_header(number);
        let page_bytes = header.page_size.len();
        let first = (number as usize - 1) * self.units_per_chunk;
        let mut writer = DeltaWriter::new(header, Encoding::Zstd);
        if let Some(rows) = &self.rows {
            let offset = first as u64 * page_bytes as u64;
            writer.set_rows(&rows.read(offset, self.units_per_chunk * page_bytes)?);
        }
        if header.chunk.is_last() {
            writer.set_metadata(&self.metadata);
        }
        if self.of == 1 {
            return self.transaction.patches_into(writer);
        }
        let mut image = vec![0; page_bytes];
        let pages = self.transaction.page_numbers().iter().enumerate();
        let end = (first + self.units_per_chunk).saturating_sub(self.row_units);
        for (index, page) in pages.take(end).skip(first.saturating_sub(self.row_units)) {
            self.transaction.read(index, &mut image)?;
            writer.push(*page, &image);
        }
        Ok(writer.finish())
    }

    fn chunk_header(&self, number: u32) -> DeltaHeader {
        let chunk = Chunk {
            number,
            of: self.of,
        };
        let carried = |hash, carries| {
            if carries {
                hash
            } else {
                DatabaseHash::default()
            }
        };
        DeltaHeader {
            hash_before: carried(self.header.hash_before, chunk.is_first()),
            hash_after: carried(self.header.hash_after, chunk.is_last()),
            chunk,
            ..self.header
        }
    }
}
