//! The delta format: golden files, round trips and corruption.

use std::borrow::Cow;
use std::fs;
use std::path::Path;

use bytes::Bytes;
use wal_tests::seed::{Random, seed};
use wallaby_wal::{
    Chunk, ClusterId, CommitTime, DatabaseHash, Delta, DeltaError, DeltaHeader, DeltaWriter,
    Encoding, PageCount, PageNumber, Position, Violation,
};

use super::{page_sizes, size};

#[test]
fn raw_delta_matches_golden_bytes() {
    let (header, pages) = golden_raw();
    let golden = golden("raw.hex");
    assert_eq!(encode(header, Encoding::Raw, &pages), golden);
    assert_eq!(decode_all(&golden), Ok((header, pages)));
}

#[test]
fn compressed_golden_delta_is_readable() {
    // Only decoding is compared with the golden file: zstd's output may change between versions,
    // but the meaning of a frame may not.
    let (header, pages) = golden_zstd();
    let golden = golden("zstd.hex");
    assert_eq!(decode_all(&golden), Ok((header, pages.clone())));
    assert!(golden.len() < 512, "the golden bytes should be compressed");
    assert_eq!(
        decode_all(&encode(header, Encoding::Zstd, &pages)),
        Ok((header, pages))
    );
}

#[test]
fn deltas_round_trip() {
    let mut random = Random::new(seed());
    for _ in 0..100 {
        let (header, pages) = random_delta(&mut random);
        for encoding in [Encoding::Raw, Encoding::Zstd] {
            let bytes = encode(header, encoding, &pages);
            assert!(bytes.len() <= DeltaWriter::bytes_max_for(header.page_size, pages.len()));
            let delta = Delta::decode(bytes.clone()).unwrap();
            assert_eq!(delta.len(), pages.len());
            assert!(delta.page_numbers().eq(pages.iter().map(|(page, _)| *page)));
            assert_eq!(delta.bytes(), &bytes);
            assert_eq!(decode_all(&bytes), Ok((header, pages.clone())));
        }
        let raw = encode(header, Encoding::Raw, &pages);
        assert_eq!(
            raw.len(),
            DeltaWriter::bytes_max_for(header.page_size, pages.len())
        );
    }
}

#[test]
fn metadata_round_trips() {
    let (header, pages) = golden_zstd();
    let mut writer = DeltaWriter::new(header, Encoding::Zstd);
    for (page, image) in &pages {
        writer.push(*page, image);
    }
    let plain = writer.bytes_len();
    writer.set_metadata(b"a note");
    assert_eq!(writer.bytes_len(), plain + 6);
    let bytes = writer.finish();
    let delta = Delta::decode(bytes.clone()).unwrap();
    assert_eq!(delta.metadata(), b"a note");
    assert_eq!(delta.in_cluster(ClusterId(5)).metadata(), b"a note");
    assert_eq!(decode_all(&bytes), Ok((header, pages)));
    for length in 0..bytes.len() {
        assert_eq!(
            Delta::decode(bytes.slice(..length)),
            Err(DeltaError::Truncated)
        );
    }
    let mut corrupted = bytes.to_vec();
    corrupted[plain] ^= 1;
    let rejected = Err(DeltaError::Corrupt {
        reason: Violation::PayloadChecksum,
        offset: 132,
    });
    assert_eq!(Delta::decode(corrupted.into()), rejected);
}

#[test]
fn chunk_with_only_rows_matches_golden_bytes() {
    let header = DeltaHeader {
        chunk: Chunk { number: 1, of: 2 },
        hash_after: DatabaseHash::default(),
        ..golden_raw().0
    };
    let mut writer = DeltaWriter::new(header, Encoding::Zstd);
    writer.set_metadata(b"note");
    writer.set_rows(b"rows");
    let golden = golden_of("v3", "rows.hex");
    assert_eq!(writer.finish(), golden);
    assert_eq!(decode_all(&golden), Ok((header, Vec::new())));
    let delta = Delta::decode(golden).unwrap();
    assert_eq!(delta.rows(), Ok(Some(b"rows".to_vec())));
    assert_eq!(delta.metadata(), b"note");
}

