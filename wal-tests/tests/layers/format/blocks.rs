//! Deltas that contain blocks of page patches.

use std::borrow::Cow;

use bytes::Bytes;
use wal_tests::seed::{Random, seed};
use wallaby_wal::{
    Chunk, ClusterId, DatabaseHash, Delta, DeltaError, DeltaHeader, DeltaWriter, Encoding,
    PageCount, PageHash, PageNumber, Stored, VarintError, Violation, patch::PAGES_MAX,
};

use super::delta::{
    Pages, decode_all, golden, golden_raw, golden_zstd, old, owned, random_delta,
    with_checksums_repaired,
};
use super::{page_sizes, size};

#[test]
fn patch_delta_matches_golden_bytes() {
    let (header, pages) = golden_patch();
    let golden = golden("patch.hex");
    assert_eq!(decode_all(&golden), Ok((header, pages.clone())));
    let delta = Delta::decode(golden.clone()).unwrap();
    let stored: Vec<_> = delta
        .page_table()
        .map(|entry| (entry.first.number(), entry.pages, entry.bytes, entry.stored))
        .collect();
    assert_eq!(
        stored,
        [(2, 1, 13, Stored::Zstd), (3, 3, 22, Stored::Patch)]
    );
    assert!(!delta.is_self_contained());
    let whole: Vec<_> = delta.full_pages().map(Result::unwrap).collect();
    assert_eq!(whole, [(pages[0].0, Cow::Borrowed(&pages[0].1[..]))]);
    // The block is not compressed, so its bytes do not depend on the zstd version.
    let written = encode_patched(header, Encoding::Raw, &pages[1..], &[false; 3]);
    let last = golden.len() - 22;
    assert_eq!(&written[written.len() - 22..], &golden[last..]);
    assert_eq!(written[160..172], golden[172..184]);
}

/// Covers any mix of full pages and patch blocks, including pages that changed too much for a
/// patch.
#[test]
fn deltas_with_patches_round_trip() {
    let mut random = Random::new(seed());
    for round in 0..100 {
        let (header, pages) = random_patches(&mut random);
        let is_whole: Vec<bool> = pages.iter().map(|_| random.below(6) == 0).collect();
        for encoding in [Encoding::Raw, Encoding::Zstd] {
            let bytes = encode_patched(header, encoding, &pages, &is_whole);
            assert!(bytes.len() <= DeltaWriter::bytes_max_for(header.page_size, pages.len()));
            let delta = Delta::decode(bytes.clone()).unwrap();
            assert_eq!(delta.len(), pages.len(), "{round}");
            assert!(delta.page_numbers().eq(pages.iter().map(|(page, _)| *page)));
            let counted = delta.page_table().map(|entry| entry.pages).sum::<usize>();
            assert_eq!(counted, pages.len());
            let is_patched = |stored| stored == Stored::Patch;
            let mut stored = delta.page_table().map(|entry| entry.stored);
            assert_eq!(stored.any(is_patched), !delta.is_self_contained());
            assert_eq!(decode_all(&bytes), Ok((header, pages.clone())), "{round}");
            for page in delta.full_pages() {
                let (number, image) = page.unwrap();
                assert!(pages.contains(&(number, image.into_owned())));
            }
            let elsewhere = delta.in_cluster(ClusterId(77));
            assert_eq!(Delta::decode(elsewhere.bytes().clone()), Ok(elsewhere));
        }
    }
}

/// A patch does not identify its base page. Applying it to the wrong base yields an error or a
/// wrong page, which the hash detects.
#[test]
fn wrong_base_page_fails_or_changes_hash() {
    let mut random = Random::new(seed());
    let (mut errors, mut others) = (0, 0);
    for _ in 0..200 {
        let (header, pages) = random_patches(&mut random);
        let bytes = encode_patched(header, Encoding::Raw, &pages, &vec![false; pages.len()]);
        let delta = Delta::decode(bytes).unwrap();
        let at = random.below(header.page_size.len());
        let wrong = |page: PageNumber, image: &mut [u8]| {
            old(page, image)?;
            image[at] ^= 0x55;
            Ok::<_, DeltaError>(())
        };
        let hash = |pages: &[(PageNumber, Vec<u8>)]| {
            let hashes = pages.iter().map(|(page, image)| PageHash::of(*page, image));
            hashes.fold(DatabaseHash::default(), DatabaseHash::with)
        };
        let expected = hash(&pages);
        let read = delta.pages(wrong).map(owned).collect::<Result<Vec<_>, _>>();
        match read {
            Err(DeltaError::Corrupt { .. }) => errors += 1,
            Ok(found) if found != pages => {
                assert_ne!(hash(&found), expected);
                others += 1;
            }
            // The patch overwrote the wrong byte in every page.
            Ok(_) => {}
            Err(error) => panic!("{error}"),
        }
    }
    println!("{errors} errors, {others} wrong pages");
    assert!(others > 100);
}

