//! Fuzzes the delta decoder: every accepted delta can be read to the end and re-encoded with the
//! same content.
//!
//! The first byte selects whether the payload length and checksums are recomputed first, so that
//! the fuzzer reaches the code behind those checks.

use bytes::Bytes;
use wallaby_wal::delta::IMAGE_BYTES_MAX;
use wallaby_wal::patch::PAGES_MAX;
use wallaby_wal::{
    Chunk, ClusterId, CommitTime, DatabaseHash, Delta, DeltaError, DeltaHeader, DeltaWriter,
    Encoding, PageCount, PageNumber, PageSize, Position,
};

use crate::memory::{Bound, bounded};
use crate::{Sample, Verdict};

/// The largest uncompressed page.
const PAGE_BYTES_MAX: usize = 65536;
/// The largest decompressed block of patches: twice the size of its pages, plus overhead.
const BLOCK_BYTES_MAX: usize = 2 * PAGES_MAX * (PAGE_BYTES_MAX + 16);

/// Decodes `data` as a delta and reads all of its pages.
///
/// # Panics
/// If an accepted delta does not survive a round trip.
pub fn delta(data: &[u8]) -> Verdict {
    let (mode, bytes) = data.split_first().unwrap_or((&0, &[]));
    let bytes = if mode % 2 == 1 {
        repaired(bytes.to_vec())
    } else {
        bytes.to_vec()
    };
    let bytes = Bytes::from(bytes);
    let given = bytes.clone();
    // One input byte can describe a page, whose number takes four; lists grow by doubling.
    let bound = Bound::NOTHING.and(12 * bytes.len());
    let decoded = bounded(bound, bytes.len(), || Delta::decode(given));
    let Ok(delta) = decoded else {
        return Verdict::Rejected;
    };
    let rows_bytes = Delta::peek_rows_bytes(&bytes);
    assert!(rows_bytes <= Some(IMAGE_BYTES_MAX));
    let bound = Bound::PLAIN.and(rows_bytes.unwrap_or(0));
    let Ok(rows) = bounded(bound, bytes.len(), || delta.rows()) else {
        return Verdict::Rejected;
    };
    assert_eq!(rows.as_ref().map(Vec::len), rows_bytes);
    let pages = delta.len() * delta.header().page_size.len();
    let budget = if delta.header().chunk == Chunk::WHOLE {
        assert!(
            pages <= IMAGE_BYTES_MAX,
            "delta exceeds the in-memory limit"
        );
        // The old page images, as patch input and as prefix, and one block of patches.
        3 * pages + BLOCK_BYTES_MAX
    } else {
        PAGE_BYTES_MAX
    };
    let mut verdict = Verdict::Rejected;
    for old in [blank, shaded] {
        let is_readable = bounded(Bound::PLAIN.and(budget), bytes.len(), || {
            delta.pages(old).all(|page| {
                page.is_ok_and(|(_, image)| {
                    assert_eq!(image.len(), delta.header().page_size.len());
                    true
                })
            })
        });
        if is_readable {
            assert_round_trip(&delta, old);
            verdict = Verdict::Accepted;
        }
    }
    if verdict == Verdict::Rejected {
        return verdict;
    }
    let elsewhere = delta.in_cluster(ClusterId(77));
    let read = Delta::decode(elsewhere.bytes().clone()).expect("decode the encoder's output");
    assert_eq!(read, elsewhere);
    assert_eq!(read.in_cluster(delta.header().cluster), delta);
    Verdict::Accepted
}

/// Reads the old image of a page.
type Old = fn(PageNumber, &mut [u8]) -> Result<(), DeltaError>;

#[expect(clippy::unnecessary_wraps, reason = "must match the callback type")]
fn blank(_: PageNumber, _: &mut [u8]) -> Result<(), DeltaError> {
    Ok(())
}

#[expect(clippy::unnecessary_wraps, reason = "must match the callback type")]
fn shaded(page: PageNumber, image: &mut [u8]) -> Result<(), DeltaError> {
    for (at, byte) in image.iter_mut().enumerate() {
        *byte = noise(at / 16 + page.number() as usize);
    }
    Ok(())
}

/// Asserts that the pages survive re-encoding, both as full images and as patches.
fn assert_round_trip(delta: &Delta, old: Old) {
    let read = |delta: &Delta| -> Vec<(PageNumber, Vec<u8>)> {
        let pages = delta.pages(old).map(Result::unwrap);
        pages
            .map(|(page, image)| (page, image.into_owned()))
            .collect()
    };
    let mut pages = read(delta);
    let mut whole = DeltaWriter::new(*delta.header(), Encoding::Zstd);
    for (page, image) in &pages {
        whole.push(*page, image);
    }
    if let Ok(Some(rows)) = delta.rows() {
        whole.set_rows(&rows);
    }
    let again = Delta::decode(whole.finish()).expect("decode the encoder's output");
    assert_eq!(again.header(), delta.header());
    assert!(again.rows() == delta.rows(), "rows changed when re-encoded");
    assert!(read(&again) == pages, "pages changed when re-encoded");
    // Only a chunk without patches may have more pages than fit into memory.
    if pages.is_empty() || pages.len() * delta.header().page_size.len() > IMAGE_BYTES_MAX {
        return;
    }
    pages.sort_unstable_by_key(|(page, _)| *page);
    let mut patched = DeltaWriter::new(*delta.header(), Encoding::Raw);
    for block in pages.chunks(PAGES_MAX) {
        let olds = block.iter().map(|(page, image)| {
            let mut before = vec![0; image.len()];
            old(*page, &mut before).expect("infallible");
            before
        });
        let olds: Vec<Vec<u8>> = olds.collect();
        let versions = block.iter().zip(&olds);
        let versions = versions.map(|((page, image), old)| (*page, &old[..], &image[..]));
        patched.push_patches(&versions.collect::<Vec<_>>());
    }
    let again = Delta::decode(patched.finish()).expect("decode the encoder's output");
    assert!(
        read(&again) == pages,
        "pages changed when encoded as patches"
    );
}