#[test]
fn rows_round_trip() {
    assert_eq!(Delta::decode(golden("raw.hex")).unwrap().rows(), Ok(None));
    let mut random = Random::new(seed());
    let noise = (0..50_000).map(|_| random.bits() as u8).collect();
    for (rows, stored_bytes_max) in [(vec![], 0), (vec![7; 50_000], 100), (noise, 50_000)] {
        let (header, pages) = random_delta(&mut random);
        let mut writer = DeltaWriter::new(header, Encoding::Zstd);
        for (page, image) in &pages {
            writer.push(*page, image);
        }
        let plain = writer.bytes_len();
        writer.set_rows(&rows);
        let bytes = writer.finish();
        assert!(bytes.len() <= plain + 4 + stored_bytes_max);
        assert_eq!(decode_all(&bytes), Ok((header, pages)));
        assert_eq!(Delta::peek_rows_bytes(&bytes), Some(rows.len()));
        let delta = Delta::decode(bytes).unwrap().in_cluster(ClusterId(5));
        assert_eq!(delta.rows(), Ok(Some(rows)));
    }
}

#[test]
fn invalid_rows_sections_are_rejected() {
    let rules: [(usize, &[u8], Violation); 6] = [
        (8, &[2], Violation::Rows),
        // The section becomes part of the metadata, or is too short for its length field.
        (140, &[0, 0, 0, 0, 12], Violation::Rows),
        (140, &[3, 0, 0, 0, 9], Violation::Rows),
        // The content is shorter than what is stored, or too large to decompress in memory.
        (164, &[3], Violation::Rows),
        (164, &[1, 0, 0, 2], Violation::Rows),
        (124, &[1], Violation::NoPages),
    ];
    let changed = |offset: usize, bytes: &[u8]| {
        let mut corrupted = golden_of("v3", "rows.hex").to_vec();
        corrupted[offset..offset + bytes.len()].copy_from_slice(bytes);
        Delta::decode(with_checksums_repaired(corrupted))
    };
    for (offset, bytes, expected) in rules {
        let result = changed(offset, bytes);
        let is_expected =
            matches!(&result, Err(DeltaError::Corrupt { reason, .. }) if *reason == expected);
        assert!(is_expected, "offset {offset}: {result:?}");
    }
    // A longer content marks the stored bytes as compressed, which they are not.
    let rejected = Err(DeltaError::Corrupt {
        reason: Violation::Rows,
        offset: 164,
    });
    assert_eq!(changed(164, &[5]).unwrap().rows(), rejected);
}

#[test]
fn truncated_delta_is_rejected() {
    for golden in goldens() {
        for length in 0..golden.len() {
            assert_eq!(
                Delta::decode(golden.slice(..length)),
                Err(DeltaError::Truncated)
            );
        }
        let longer = Bytes::from([&golden[..], &[0]].concat());
        assert!(matches!(
            Delta::decode(longer),
            Err(DeltaError::Corrupt { .. })
        ));
    }
}

#[test]
fn any_flipped_bit_is_rejected() {
    for golden in goldens() {
        for bit in 0..golden.len() * 8 {
            let mut corrupted = golden.to_vec();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            let result = Delta::decode(corrupted.into());
            match bit / 8 {
                0..8 => assert_eq!(result, Err(DeltaError::NotADelta)),
                // The two lowest bits can turn one supported version into another.
                8..12 if bit >= 8 * 8 + 2 => {
                    assert!(matches!(result, Err(DeltaError::Unsupported { .. })));
                }
                _ => assert!(result.is_err(), "bit {bit}"),
            }
        }
    }
}

#[test]
fn unknown_version_is_unsupported_not_corrupt() {
    let mut later = golden("raw.hex").to_vec();
    later[8] = 5;
    let rejected = |version| Err(DeltaError::Unsupported { version });
    assert_eq!(Delta::decode(later.into()), rejected(5));
    let mut before = golden("raw.hex").to_vec();
    before[8] = 1;
    assert_eq!(Delta::decode(before.into()), rejected(1));
}

#[test]
fn header_stores_commit_time() {
    let mut timed = golden("raw.hex").to_vec();
    timed[148..156].copy_from_slice(&1_797_793_903_000_000_u64.to_le_bytes());
    let (header, pages) = golden_raw();
    let time = CommitTime(1_797_793_903_000_000);
    let expected = (DeltaHeader { time, ..header }, pages);
    assert_eq!(decode_all(&with_checksums_repaired(timed)), Ok(expected));
}

#[test]
fn corruption_with_valid_checksums_does_not_panic() {
    for golden in goldens() {
        for bit in 12 * 8..golden.len() * 8 {
            let mut corrupted = golden.to_vec();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            let corrupted = with_checksums_repaired(corrupted);
            if let Ok((header, pages)) = decode_all(&corrupted)
                && !pages.is_empty()
            {
                // An accepted delta must be valid, so it must survive another round trip.
                let again = encode(header, Encoding::Raw, &pages);
                assert_eq!(decode_all(&again), Ok((header, pages)), "bit {bit}");
            }
        }
    }
}