#[test]
fn unreadable_base_page_fails_only_its_block() {
    let (header, pages) = golden_patch();
    let mut is_whole = [false; 4];
    is_whole[3] = true;
    let bytes = encode_patched(header, Encoding::Raw, &pages, &is_whole);
    let delta = Delta::decode(bytes).unwrap();
    assert_eq!(delta.page_table().count(), 2);
    let mut asked = Vec::new();
    let read: Vec<_> = delta
        .pages(|page, image| {
            asked.push(page.number());
            assert!(image.len() == 512 && image.iter().all(|byte| *byte == 0));
            if page.number() == 3 {
                return Err(DeltaError::Truncated);
            }
            old(page, image)
        })
        .map(owned)
        .collect();
    assert_eq!(asked, [2, 3]);
    assert_eq!(read, [Err(DeltaError::Truncated), Ok(pages[3].clone())]);
}

/// Breaks each format rule for patch blocks. The block's table entry is at offset 172, and its page
/// number distances start at offset 197.
#[test]
fn block_violations_are_reported() {
    let lock_byte_page = size(512).lock_byte_page().number();
    let (page_count, first, distances) = (84, 172, 197);
    let before_lock = (lock_byte_page - 1).to_le_bytes();
    let rules: [(Changes<'_>, Violation); 13] = [
        (&[(distances, &[0])], Violation::PageOrder),
        (
            &[(distances + 1, &[0x80, 0])],
            Violation::Distance(VarintError::Overlong),
        ),
        (
            &[(distances + 1, &[0xff; 5])],
            Violation::Distance(VarintError::Overflow),
        ),
        (&[(distances + 1, &[0xff, 0xff, 0xff, 0xff, 0x0f])], BEYOND),
        (&[(distances + 1, &[0xff, 0xff, 0x7f])], BEYOND),
        (&[(page_count, &[0x2f, 1, 0])], BEYOND),
        (&[(first, &[2])], Violation::DuplicatePage),
        (
            &[(page_count, &[0xff; 4]), (first, &before_lock)],
            Violation::LockBytePage,
        ),
        (&[(177, &[2])], LENGTHS),
        (&[(176, &[0, 0])], Violation::PageLength),
        (&[(176, &[0, 6])], Violation::PageLength),
        (&[(176, &[0xff, 5])], LENGTHS),
        (&[(182, &[1])], Violation::ReservedBytes),
    ];
    for (changes, expected) in rules {
        let mut corrupted = golden("patch.hex").to_vec();
        for (offset, bytes) in changes {
            corrupted[*offset..offset + bytes.len()].copy_from_slice(bytes);
        }
        match Delta::decode(with_checksums_repaired(corrupted)) {
            Err(DeltaError::Corrupt { reason, .. }) => assert_eq!(reason, expected, "{changes:?}"),
            other => panic!("{changes:?}: {other:?} instead of {expected:?}"),
        }
    }
    // The block ends right after the distances, or within them.
    for (cut, expected) in [
        (19, Violation::EmptyPatchBlock),
        (20, Violation::Distance(VarintError::Truncated)),
        (21, Violation::Distance(VarintError::Truncated)),
    ] {
        let mut short = golden("patch.hex").to_vec();
        short.truncate(short.len() - cut);
        short[176] -= u8::try_from(cut).unwrap();
        let payload = u8::try_from(short.len() - 184).unwrap();
        short[136] = payload;
        let rejected = Err(DeltaError::Corrupt {
            reason: expected,
            offset: 172,
        });
        assert_eq!(Delta::decode(with_checksums_repaired(short)), rejected);
    }
}

#[test]
fn patches_in_a_chunk_require_version_4() {
    let mut chunk = golden("patch.hex").to_vec();
    chunk[124..128].copy_from_slice(&2_u32.to_le_bytes());
    chunk[104..120].fill(0);
    let rejected = |reason, offset| DeltaError::Corrupt { reason, offset };
    let expected = rejected(Violation::PatchesInChunk, 172);
    assert_eq!(
        Delta::decode(with_checksums_repaired(chunk.clone())),
        Err(expected)
    );

    chunk[8] = 4;
    let chunk = with_checksums_repaired(chunk);
    let (header, pages) = golden_patch();
    let header = first_of_two(header);
    let is_whole = [true, false, false, false];
    let encoded = encode_patched(header, Encoding::Raw, &pages, &is_whole);
    assert_eq!(encoded[8], 4);
    let delta = Delta::decode(chunk).unwrap();
    let read = delta.pages(old).map(Result::unwrap);
    assert!(
        read.map(|(page, image)| (page, image.into_owned()))
            .eq(pages.clone())
    );
    let without_patches = encode_patched(header, Encoding::Raw, &pages, &[true; 4]);
    assert_eq!(without_patches[8], 2);
}

fn first_of_two(header: DeltaHeader) -> DeltaHeader {
    DeltaHeader {
        chunk: Chunk { number: 1, of: 2 },
        hash_after: DatabaseHash::default(),
        ..header
    }
}

/// Applying patches requires all pages of the delta to be in memory.
#[test]
fn delta_with_patches_is_limited_in_size() {
    let (header, _) = golden_patch();
    assert_size_limit(header);
    assert_size_limit(first_of_two(header));
}

fn assert_size_limit(header: DeltaHeader) {
    let rejected = |reason, offset| DeltaError::Corrupt { reason, offset };
    let page_size = size(65536);
    let header = DeltaHeader {
        page_size,
        page_count: PageCount(600),
        ..header
    };
    let (old, new) = (vec![0; page_size.len()], vec![1; page_size.len()]);
    for (pages, is_taken) in [(512, true), (513, false)] {
        let mut writer = DeltaWriter::new(header, Encoding::Raw);
        let pages: Vec<_> = (1..=pages).filter_map(PageNumber::new).collect();
        for block in pages.chunks(PAGES_MAX) {
            let block: Vec<_> = block
                .iter()
                .map(|page| (*page, &old[..], &new[..]))
                .collect();
            writer.push_patches(&block);
        }
        let decoded = Delta::decode(writer.finish()).map(|delta| delta.len());
        if is_taken {
            assert_eq!(decoded, Ok(pages.len()));
        } else {
            let expected = rejected(Violation::TooManyPages, 128);
            assert_eq!(decoded, Err(expected));
        }
    }
}

/// Encodes `pages`, storing those not marked in `is_whole` as patch blocks of up to `PAGES_MAX`
/// pages.
fn encode_patched(
    header: DeltaHeader,
    encoding: Encoding,
    pages: &[(PageNumber, Vec<u8>)],
    is_whole: &[bool],
) -> Bytes {
    let olds: Vec<Vec<u8>> = pages
        .iter()
        .map(|(page, image)| {
            let mut before = vec![0; image.len()];
            old(*page, &mut before).unwrap();
            before
        })
        .collect();
    let mut writer = DeltaWriter::new(header, encoding);
    let mut block: Vec<(PageNumber, &[u8], &[u8])> = Vec::new();
    for (index, (page, image)) in pages.iter().enumerate() {
        if !block.is_empty() && (is_whole[index] || block.len() == PAGES_MAX) {
            writer.push_patches(&std::mem::take(&mut block));
        }
        if is_whole[index] {
            writer.push(*page, image);
        } else {
            block.push((*page, &olds[index], image));
        }
    }
    if !block.is_empty() {
        writer.push_patches(&block);
    }
    writer.finish()
}

fn golden_patch() -> (DeltaHeader, Pages) {
    let header = DeltaHeader {
        base: golden_zstd().0.base,
        page_count: PageCount(70_000),
        ..golden_raw().0
    };
    let mut pages = vec![(PageNumber::new(2).unwrap(), vec![0x55; 512])];
    for (page, runs) in [
        (
            3,
            &[(3, &[0xf1, 0xf2][..]), (299, &[0xf3, 0xf4, 0xf5, 0xf6])][..],
        ),
        (4, &[]),
        (304, &[(511, &[0xf7])]),
    ] {
        let page = PageNumber::new(page).unwrap();
        let mut image = vec![0; 512];
        old(page, &mut image).unwrap();
        for (at, bytes) in runs {
            image[*at..at + bytes.len()].copy_from_slice(bytes);
        }
        pages.push((page, image));
    }
    (header, pages)
}

/// Generates 1 to 40 pages, most of them with few changes.
fn random_patches(random: &mut Random) -> (DeltaHeader, Pages) {
    let (header, _) = random_delta(random);
    let page_size = page_sizes()[random.below(4)];
    let (mut number, mut pages) = (0, Vec::new());
    for _ in 0..=random.below(40) {
        number += 1 + [0, 0, 1, 200, 20_000][random.below(5)];
        let page = PageNumber::new(number).unwrap();
        let mut image = vec![0; page_size.len()];
        old(page, &mut image).unwrap();
        for _ in 0..[0, 1, 3, 50, 5 * page_size.len()][random.below(5)] {
            image[random.below(page_size.len())] = random.bits().to_le_bytes()[0];
        }
        pages.push((page, image));
    }
    let header = DeltaHeader {
        page_size,
        page_count: PageCount(number + random.below(3) as u32),
        chunk: Chunk::WHOLE,
        hash_before: DatabaseHash(u128::from(random.bits())),
        hash_after: DatabaseHash(u128::from(random.bits())),
        ..header
    };
    (header, pages)
}

const BEYOND: Violation = Violation::PageOutOfRange;
const LENGTHS: Violation = Violation::PayloadLength;

/// Bytes to overwrite, as `(offset, bytes)` pairs.
type Changes<'a> = &'a [(usize, &'a [u8])];
