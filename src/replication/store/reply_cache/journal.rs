//! The append-only file that persists the reply cache. Each frame has this little-endian layout:
//!
//! | Offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 | 4 | magic | `WBRC` |
//! | 4 | 4 | checksum | CRC-32 of the rest of the frame |
//! | 8 | 8 | index | log index; zero in a sync marker, which has no metadata |
//! | 16 | 4 | length | of the metadata, in bytes |
//! | 20 | | metadata | see [`reply_cache`](super) |
//!
//! A sync marker is appended after all preceding frames have been synced. An invalid frame before a
//! marker is therefore corruption. After the last marker it is a torn write from a crash, and the
//! Raft log still has those entries.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use wallaby_pages::{DiskTarget, disk_call};
use wallaby_runtime::error::Error;

/// A journal that is open for appending.
pub(super) struct Journal {
    path: PathBuf,
    file: File,
    /// Whether all written frames have been synced.
    is_synced: bool,
}

impl Journal {
    /// Opens the file for appending, and creates it if necessary.
    pub(super) fn open(path: PathBuf) -> Result<Self, Error> {
        let opened = OpenOptions::new().create(true).append(true).open(&path);
        let file = opened.map_err(Error::io(format!("open {}", path.display())))?;
        Ok(Self {
            path,
            file,
            // An earlier process may not have synced the file or its directory entry.
            is_synced: false,
        })
    }

    /// Takes the journal as synced if its last frame is a marker, which follows a successful sync.
    pub(super) fn trust_final_marker(&mut self) {
        let bytes = fs::read(&self.path).unwrap_or_default();
        let mut rest = &bytes[..];
        while let Some((index, _, remaining)) = first(rest) {
            self.is_synced = index == SYNC_MARKER;
            rest = remaining;
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Appends whole frames. After a failure, the same frames may be appended again.
    pub(super) fn append(&mut self, frames: &[u8]) -> Result<(), Error> {
        self.is_synced = false;
        let written = self.file.metadata().and_then(|before| {
            // If this fails too, the next start reports the partial frame.
            (self.file.write_all(frames)).inspect_err(|_| drop(self.file.set_len(before.len())))
        });
        written.map_err(Error::io(format!("write {}", self.path.display())))
    }

    /// Syncs the journal and appends a sync marker.
    pub(super) fn sync(&mut self) -> Result<(), Error> {
        if self.is_synced {
            return Ok(());
        }
        let dir = self
            .path
            .parent()
            .map_or(Ok(()), |dir| File::open(dir)?.sync_all());
        let synced = dir.and_then(|()| disk_call(DiskTarget::Checkpoint, || self.file.sync_data()));
        synced.map_err(Error::io(format!("sync {}", self.path.display())))?;
        self.append(&frame(SYNC_MARKER, &[]))?;
        self.is_synced = true;
        Ok(())
    }
}

/// Calls `each` with the index and metadata of every frame in the file, and truncates a torn tail.
/// Returns `false` if the file is corrupt before its last sync marker.
pub(super) fn recover(path: &Path, each: impl FnMut(u64, &[u8])) -> io::Result<bool> {
    let bytes = fs::read(path)?;
    let read = read(&bytes, each);
    let rest = &bytes[read..];
    let marker = frame(SYNC_MARKER, &[]);
    if rest.windows(marker.len()).any(|window| window == marker) {
        return Ok(false);
    }
    let file = OpenOptions::new().write(true).open(path)?;
    if !rest.is_empty() {
        file.set_len(read as u64)?;
    }
    // After a failed sync, the kernel treats the tail as clean although only its cache has it. The
    // next sync covers the tail only if it is written again.
    let mut windows = bytes[..read].windows(marker.len());
    let synced = windows.rposition(|window| window == marker).unwrap_or(0);
    file.write_all_at(&bytes[synced..read], synced as u64)?;
    Ok(true)
}

/// Whether the file exists, and consists of valid frames.
pub(super) fn is_intact(path: &Path) -> bool {
    let bytes = disk_call(DiskTarget::Checkpoint, || fs::read(path));
    bytes.is_ok_and(|bytes| read(&bytes, |_, _| ()) == bytes.len())
}

/// Calls `each` with the index and metadata of every valid frame. Returns the bytes consumed.
pub(super) fn read(bytes: &[u8], mut each: impl FnMut(u64, &[u8])) -> usize {
    let mut rest = bytes;
    while let Some((index, metadata, remaining)) = first(rest) {
        if index != SYNC_MARKER {
            each(index, metadata);
        }
        rest = remaining;
    }
    bytes.len() - rest.len()
}

pub(super) fn first(bytes: &[u8]) -> Option<(u64, &[u8], &[u8])> {
    let (magic, rest) = bytes.split_first_chunk::<4>()?;
    let (checksum, covered) = rest.split_first_chunk::<4>()?;
    let (index, rest) = covered.split_first_chunk::<8>()?;
    let (length, rest) = rest.split_first_chunk::<4>()?;
    let (metadata, remaining) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    let covered = &covered[..covered.len() - remaining.len()];
    let is_whole = *magic == MAGIC && crc32fast::hash(covered) == u32::from_le_bytes(*checksum);
    is_whole.then_some((u64::from_le_bytes(*index), metadata, remaining))
}

/// Encodes a frame.
pub(super) fn frame(index: u64, metadata: &[u8]) -> Vec<u8> {
    let length = u32::try_from(metadata.len()).expect("metadata is smaller than a log entry");
    let mut bytes = Vec::with_capacity(HEAD_BYTES + metadata.len());
    bytes.extend_from_slice(&MAGIC);
    bytes.extend_from_slice(&[0; 4]);
    bytes.extend_from_slice(&index.to_le_bytes());
    bytes.extend_from_slice(&length.to_le_bytes());
    bytes.extend_from_slice(metadata);
    let checksum = crc32fast::hash(&bytes[8..]);
    bytes[4..8].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

const MAGIC: [u8; 4] = *b"WBRC";
const HEAD_BYTES: usize = 20;
/// The index of a sync marker. The Raft entry at index 0 never has metadata.
const SYNC_MARKER: u64 = 0;

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(path: &Path) -> Option<Vec<(u64, Vec<u8>)>> {
        let mut found = Vec::new();
        let whole = recover(path, |index, metadata| {
            found.push((index, metadata.to_vec()));
        });
        whole.unwrap().then_some(found)
    }

    #[test]
    fn recovery_truncates_torn_tail_and_detects_corruption() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal");
        let mut journal = Journal::open(path.clone()).unwrap();
        journal.append(&frame(5, b"five")).unwrap();
        journal.append(&frame(6, b"six")).unwrap();
        journal.sync().unwrap();
        let synced_bytes = fs::read(&path).unwrap().len();
        journal.append(&frame(7, b"seven")).unwrap();
        let bytes = fs::read(&path).unwrap();
        let all = vec![
            (5, b"five".to_vec()),
            (6, b"six".to_vec()),
            (7, b"seven".to_vec()),
        ];
        for length in synced_bytes..bytes.len() {
            fs::write(&path, &bytes[..length]).unwrap();
            assert_eq!(entries(&path).as_ref(), Some(&all[..2].to_vec()));
            assert_eq!(
                fs::read(&path).unwrap().len(),
                synced_bytes,
                "the torn tail is truncated"
            );
        }
        for bit in 0..(synced_bytes - HEAD_BYTES) * 8 {
            let mut corrupted = bytes.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, &corrupted).unwrap();
            assert_eq!(entries(&path), None, "bit {bit}");
        }
        fs::write(&path, &bytes).unwrap();
        assert_eq!(entries(&path), Some(all));
    }
}
