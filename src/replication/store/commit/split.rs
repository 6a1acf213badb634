//! Divides a transaction into deltas that each fit into one log entry.
//!
//! The captured rows come first, in units of one page size, and the pages follow. Every chunk but
//! the last has the same number of units, so a follower can estimate the size of the transaction
//! from its first chunk. The last chunk has at least one page, and the metadata.

use std::sync::mpsc;
use std::{io, thread};

use bytes::Bytes;

use wallaby_pages::{Captured, CapturedImages, DatabaseSnapshot};
use wallaby_sql::RowSpool;
use wallaby_wal::{Chunk, DatabaseHash, DeltaHeader, DeltaWriter, Encoding, PageSize};

/// Independent of the CPU count, so that a simulation seed replays identically on every machine.
const ENCODERS: usize = 3;

/// A transaction and its division into chunks.
pub(crate) struct Split<'a> {
    images: CapturedImages<'a>,
    pages: usize,
    /// The header for the whole transaction.
    pub(crate) header: DeltaHeader,
    metadata: Vec<u8>,
    /// `None` unless change data capture is enabled.
    rows: Option<RowSpool>,
    row_units: usize,
    units_per_chunk: usize,
    /// The number of chunks.
    pub(crate) of: u32,
}

/// The number of units that `bytes` of captured rows occupy.
pub(crate) fn row_units(bytes: u64, page_size: PageSize) -> u64 {
    bytes.div_ceil(page_size.bytes().into())
}

/// The number of units that fit into one log entry.
pub(crate) fn units_per_chunk(page_size: PageSize, entry_bytes_max: usize) -> usize {
    let one = DeltaWriter::bytes_max_for(page_size, 1);
    let two = DeltaWriter::bytes_max_for(page_size, 2);
    entry_bytes_max.saturating_sub(one) / (two - one) + 1
}

impl<'a> Split<'a> {
    pub(crate) fn new(
        transaction: &'a Captured<'a>,
        header: DeltaHeader,
        metadata: Vec<u8>,
        rows: Option<RowSpool>,
        entry_bytes_max: usize,
    ) -> Self {
        let row_units = row_units(rows.as_ref().map_or(0, RowSpool::len), header.page_size);
        let row_units = usize::try_from(row_units).expect("the size of a transaction is limited");
        let units_per_chunk = units_per_chunk(header.page_size, entry_bytes_max);
        let pages = transaction.page_numbers().len();
        let of = (row_units + pages).div_ceil(units_per_chunk);
        Self {
            images: transaction.images(),
            pages,
            header,
            metadata,
            rows,
            row_units,
            units_per_chunk,
            of: u32::try_from(of).expect("the size of a transaction is limited"),
        }
    }

    /// Encodes a transaction that has a single chunk.
    pub(crate) fn encode_whole(&self, transaction: &Captured<'_>) -> io::Result<Bytes> {
        if transaction.is_load() {
            return self.encode(1, None);
        }
        transaction.patches_into(self.writer(1)?)
    }

    /// Passes the encoded chunks to `consume` in order. Other threads encode them ahead of time,
    /// because compression takes longer than executing the transaction. The chunks have patches
    /// only if `base`, the database before the transaction, is given.
    pub(crate) fn with_chunks<T>(
        &self,
        base: Option<&DatabaseSnapshot>,
        consume: impl FnOnce(&mut dyn Iterator<Item = io::Result<Bytes>>) -> T,
    ) -> T {
        thread::scope(|scope| {
            let start_encoder = |first: u32| {
                let (sender, receiver) = mpsc::sync_channel(0);
                let encode = move || {
                    for number in (first..=self.of).step_by(ENCODERS) {
                        if sender.send(self.encode(number, base)).is_err() {
                            return;
                        }
                    }
                };
                let builder = thread::Builder::new().name("encoder".to_owned());
                builder.spawn_scoped(scope, encode).ok().map(|_| receiver)
            };
            let encoders: Vec<_> = (1..=self.of).take(ENCODERS).map(start_encoder).collect();
            // This thread encodes the chunks of an encoder that could not be started.
            let receive = |(number, encoder): (u32, &Option<mpsc::Receiver<_>>)| {
                let received = encoder.as_ref().and_then(|encoder| encoder.recv().ok());
                received.unwrap_or_else(|| self.encode(number, base))
            };
            consume(&mut (1..=self.of).zip(encoders.iter().cycle()).map(receive))
        })
    }

    /// Encodes chunk `number`, counted from 1.
    fn encode(&self, number: u32, base: Option<&DatabaseSnapshot>) -> io::Result<Bytes> {
        let mut writer = self.writer(number)?;
        let first = self.first_unit(number);
        let index = |unit: usize| unit.saturating_sub(self.row_units).min(self.pages);
        let indexes = index(first)..index(first + self.units_per_chunk);
        self.images.write_chunk(indexes, base, &mut writer)?;
        Ok(writer.finish())
    }

    /// Returns a writer that has everything for chunk `number` except its pages.
    fn writer(&self, number: u32) -> io::Result<DeltaWriter> {
        let header = self.chunk_header(number);
        let page_bytes = header.page_size.len();
        let mut writer = DeltaWriter::new(header, Encoding::Zstd);
        if let Some(rows) = &self.rows {
            let offset = self.first_unit(number) as u64 * page_bytes as u64;
            writer.set_rows(&rows.read(offset, self.units_per_chunk * page_bytes)?);
        }
        if header.chunk.is_last() {
            writer.set_metadata(&self.metadata);
        }
        Ok(writer)
    }

    const fn first_unit(&self, number: u32) -> usize {
        (number as usize - 1) * self.units_per_chunk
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