/// Breaks each format rule while keeping the checksums valid: `(offset, new bytes, violation)`.
#[test]
fn delta_violations_are_reported() {
    let rules: [(usize, &[u8], Violation); 22] = [
        (12, &[2], Violation::UnknownFlags),
        (12, &[0], Violation::BaseWithoutFlag),
        (16, &[0; 16], Violation::ZeroClusterId),
        (80, &[0, 3], Violation::PageSize),
        (84, &[2], Violation::PageOutOfRange),
        (88, &[1], Violation::MisplacedHashBefore),
        (120, &[0], Violation::ChunkNumber),
        (120, &[3], Violation::ChunkNumber),
        (124, &[3], Violation::MisplacedHashAfter),
        (160, &[0], Violation::ZeroPageNumber),
        (172, &[2, 0, 0, 0], Violation::PageOrder),
        (172, &[1, 0, 0, 0], Violation::PageOrder),
        (164, &[0, 0], Violation::PageLength),
        (164, &[0, 0, 1, 0], Violation::PageLength),
        (164, &[14], Violation::PayloadLength),
        (136, &[25], Violation::TrailingBytes),
        (168, &[3], Violation::UnknownEncoding),
        (169, &[1], Violation::TooManyPagesInEntry),
        (168, &[0, 1], Violation::TooManyPagesInEntry),
        (168, &[2, 64], Violation::TooManyPagesInEntry),
        (168, &[0], Violation::PageLength),
        (171, &[1], Violation::ReservedBytes),
    ];
    for (offset, bytes, expected) in rules {
        let mut corrupted = golden("zstd.hex").to_vec();
        corrupted[offset..offset + bytes.len()].copy_from_slice(bytes);
        match Delta::decode(with_checksums_repaired(corrupted)) {
            Err(DeltaError::Corrupt { reason, .. }) => {
                assert_eq!(reason, expected, "offset {offset}");
            }
            other => panic!("offset {offset}: {other:?} instead of {expected:?}"),
        }
    }
}

#[test]
fn empty_delta_and_lock_byte_page_are_rejected() {
    let mut empty = golden("raw.hex").to_vec();
    empty.truncate(160);
    empty[128..140].fill(0);
    let empty = with_checksums_repaired(empty);
    let rejected = Err(DeltaError::Corrupt {
        reason: Violation::NoPages,
        offset: 128,
    });
    assert_eq!(Delta::decode(empty), rejected);

    let lock_byte_page = size(512).lock_byte_page().number().to_le_bytes();
    let mut locked = golden("raw.hex").to_vec();
    locked[84..88].copy_from_slice(&[0xff; 4]);
    locked[160..164].copy_from_slice(&lock_byte_page);
    let rejected = Err(DeltaError::Corrupt {
        reason: Violation::LockBytePage,
        offset: 160,
    });
    assert_eq!(Delta::decode(with_checksums_repaired(locked)), rejected);
}

#[test]
fn oversized_page_count_is_rejected_before_allocation() {
    let mut huge = golden("raw.hex").to_vec();
    huge[128..132].copy_from_slice(&[0xff; 4]);
    assert_eq!(Delta::decode(huge.into()), Err(DeltaError::Truncated));
}

pub(super) type Pages = Vec<(PageNumber, Vec<u8>)>;

fn encode(header: DeltaHeader, encoding: Encoding, pages: &Pages) -> Bytes {
    let mut writer = DeltaWriter::new(header, encoding);
    for (page, image) in pages {
        writer.push(*page, image);
    }
    assert!(writer.bytes_len() <= DeltaWriter::bytes_max_for(header.page_size, pages.len()));
    writer.finish()
}

pub(super) fn decode_all(bytes: &Bytes) -> Result<(DeltaHeader, Pages), DeltaError> {
    let delta = Delta::decode(bytes.clone())?;
    let pages = delta.pages(old).map(owned).collect::<Result<_, _>>()?;
    Ok((*delta.header(), pages))
}

pub(super) type Page<T> = Result<(PageNumber, T), DeltaError>;

pub(super) fn owned(page: Page<Cow<'_, [u8]>>) -> Page<Vec<u8>> {
    page.map(|(number, image)| (number, image.into_owned()))
}

/// Supplies base pages, each filled with the low byte of its page number. Page 304 is new.
pub(super) fn old(page: PageNumber, image: &mut [u8]) -> Result<(), DeltaError> {
    if page.number() != 304 {
        image.fill(page.number().to_le_bytes()[0]);
    }
    Ok(())
}

