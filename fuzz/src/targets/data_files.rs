//! Fuzzes the small files of a data directory: the identity file, the checkpoint record, and the
//! spools of an interrupted and of a complete snapshot transfer.
//!
//! The first byte selects the file, and whether its checksums are recomputed before reading.

use std::fs;

use wallaby_pages::CheckpointRecord;
use wallaby_replica::decoders;

use super::snapshot;
use crate::memory::{Bound, bounded};
use crate::{Sample, Verdict, dirs};

/// Memory for one page with its record header, and for the manifest.
const RECORD_BYTES: usize = 65536 + (2 << 20);

const FILES: [&str; 4] = ["identity", "checkpoint", "incoming-pages", "installing"];

/// Writes `data` to one of the files and reads the file with its decoder.
///
/// # Panics
/// If the accepted value does not match the file.
pub fn data_files(data: &[u8]) -> Verdict {
    let (mode, content) = data.split_first().unwrap_or((&0, &[]));
    let mut content = content.to_vec();
    let name = FILES[usize::from(*mode) % FILES.len()];
    if *mode >= 128 {
        repair(name, &mut content);
    }
    let dir = dirs::empty_directory("data-files");
    let path = dir.join(name);
    fs::write(&path, &content).expect("write the file");
    // Each page, of at least 512 bytes, occupies a map entry.
    let bound = Bound::PLAIN.and(RECORD_BYTES);
    bounded(bound, content.len(), || match name {
        "identity" => {
            let read = decoders::identity(&dir);
            if read.is_ok() {
                // An accepted file is rewritten with the current version, and so another checksum.
                let rewritten = fs::read(&path).expect("the file was rewritten");
                let fields = |file: &[u8]| file[12..file.len() - 4].to_vec();
                assert_eq!(fields(&rewritten), fields(&content));
            }
            Verdict::accepted(read.is_ok())
        }
        "checkpoint" => {
            let read = CheckpointRecord::load(&dir);
            assert!(!matches!(read, Ok(None)), "the file exists");
            Verdict::accepted(read.is_ok())
        }
        _ => {
            let (incoming, pending) = decoders::spooled(&dir);
            let pages = incoming.expect("reading stops at the first corrupt page");
            // An interrupted spool has no manifest. A spool that awaits installation is complete.
            let found = match pending {
                Ok(Some(found)) => found,
                Ok(None) => pages,
                Err(_) => 0,
            };
            assert!(found * 520 <= content.len(), "{found} pages");
            Verdict::accepted(found > 0)
        }
    })
}

/// Recomputes the checksums that can be located in the file.
fn repair(name: &str, content: &mut [u8]) {
    let mut begin = 0;
    if name == "incoming-pages" || name == "installing" {
        let size = content.get(12..16).and_then(|size| size.try_into().ok());
        let size = size.map_or(0, u32::from_le_bytes) as usize;
        begin = 16;
        while let Some([head, image]) = content
            .get(begin..)
            .and_then(|rest| Some([rest.get(..4)?, rest.get(8..size.checked_add(8)?)?]))
            .filter(|[head, _]| **head != [0; 4])
        {
            let checksum = record_checksum(head, begin, image);
            content[begin + 4..begin + 8].copy_from_slice(&checksum.to_le_bytes());
            begin += 8 + size;
        }
        // Skip the end marker and the manifest's length.
        begin += 8;
    }
    let Some(checksummed) = content
        .get_mut(begin..)
        .filter(|checksummed| checksummed.len() > 4)
    else {
        return;
    };
    let end = checksummed.len() - 4;
    let (body, checksum) = checksummed.split_at_mut(end);
    checksum.copy_from_slice(&crc32fast::hash(body).to_le_bytes());
}

fn record_checksum(page: &[u8], offset: usize, image: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(page);
    hasher.update(&(offset as u64).to_le_bytes());
    hasher.update(image);
    hasher.finalize()
}

fn identity() -> Vec<u8> {
    let mut bytes = vec![0x8e, b'W', b'L', b'B', b'I', b'D', b'\n', 0x1a, 2, 0, 0, 0];
    bytes.extend_from_slice(&[4, 0, 0, 0]);
    bytes.extend_from_slice(&77_u64.to_le_bytes());
    bytes.extend_from_slice(&5_u128.to_le_bytes());
    bytes.extend_from_slice(&[1, 0, 0, 0]);
    bytes.extend_from_slice(b"name");
    checksummed(bytes)
}

fn checkpoint() -> Vec<u8> {
    let mut bytes = b"WBCK".to_vec();
    for number in [2_u32, 5, 4096, 9, 3] {
        bytes.extend_from_slice(&number.to_le_bytes());
    }
    bytes.extend_from_slice(&77_u128.to_le_bytes());
    for number in [1_u64, 2, 3, 1, 2, 3, 9 * 4096, 5, 6, 7] {
        bytes.extend_from_slice(&number.to_le_bytes());
    }
    bytes.extend_from_slice(b"salts...");
    for number in [8_u32, 9, 10] {
        bytes.extend_from_slice(&number.to_le_bytes());
    }
    bytes.extend_from_slice(b"abc");
    checksummed(bytes)
}

fn checksummed(mut bytes: Vec<u8>) -> Vec<u8> {
    let checksum = crc32fast::hash(&bytes);
    bytes.extend_from_slice(&checksum.to_le_bytes());
    bytes
}

/// Builds a spool of two pages. A complete spool also has the end marker and the manifest.
fn spool(is_complete: bool) -> Vec<u8> {
    let mut bytes = vec![0x8e, b'W', b'L', b'B', b'S', b'P', b'\n', 0x1a, 2, 0, 0, 0];
    bytes.extend_from_slice(&512_u32.to_le_bytes());
    for page in [2_u32, 5] {
        let image = [7; 512];
        let checksum = record_checksum(&page.to_le_bytes(), bytes.len(), &image);
        bytes.extend_from_slice(&page.to_le_bytes());
        bytes.extend_from_slice(&checksum.to_le_bytes());
        bytes.extend_from_slice(&image);
    }
    if is_complete {
        let manifest = snapshot::manifest(512);
        bytes.extend_from_slice(&[0; 4]);
        let length = u32::try_from(manifest.len()).expect("short");
        bytes.extend_from_slice(&length.to_le_bytes());
        bytes.extend_from_slice(&manifest);
    }
    bytes
}

pub(crate) fn samples() -> Vec<Sample> {
    let file = |kind: u8, content: &[u8]| [&[kind], content].concat();
    let complete = spool(true);
    vec![
        Sample::new("identity", file(0, &identity())),
        Sample::new("identity-repaired", file(128, &identity())),
        Sample::new("checkpoint", file(1, &checkpoint())),
        Sample::new("checkpoint-repaired", file(129, &checkpoint())),
        Sample::new("incoming", file(2, &spool(false))),
        Sample::new("incoming-cut", file(2, &spool(false)[..700])),
        Sample::new("installing", file(3, &complete)),
        Sample::new("installing-repaired", file(131, &complete)),
        Sample::new("installing-cut", file(3, &complete[..complete.len() - 9])),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_files_are_not_read_as_complete() {
        for sample in samples() {
            let is_whole = !sample.name.ends_with("cut");
            let may_have_pages = sample.name.starts_with("incoming");
            let expected = Verdict::accepted(is_whole || may_have_pages);
            assert_eq!(data_files(&sample.bytes), expected, "{}", sample.name);
        }
    }
}
