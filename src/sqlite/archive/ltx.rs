//! Reads and writes page files in the LTX format of Litestream 0.5, so that `litestream restore`
//! can read an archive. All integers are big-endian.
//!
//! | Size | Field | Meaning |
//! |---|---|---|
//! | 4 | magic | `LTX1` |
//! | 4 | flags | 2: the file has no database checksums |
//! | 4, 4 | page size, page count | of the database after the file is applied |
//! | 8, 8 | first, last | the range of transaction ids, which here are Raft log indexes |
//! | 8 | time | milliseconds since the Unix epoch |
//! | 52 | unused | zeros: pre-apply checksum, WAL position, node id, reserved |
//! | | pages | in ascending order: page number (4), flags = 1 (2), length (4), one LZ4 block |
//! | 6 | end | zeros |
//! | | index | number, offset and length of each page as unsigned varints, then a zero |
//! | 8 | size | the size of the index in bytes |
//! | 8 | unused | zeros: post-apply checksum |
//! | 8 | checksum | CRC-64 (ISO polynomial, as in Go) with the top bit set |
//!
//! The checksum covers all preceding bytes, with each LZ4 block replaced by its uncompressed page.
//! A file whose first id is 1 is a snapshot, which contains every page except the lock-byte page.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek as _, Write};
use std::path::Path;

use crc_fast::{CrcAlgorithm, Digest};
use wallaby_wal::{PageCount, PageNumber, PageSize};

/// The header of an LTX file.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct LtxHeader {
    /// The database's page size.
    pub page_size: PageSize,
    /// The database's size after the file is applied.
    pub page_count: PageCount,
    /// The first log index covered; 1 for a snapshot.
    pub first: u64,
    /// The last log index covered.
    pub last: u64,
    /// The time of the last commit, rounded up, in milliseconds since the Unix epoch.
    pub time_ms: u64,
}

impl LtxHeader {
    /// Decodes a header. Returns `None` if it is invalid or uses fields that Wallaby does not
    /// write.
    #[must_use]
    pub fn decode(head: &[u8; HEADER_BYTES]) -> Option<Self> {
        let u32_at = |at: usize| u32::from_be_bytes(head[at..at + 4].try_into().expect("four"));
        let u64_at = |at: usize| u64::from_be_bytes(head[at..at + 8].try_into().expect("eight"));
        let header = Self {
            page_size: PageSize::new(u32_at(8))?,
            page_count: PageCount(u32_at(12)),
            first: u64_at(16),
            last: u64_at(24),
            time_ms: u64_at(32),
        };
        (header.encode() == *head).then_some(header)
    }

    fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut head = [0; HEADER_BYTES];
        head[..4].copy_from_slice(MAGIC);
        for (at, word) in [
            (4, NO_CHECKSUMS),
            (8, self.page_size.bytes()),
            (12, self.page_count.0),
        ] {
            head[at..at + 4].copy_from_slice(&word.to_be_bytes());
        }
        for (at, word) in [(16, self.first), (24, self.last), (32, self.time_ms)] {
            head[at..at + 8].copy_from_slice(&word.to_be_bytes());
        }
        head
    }
}

/// A streaming writer of an LTX file.
pub struct LtxWriter<W> {
    out: W,
    sum: Digest,
    offset: u64,
    /// Spooled to a temporary file, because the index of a large database is large.
    index: BufWriter<File>,
}

impl<W: Write> LtxWriter<W> {
    /// Writes the header. The page index is buffered in an unnamed file in the directory `scratch`.
    ///
    /// # Errors
    ///
    /// Fails if `out` cannot be written or the temporary file cannot be created.
    pub fn new(out: W, header: &LtxHeader, scratch: &Path) -> io::Result<Self> {
        let mut writer = Self {
            out,
            sum: checksum(),
            offset: 0,
            index: BufWriter::new(tempfile::tempfile_in(scratch)?),
        };
        writer.put(&header.encode())?;
        Ok(writer)
    }

    /// Appends a page. Pages must be in ascending order.
    ///
    /// # Errors
    ///
    /// Fails if `out` or the temporary file cannot be written.
    pub fn push(&mut self, page: PageNumber, image: &[u8]) -> io::Result<()> {
        let begin = self.offset;
        let block = lz4_flex::block::compress(image);
        let length = u32::try_from(block.len()).map_err(io::Error::other)?;
        self.put(&page_header(page.number(), length))?;
        self.sum.update(image);
        self.out.write_all(&block)?;
        self.offset += block.len() as u64;
        for number in [u64::from(page.number()), begin, self.offset - begin] {
            put_varint(&mut self.index, number)?;
        }
        Ok(())
    }

    /// Writes the page index and the trailer, and returns the output.
    ///
    /// # Errors
    ///
    /// Fails if `out` cannot be written or the temporary file cannot be accessed.
    pub fn finish(mut self) -> io::Result<W> {
        self.put(&[0; PAGE_HEADER_BYTES - 4])?;
        self.index.write_all(&[0])?;
        let mut index = self.index.into_inner()?;
        let bytes = index.stream_position()?;
        index.rewind()?;
        let mut index = BufReader::new(index);
        let mut chunk = vec![0; 64 << 10];
        loop {
            let read = index.read(&mut chunk)?;
            if read == 0 {
                break;
            }
            self.sum.update(&chunk[..read]);
            self.out.write_all(&chunk[..read])?;
        }
        let end = [bytes.to_be_bytes(), [0; 8]].concat();
        self.sum.update(&end);
        self.out.write_all(&end)?;
        let sum = self.sum.finalize() | TOP_BIT;
        self.out.write_all(&sum.to_be_bytes())?;
        Ok(self.out)
    }

    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.sum.update(bytes);
        self.offset += bytes.len() as u64;
        self.out.write_all(bytes)
    }
}

