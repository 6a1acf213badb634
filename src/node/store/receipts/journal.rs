//! A file of receipts: notes with their indexes, one after the other, integers little-endian.
//!
//! | Offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 | 4 | magic | `WBRC` |
//! | 4 | 4 | checksum | CRC-32 of what follows |
//! | 8 | 8 | index | of the entry; zero in a seal, which has no note |
//! | 16 | 4 | length | of the note, in bytes |
//! | 20 | | note | see [`receipts`](super) |
//!
//! A seal is written after everything before it was synced. So what is unreadable before one is
//! damage; behind the last one it is the end of a process, and the log has those entries.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;

use crate::api::error::Error;

/// A journal that is being written.
pub(super) struct Journal {
    path: PathBuf,
    file: File,
    /// Whether everything written was synced.
    is_sealed: bool,
}

impl Journal {
    /// Goes on with a file, or begins one.
    pub(super) fn open(path: PathBuf) -> Result<Self, Error> {
        let opened = OpenOptions::new().create(true).append(true).open(&path);
        let file = opened.map_err(Error::io(format!("open {}", path.display())))?;
        Ok(Self {
            path,
            file,
            // What an earlier process wrote may not be durable yet, nor the file's name.
            is_sealed: false,
        })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn push(&mut self, index: u64, note: &[u8]) -> Result<(), Error> {
        self.is_sealed = false;
        let written = self.file.write_all(&frame(index, note));
        written.map_err(Error::io(format!("write {}", self.path.display())))
    }

    /// Makes everything durable that was written.
    pub(super) fn seal(&mut self) -> Result<(), Error> {
        if self.is_sealed {
            return Ok(());
        }
        let dir = self
            .path
            .parent()
            .map_or(Ok(()), |dir| File::open(dir)?.sync_all());
        let synced = dir.and_then(|()| self.file.sync_data());
        synced.map_err(Error::io(format!("sync {}", self.path.display())))?;
        self.push(SEAL, &[])?;
        self.is_sealed = true;
        Ok(())
    }
}

/// Reads a file: passes on each index and note, and cuts off what the end of a process left
/// unfinished. `false`: it is damaged before its last seal.
pub(super) fn recover(path: &Path, each: impl FnMut(u64, &[u8])) -> io::Result<bool> {
    let bytes = fs::read(path)?;
    let read = read(&bytes, each);
    let rest = &bytes[read..];
    let seal = frame(SEAL, &[]);
    if rest.windows(seal.len()).any(|part| part == seal) {
        return Ok(false);
    }
    if !rest.is_empty() {
        OpenOptions::new()
            .write(true)
            .open(path)?
            .set_len(read as u64)?;
    }
    Ok(true)
}

/// Passes on each index and note in `bytes`, and returns how many of the bytes are whole frames.
pub(super) fn read(bytes: &[u8], mut each: impl FnMut(u64, &[u8])) -> usize {
    let mut rest = bytes;
    while let Some((index, note, behind)) = first(rest) {
        if index != SEAL {
            each(index, note);
        }
        rest = behind;
    }
    bytes.len() - rest.len()
}

/// Divides a file into pieces of whole frames, each of about this length.
pub(super) fn pieces(mut bytes: Bytes, piece_bytes: usize) -> Vec<Bytes> {
    let mut pieces = Vec::new();
    loop {
        let mut length = 0;
        while length < piece_bytes
            && let Some((_, _, behind)) = first(&bytes[length..])
        {
            length = bytes.len() - behind.len();
        }
        if length == 0 {
            return pieces;
        }
        pieces.push(bytes.split_to(length));
    }
}

fn first(bytes: &[u8]) -> Option<(u64, &[u8], &[u8])> {
    let (magic, rest) = bytes.split_first_chunk::<4>()?;
    let (checksum, covered) = rest.split_first_chunk::<4>()?;
    let (index, rest) = covered.split_first_chunk::<8>()?;
    let (length, rest) = rest.split_first_chunk::<4>()?;
    let (note, behind) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    let covered = &covered[..covered.len() - behind.len()];
    let is_whole = *magic == MAGIC && crc32fast::hash(covered) == u32::from_le_bytes(*checksum);
    is_whole.then_some((u64::from_le_bytes(*index), note, behind))
}

fn frame(index: u64, note: &[u8]) -> Vec<u8> {
    let length = u32::try_from(note.len()).expect("a note is shorter than an entry");
    let mut bytes = Vec::with_capacity(HEAD_BYTES + note.len());
    bytes.extend_from_slice(&MAGIC);
    bytes.extend_from_slice(&[0; 4]);
    bytes.extend_from_slice(&index.to_le_bytes());
    bytes.extend_from_slice(&length.to_le_bytes());
    bytes.extend_from_slice(note);
    let checksum = crc32fast::hash(&bytes[8..]);
    bytes[4..8].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

const MAGIC: [u8; 4] = *b"WBRC";
const HEAD_BYTES: usize = 20;
/// Raft's first entry has the index 0 or 1, and never a note.
const SEAL: u64 = 0;

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(path: &Path) -> Option<Vec<(u64, Vec<u8>)>> {
        let mut found = Vec::new();
        let whole = recover(path, |index, note| found.push((index, note.to_vec())));
        whole.unwrap().then_some(found)
    }

    #[test]
    fn what_was_synced_is_there_or_is_called_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal");
        let mut journal = Journal::open(path.clone()).unwrap();
        journal.push(5, b"five").unwrap();
        journal.push(6, b"six").unwrap();
        journal.seal().unwrap();
        let sealed = fs::read(&path).unwrap().len();
        journal.push(7, b"seven").unwrap();
        let bytes = fs::read(&path).unwrap();
        let all = vec![
            (5, b"five".to_vec()),
            (6, b"six".to_vec()),
            (7, b"seven".to_vec()),
        ];
        for length in sealed..bytes.len() {
            fs::write(&path, &bytes[..length]).unwrap();
            assert_eq!(entries(&path).as_ref(), Some(&all[..2].to_vec()));
            assert_eq!(fs::read(&path).unwrap().len(), sealed, "the rest is gone");
        }
        for bit in 0..(sealed - HEAD_BYTES) * 8 {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, &damaged).unwrap();
            assert_eq!(entries(&path), None, "bit {bit}");
        }
        fs::write(&path, &bytes).unwrap();
        assert_eq!(entries(&path), Some(all));
    }
}