/// Recomputes the payload length and both checksums.
fn repaired(mut bytes: Vec<u8>) -> Vec<u8> {
    let Some(head) = bytes.first_chunk::<HEADER_BYTES>() else {
        return bytes;
    };
    let pages = u32::from_le_bytes([head[128], head[129], head[130], head[131]]) as usize;
    let Some(table_end) = pages
        .checked_mul(ENTRY_BYTES)
        .and_then(|table| table.checked_add(HEADER_BYTES))
        .filter(|end| *end <= bytes.len())
    else {
        return bytes;
    };
    let length = |at: usize| u32::from_le_bytes([0, 1, 2, 3].map(|byte| head[at + byte]));
    let content = u32::try_from(bytes.len() - table_end).unwrap_or(u32::MAX);
    let payload = content.saturating_sub(length(140).saturating_add(length(144)));
    let checksum = crc32fast::hash(&bytes[table_end..]);
    bytes[132..136].copy_from_slice(&checksum.to_le_bytes());
    bytes[136..140].copy_from_slice(&payload.to_le_bytes());
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&bytes[..156]);
    hasher.update(&bytes[HEADER_BYTES..table_end]);
    let checksum = hasher.finalize();
    bytes[156..160].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

fn header(chunk: Chunk, page_size: u32) -> DeltaHeader {
    DeltaHeader {
        cluster: ClusterId(1),
        origin: 2,
        epoch: 3,
        sequence: 4,
        base: (chunk.number == 1).then_some(Position {
            term: 5,
            node: 6,
            index: 7,
        }),
        page_size: PageSize::new(page_size).expect("a power of two"),
        page_count: PageCount(9),
        hash_before: DatabaseHash(u128::from(chunk.is_first()) * 11),
        hash_after: DatabaseHash(u128::from(chunk.is_last()) * 12),
        chunk,
        time: CommitTime(13),
    }
}

/// Returns a chunk that has rows and no pages.
fn only_rows(rows: &[u8]) -> Bytes {
    let first = Chunk { number: 1, of: 2 };
    let mut writer = DeltaWriter::new(header(first, 512), Encoding::Raw);
    writer.set_rows(rows);
    writer.finish()
}

pub(crate) fn samples() -> Vec<Sample> {
    let written = |header: DeltaHeader, encoding| {
        let mut writer = DeltaWriter::new(header, encoding);
        for number in [1, 2, 9] {
            let image: Vec<u8> = (0..header.page_size.len())
                .map(|at| if number == 2 { noise(at) } else { 7 })
                .collect();
            writer.push(PageNumber::new(number).expect("not zero"), &image);
        }
        writer.finish()
    };
    let patched = |chunk| {
        let mut writer = DeltaWriter::new(header(chunk, 1024), Encoding::Raw);
        let mut versions = Vec::new();
        for number in [2, 3, 9] {
            let page = PageNumber::new(number).expect("not zero");
            let mut old = vec![0; 1024];
            shaded(page, &mut old).expect("infallible");
            let mut new = old.clone();
            match number {
                2 => new[5..9].fill(1),
                3 => new.copy_within(100..200, 102),
                _ => new.iter_mut().for_each(|byte| *byte ^= 0x11),
            }
            versions.push((page, old, new));
        }
        // One block that is compressed, and one block of pages with small changes.
        let mut blocks = [&versions[2..], &versions[..2]];
        if chunk != Chunk::WHOLE {
            blocks.reverse();
        }
        for block in blocks {
            let block = block
                .iter()
                .map(|(page, old, new)| (*page, &old[..], &new[..]));
            writer.push_patches(&block.collect::<Vec<_>>());
        }
        writer.finish()
    };
    let last = Chunk { number: 2, of: 2 };
    let mut samples = Vec::new();
    for (name, bytes) in [
        ("raw", written(header(Chunk::WHOLE, 512), Encoding::Raw)),
        ("zstd", written(header(Chunk::WHOLE, 1024), Encoding::Zstd)),
        ("patches", patched(Chunk::WHOLE)),
        ("chunk-patches", patched(last)),
        ("last-chunk", written(header(last, 512), Encoding::Zstd)),
        ("rows", only_rows(b"a few rows")),
        ("zstd-rows", only_rows(&b"row".repeat(10_000))),
    ] {
        samples.push(Sample::new(name, [&[0], &bytes[..]].concat()));
        samples.push(Sample::new(
            format!("{name}-repaired"),
            [&[1], &bytes[..]].concat(),
        ));
        let half = &bytes[..bytes.len() / 2];
        samples.push(Sample::new(format!("{name}-cut"), [&[0], half].concat()));
    }
    samples
}

/// Returns a pseudo-random, incompressible byte.
fn noise(at: usize) -> u8 {
    (at as u64)
        .wrapping_mul(0x9e37_79b9_7f4a_7c15)
        .to_le_bytes()[6]
}

/// See the layout table in `wallaby_wal::delta`.
const HEADER_BYTES: usize = 160;
const ENTRY_BYTES: usize = 12;