/// Reads an LTX file and passes each page to `each`. The checksum comes last, so the pages are
/// valid only if the result is `Ok`.
///
/// # Errors
///
/// Returns [`io::ErrorKind::InvalidData`] if the file is corrupt, and passes on any error from
/// `from` or `each`.
pub fn read(
    from: &mut impl Read,
    mut each: impl FnMut(&LtxHeader, PageNumber, &[u8]) -> io::Result<()>,
) -> io::Result<LtxHeader> {
    let corrupt = |what: &str| io::Error::new(io::ErrorKind::InvalidData, what);
    let mut sum = checksum();
    let mut head = [0; HEADER_BYTES];
    from.read_exact(&mut head)?;
    sum.update(&head);
    let header = LtxHeader::decode(&head).ok_or_else(|| corrupt("invalid LTX header"))?;
    let mut image = vec![0; header.page_size.len()];
    let mut block = Vec::new();
    let mut head = [0; PAGE_HEADER_BYTES - 4];
    loop {
        from.read_exact(&mut head)?;
        sum.update(&head);
        let number = u32::from_be_bytes([head[0], head[1], head[2], head[3]]);
        let Some(page) = PageNumber::new(number) else {
            break;
        };
        let mut length = [0; 4];
        from.read_exact(&mut length)?;
        sum.update(&length);
        let length = u32::from_be_bytes(length) as usize;
        if length > 2 * image.len() || !header.page_count.contains(page) {
            return Err(corrupt("invalid page length or page number"));
        }
        block.resize(length, 0);
        from.read_exact(&mut block)?;
        let decompressed = lz4_flex::block::decompress_into(&block, &mut image);
        if decompressed.ok() != Some(image.len()) {
            return Err(corrupt("a page cannot be decompressed"));
        }
        sum.update(&image);
        each(&header, page, &image)?;
    }
    // The index and the trailer, whose last eight bytes are the checksum itself.
    let mut rest = Vec::new();
    let mut chunk = vec![0; 64 << 10];
    loop {
        let bytes = from.read(&mut chunk)?;
        rest.extend_from_slice(&chunk[..bytes]);
        let covered = rest.len().saturating_sub(8);
        if bytes == 0 {
            let expected = (sum.finalize() | TOP_BIT).to_be_bytes();
            return if rest == expected {
                Ok(header)
            } else {
                Err(corrupt("checksum mismatch"))
            };
        }
        sum.update(&rest[..covered]);
        rest.drain(..covered);
    }
}

fn checksum() -> Digest {
    Digest::new(CrcAlgorithm::Crc64GoIso)
}

fn page_header(number: u32, length: u32) -> [u8; PAGE_HEADER_BYTES] {
    let mut head = [0; PAGE_HEADER_BYTES];
    head[..4].copy_from_slice(&number.to_be_bytes());
    head[4..6].copy_from_slice(&HAS_LENGTH.to_be_bytes());
    head[6..].copy_from_slice(&length.to_be_bytes());
    head
}

fn put_varint(to: &mut impl Write, mut number: u64) -> io::Result<()> {
    while number >= 0x80 {
        to.write_all(&[number.to_le_bytes()[0] | 0x80])?;
        number >>= 7;
    }
    to.write_all(&[number.to_le_bytes()[0]])
}

/// The size of the file header.
pub const HEADER_BYTES: usize = 100;
const PAGE_HEADER_BYTES: usize = 10;
const MAGIC: &[u8; 4] = b"LTX1";
const NO_CHECKSUMS: u32 = 2;
const HAS_LENGTH: u16 = 1;
const TOP_BIT: u64 = 1 << 63;

#[cfg(test)]
mod tests {
    use super::*;

    type Pages = Vec<(PageNumber, Vec<u8>)>;

    fn file() -> (LtxHeader, Pages, Vec<u8>) {
        let header = LtxHeader {
            page_size: PageSize::new(512).unwrap(),
            page_count: PageCount(300),
            first: 8,
            last: 9,
            time_ms: 1_797_793_903_000,
        };
        let mut state = 1_u64;
        let noise = (0..512).map(|_| {
            state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
            state.to_le_bytes()[7]
        });
        let pages: Vec<(u32, Vec<u8>)> = vec![(2, noise.collect()), (300, vec![7; 512])];
        let pages = pages.into_iter();
        let pages: Vec<_> = pages
            .map(|(at, image)| (PageNumber::new(at).unwrap(), image))
            .collect();
        let scratch = std::env::temp_dir();
        let mut writer = LtxWriter::new(Vec::new(), &header, &scratch).unwrap();
        for (page, image) in &pages {
            writer.push(*page, image).unwrap();
        }
        (header, pages, writer.finish().unwrap())
    }

    fn read_all(mut bytes: &[u8]) -> io::Result<(LtxHeader, Pages)> {
        let mut pages = Vec::new();
        let header = read(&mut bytes, |_, page, image| {
            pages.push((page, image.to_vec()));
            io::Result::Ok(())
        })?;
        Ok((header, pages))
    }

    #[test]
    fn file_round_trips_and_corruption_is_detected() {
        let (header, pages, bytes) = file();
        let expected = (header, pages);
        assert_eq!(read_all(&bytes).unwrap(), expected);
        for length in 0..bytes.len() {
            assert!(read_all(&bytes[..length]).is_err(), "truncated to {length}");
        }
        for at in 0..bytes.len() {
            let mut corrupted = bytes.clone();
            corrupted[at] ^= 1;
            // The checksum covers uncompressed pages, and some bits of a block do not affect them.
            if let Ok(read) = read_all(&corrupted) {
                assert_eq!(read, expected, "offset {at}");
            }
        }
    }
}
