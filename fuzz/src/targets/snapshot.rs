//! Fuzzes snapshot transfer frames, including the manifest and its settings record: every accepted
//! frame survives an encode and decode round trip.
//!
//! The first byte selects the page size, and whether checksums are recomputed before decoding.

use bytes::Bytes;
use wallaby_raft_log::{StoredMembership, codec};
use wallaby_replica::decoders;
use wallaby_wal::PageSize;

use crate::memory::{Bound, bounded};
use crate::{Sample, Verdict};

/// A frame of pages holds up to 512 KiB of page images plus their numbers, or a single page.
const RUN_BYTES: usize = (512 << 10) + 4 * 1024;

/// Decodes `data` as a frame from a snapshot sender.
///
/// # Panics
/// If an accepted frame does not survive a round trip.
pub fn snapshot(data: &[u8]) -> Verdict {
    let (mode, frame) = data.split_first().unwrap_or((&0, &[]));
    let size = PageSize::new(512 << (mode % 8)).expect("a power of two");
    let mut frame = frame.to_vec();
    if *mode >= 128 {
        repair(&mut frame, size);
    }
    let frame = Bytes::from(frame);
    // Decoding, splitting and re-encoding need three copies of the content, plus zstd's buffers.
    let bound = Bound::PLAIN.and(5 * RUN_BYTES);
    let read = bounded(bound, frame.len(), || {
        decoders::snapshot_chunk(&frame, size)
    });
    let Ok((once, pages)) = read else {
        return Verdict::Rejected;
    };
    assert!(
        pages * size.len() <= RUN_BYTES.max(size.len()),
        "{pages} pages"
    );
    let again = decoders::snapshot_chunk(&Bytes::from(once.clone()), size);
    assert_eq!(again.map_err(|error| error.to_string()), Ok((once, pages)));
    Verdict::Accepted
}

/// Recomputes the checksums that can be located in the frame.
fn repair(frame: &mut [u8], size: PageSize) {
    match frame {
        [4, manifest @ ..] if manifest.len() > 4 => {
            let end = manifest.len() - 4;
            let (body, checksum) = manifest.split_at_mut(end);
            checksum.copy_from_slice(&crc32fast::hash(body).to_le_bytes());
        }
        [5, encoding, _, _, _, _, _, _, checksum @ ..] if checksum.len() > 4 => {
            let (checksum, stored) = checksum.split_at_mut(4);
            let content = match encoding {
                1 => zstd::bulk::decompress(stored, RUN_BYTES.max(4 + size.len())).ok(),
                _ => Some(stored.to_vec()),
            };
            if let Some(content) = content {
                checksum.copy_from_slice(&crc32fast::hash(&content).to_le_bytes());
            }
        }
        _ => {}
    }
}

/// Encodes the manifest (`store/snapshot/manifest.rs`) of a nine-page database.
pub(crate) fn manifest(page_size: u32) -> Vec<u8> {
    let membership = codec::encode_membership(&StoredMembership::default());
    let mut bytes = vec![0x8e, b'W', b'L', b'B', b'S', b'N', b'\n', 0x1a, 2, 0, 0, 0];
    bytes.extend_from_slice(&page_size.to_le_bytes());
    bytes.extend_from_slice(&9_u32.to_le_bytes());
    let length = u32::try_from(membership.len()).expect("short");
    bytes.extend_from_slice(&length.to_le_bytes());
    for number in [2_u64, 3, 4, 1, 3, 2] {
        bytes.extend_from_slice(&number.to_le_bytes());
    }
    bytes.extend_from_slice(&77_u128.to_le_bytes());
    bytes.extend_from_slice(&membership);
    // Each field of the settings (`wal/settings.rs`), and one of a later release.
    bytes.extend_from_slice(&[1, 1, 1, 7, 0, 200, 2, 9, 9]);
    for (tag, length) in [(2, 8), (3, 8), (4, 8), (5, 32), (6, 8), (8, 8)] {
        bytes.extend_from_slice(&[tag, length]);
        bytes.extend(1..=length);
    }
    let checksum = crc32fast::hash(&bytes);
    bytes.extend_from_slice(&checksum.to_le_bytes());
    bytes
}

fn pages(encoding: u8) -> Vec<u8> {
    let mut content = Vec::new();
    for number in [3_u32, 9] {
        content.extend_from_slice(&number.to_le_bytes());
    }
    content.extend_from_slice(&[7; 1024]);
    let checksum = crc32fast::hash(&content);
    let stored = match encoding {
        1 => zstd::bulk::compress(&content, 1).expect("memory"),
        _ => content,
    };
    let mut frame = vec![5, encoding, 0, 0, 2, 0, 0, 0];
    frame.extend_from_slice(&checksum.to_le_bytes());
    frame.extend_from_slice(&stored);
    frame
}

pub(crate) fn samples() -> Vec<Sample> {
    let sized = |mode: u8, frame: &[u8]| [&[mode], frame].concat();
    let manifest = [&[4], &manifest(512)[..]].concat();
    let mut samples = vec![
        Sample::new("end", sized(0, &[6])),
        Sample::new("unknown", sized(0, &[9, 9])),
        Sample::new("manifest", sized(0, &manifest)),
        Sample::new("manifest-cut", sized(0, &manifest[..60])),
        Sample::new("manifest-repaired", sized(128, &manifest)),
    ];
    for (encoding, name) in [(0, "raw"), (1, "zstd")] {
        let pages = pages(encoding);
        samples.push(Sample::new(format!("pages-{name}"), sized(0, &pages)));
        samples.push(Sample::new(
            format!("pages-{name}-repaired"),
            sized(128, &pages),
        ));
        samples.push(Sample::new(
            format!("pages-{name}-of-another-size"),
            sized(131, &pages),
        ));
    }
    samples
}
