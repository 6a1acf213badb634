//! Fuzzes the WAL-index: arbitrary headers and regions, and arbitrary sequences of operations
//! checked against a simple list of frames.

use wallaby_wal::index::{
    INDEX_HEADER_BYTES, REGION_BYTES, Region, append, clean_up, entries_in, frames_before,
    is_occupied, lookup, region_of_frame,
};
use wallaby_wal::{IndexHeader, PageNumber};

use crate::memory::{Bound, bounded};
use crate::script::Script;
use crate::{Sample, Verdict};

/// Interprets `data` as raw WAL-index content or as a sequence of operations.
///
/// # Panics
/// If a lookup disagrees with the model.
pub fn wal_index(data: &[u8]) -> Verdict {
    let mut script = Script::new(data);
    if script.byte().is_multiple_of(2) {
        bounded(Bound::NOTHING, data.len(), || any_bytes(script.rest()))
    } else {
        calls(&mut script)
    }
}

fn any_bytes(bytes: &[u8]) -> Verdict {
    let header = IndexHeader::parse_copies(bytes);
    if let Ok(header) = &header {
        assert_eq!(IndexHeader::parse(&header.encode()), Ok(*header));
        assert_eq!(IndexHeader::parse(bytes), Ok(*header));
    }
    let mut region = [0; REGION_BYTES];
    if !bytes.is_empty() {
        for chunk in region.chunks_mut(bytes.len()) {
            chunk.copy_from_slice(&bytes[..chunk.len()]);
        }
    }
    let number = bytes.first().copied().unwrap_or(1).max(1);
    let page = PageNumber::new(number.into()).expect("not zero");
    for index in [0, 1] {
        // The lookup must terminate on any content.
        let found = lookup(&region, index, page, u32::MAX);
        let last = frames_before(index) + u32::from(entries_in(index));
        if let Ok(Some(frame)) = found {
            assert!(frame > frames_before(index) && frame <= last, "{frame}");
        }
        let location = region_of_frame(frames_before(index) + 2);
        let _ = is_occupied(&region, location);
        let _ = append(&mut region, location, page);
        clean_up(&mut region, frames_before(index) + 1);
        assert!(!is_occupied(&region, location));
    }
    Verdict::accepted(header.is_ok())
}

fn calls(script: &mut Script<'_>) -> Verdict {
    let region_index = u32::from(script.byte() % 2);
    let before = frames_before(region_index);
    let mut region: Box<Region> = Box::new([script.byte(); REGION_BYTES]);
    // The page number of each appended frame, starting at the region's first frame.
    let mut model: Vec<u32> = Vec::new();
    let mut lookups = 0;
    for _ in 0..CALLS_MAX {
        if script.is_empty() {
            break;
        }
        let call = script.byte();
        // Use few pages, many of which collide in the 13-bit hash.
        let number = u32::from(script.byte() % 32) * if call < 128 { 8192 } else { 1 } + 1;
        let page = PageNumber::new(number).expect("not zero");
        match call % 4 {
            0 | 1 if model.len() < usize::from(entries_in(region_index)) => {
                let frame = before + length(&model) + 1;
                append(&mut region, region_of_frame(frame), page).expect("the region is not full");
                assert!(is_occupied(&region, region_of_frame(frame)));
                model.push(number);
            }
            2 if !model.is_empty() => {
                // Roll back, keeping at least one frame.
                model.truncate(1 + script.below(model.len()));
                clean_up(&mut region, before + length(&model));
            }
            _ if !model.is_empty() => {
                let visible = 1 + script.below(model.len());
                let frame_max = before + u32::try_from(visible).expect("few");
                let found = lookup(&region, region_index, page, frame_max);
                let last = model[..visible].iter().rposition(|found| *found == number);
                let expected = last.map(|at| before + 1 + u32::try_from(at).expect("few"));
                assert_eq!(found, Ok(expected), "page {number} up to {frame_max}");
                lookups += 1;
            }
            _ => {}
        }
    }
    Verdict::accepted(lookups > 0)
}

fn length(model: &[u32]) -> u32 {
    u32::try_from(model.len()).expect("a region has few frames")
}

pub(crate) fn samples() -> Vec<Sample> {
    let header = IndexHeader {
        change: 5,
        order: wallaby_wal::ByteOrder::Little,
        page_size: wallaby_wal::PageSize::new(4096),
        frame_max: 9,
        page_count: wallaby_wal::PageCount(4),
        frame_checksum: wallaby_wal::Checksum { s0: 1, s1: 2 },
        salts: wallaby_wal::Salts([3; 8]),
    };
    let copy = header.encode();
    let mut torn = [copy, copy].concat();
    torn[INDEX_HEADER_BYTES + 8] ^= 1;
    // Appends of colliding pages, lookups and a rollback.
    let calls: Vec<u8> = (0..40_u8)
        .flat_map(|at| {
            [
                [0, at],
                [129, at % 5],
                [3, at],
                [if at % 9 == 8 { 2 } else { 7 }, at],
            ]
        })
        .flatten()
        .collect();
    let raw = |bytes: &[u8]| [&[0], bytes].concat();
    vec![
        Sample::new("header", raw(&[copy, copy].concat())),
        Sample::new("header-torn", raw(&torn)),
        Sample::new("full-slots", raw(&[0xff; 40])),
        Sample::new("empty", raw(&[0; 96])),
        Sample::new("calls-first-region", [&[1, 0, 0xee], &calls[..]].concat()),
        Sample::new("calls-later-region", [&[1, 1, 0], &calls[..]].concat()),
    ]
}

/// Kept small because each operation may scan every slot of a region.
const CALLS_MAX: usize = 200;