/// Recomputes the checksums, as a buggy writer or an attacker would.
pub(super) fn with_checksums_repaired(mut bytes: Vec<u8>) -> Bytes {
    let pages = u32::from_le_bytes(bytes[128..132].try_into().unwrap()) as usize;
    let payload = 160_usize
        .saturating_add(pages.saturating_mul(12))
        .min(bytes.len());
    let sum = crc32fast::hash(&bytes[payload..]).to_le_bytes();
    bytes[132..136].copy_from_slice(&sum);
    let covered = [&bytes[..156], &bytes[160..payload]].concat();
    bytes[156..160].copy_from_slice(&crc32fast::hash(&covered).to_le_bytes());
    bytes.into()
}

pub(super) fn golden_raw() -> (DeltaHeader, Pages) {
    let header = DeltaHeader {
        cluster: ClusterId(0x0102_0304_0506_0708_090a_0b0c_0d0e_0f10),
        origin: 0x1112_1314_1516_1718,
        epoch: 0x2122_2324_2526_2728,
        sequence: 0x3132_3334_3536_3738,
        base: None,
        page_size: size(512),
        page_count: PageCount(3),
        hash_before: DatabaseHash(0x4142_4344_4546_4748_494a_4b4c_4d4e_4f50),
        hash_after: DatabaseHash(0x5152_5354_5556_5758_595a_5b5c_5d5e_5f60),
        chunk: Chunk { number: 1, of: 1 },
        time: CommitTime::default(),
    };
    let image = (0..512_u16).map(|at| at.to_le_bytes()[0]).collect();
    (header, vec![(PageNumber::new(2).unwrap(), image)])
}

pub(super) fn golden_zstd() -> (DeltaHeader, Pages) {
    let header = DeltaHeader {
        base: Some(Position {
            term: 7,
            node: 0x6162_6364_6566_6768,
            index: 9,
        }),
        page_size: size(65536),
        page_count: PageCount(0x0001_0003),
        hash_before: DatabaseHash::default(),
        chunk: Chunk { number: 2, of: 2 },
        ..golden_raw().0
    };
    let pages = [(2, 0x55), (0x0001_0003, 0)];
    let pages = pages.map(|(page, byte)| (PageNumber::new(page).unwrap(), vec![byte; 65536]));
    (header, pages.into())
}

pub(super) fn random_delta(random: &mut Random) -> (DeltaHeader, Pages) {
    let page_size = page_sizes()[random.below(8)];
    let of = 1 + random.below(3) as u32;
    let chunk = Chunk {
        number: 1 + random.below(of as usize) as u32,
        of,
    };
    let mut numbers: Vec<u32> = (0..=random.below(5))
        .map(|_| 1 + random.below(1000) as u32)
        .collect();
    numbers.sort_unstable();
    numbers.dedup();
    let hash = |set: bool, value: u64| DatabaseHash(if set { u128::from(value) << 9 } else { 0 });
    let position = Position {
        term: random.bits(),
        node: random.bits(),
        index: random.bits(),
    };
    let header = DeltaHeader {
        cluster: ClusterId(u128::from(random.bits() | 1) << 50),
        origin: random.bits(),
        epoch: random.bits(),
        sequence: random.bits(),
        base: (random.below(2) == 0).then_some(position),
        page_size,
        page_count: PageCount(numbers[numbers.len() - 1] + random.below(3) as u32),
        hash_before: hash(chunk.is_first(), random.bits()),
        hash_after: hash(chunk.is_last(), random.bits()),
        chunk,
        time: CommitTime(random.bits()),
    };
    let pages = numbers.into_iter().map(|number| {
        let noise = random.below(page_size.len() + 1);
        let image = (0..page_size.len())
            .map(|at| {
                if at < noise {
                    random.bits().to_le_bytes()[0]
                } else {
                    0
                }
            })
            .collect();
        (PageNumber::new(number).unwrap(), image)
    });
    (header, pages.collect())
}

pub(super) fn golden(name: &str) -> Bytes {
    golden_of("v2", name)
}

fn goldens() -> [Bytes; 4] {
    let [raw, zstd, patch] = ["raw.hex", "zstd.hex", "patch.hex"].map(golden);
    [raw, zstd, patch, golden_of("v3", "rows.hex")]
}

/// Reads a golden file, which holds hex digits and `#` line comments.
pub(super) fn golden_of(version: &str, name: &str) -> Bytes {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("golden/delta")
        .join(version)
        .join(name);
    let text = fs::read_to_string(path).unwrap();
    let digits: String = text
        .lines()
        .flat_map(|line| line.split('#').next().unwrap_or_default().chars())
        .filter(|character| !character.is_whitespace())
        .collect();
    let byte = |at: usize| u8::from_str_radix(&digits[at..at + 2], 16).unwrap();
    (0..digits.len()).step_by(2).map(byte).collect()
}
