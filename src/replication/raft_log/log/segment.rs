//! A single segment file: naming, creation, appending and reading records.
//!
//! A segment is created under a temporary name and renamed once its header is durable, so a segment
//! file without a valid header is always corrupt. Space ahead of the batches is preallocated by
//! writing zeros, because a sync that neither extends the file nor allocates blocks takes about
//! half as long.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use wallaby_mutants::Bug;

use super::files::{File, Files};
use super::format::{HEADER_BYTES, RECORD_HEADER_BYTES, RawRecord, SegmentHeader, SegmentId};
use super::{Corruption, LogError, LogIdentity};
use crate::codec::decode_entry;
use crate::types::{Entry, LogId};

const LARGE_BATCH_BYTES: usize = 256 << 10;
const SMALL_STEP_BYTES: u64 = 32 << 10;
/// The largest preallocation step. Small enough that the extra sync is barely noticeable, and large
/// enough that it happens only once in hundreds of batches.
pub(super) const PREALLOCATE_BYTES: u64 = 1 << 20;
/// Name of a segment that is being created. Recovery removes a leftover file with this name.
pub(super) const TEMPORARY_NAME: &str = "segment.new";
pub(super) const SUFFIX: &str = ".seg";
/// Release 0.5.0 creates a node's first segment with this suffix, and renames it a moment later. A
/// segment must not keep it, because tools that delete old text logs would remove the file.
pub(super) const INITIAL_SUFFIX: &str = ".log";

/// A segment's file name: `<number>-<first index>.seg`. Both fields have 16 hexadecimal digits, so
/// names sort in log order.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct SegmentName {
    /// The segment number, starting at 1.
    pub number: u64,
    /// The log's next index when the segment was created.
    pub first_index: u64,
}

impl SegmentName {
    /// Formats the file name.
    pub fn text(self) -> String {
        format!("{:016x}-{:016x}{SUFFIX}", self.number, self.first_index)
    }

    /// Parses a file name. Returns `None` if it is not a segment name.
    pub fn parse(text: &str) -> Option<Self> {
        let stem = text
            .strip_suffix(SUFFIX)
            .or(text.strip_suffix(INITIAL_SUFFIX))?;
        let (number, first_index) = stem.split_once('-')?;
        let name = Self {
            number: u64::from_str_radix(number, 16).ok()?,
            first_index: u64::from_str_radix(first_index, 16).ok()?,
        };
        // Accept only the canonical form (lower case, zero-padded, no sign), and only a number that
        // has a successor.
        (name.text().strip_suffix(SUFFIX) == Some(stem) && name.number < u64::MAX).then_some(name)
    }
}

/// A shared handle for reading a segment. It stays valid after a purge unlinks the file.
pub(super) struct SegmentFile {
    pub(super) segment_id: SegmentId,
    pub(super) name: String,
    pub(super) file: Arc<dyn File>,
    files: Arc<dyn Files>,
}

impl SegmentFile {
    pub(super) fn new(
        files: Arc<dyn Files>,
        file: Arc<dyn File>,
        name: String,
        segment_id: SegmentId,
    ) -> Self {
        Self {
            segment_id,
            name,
            file,
            files,
        }
    }

    /// Opens the file that now has the segment's name, which is the one that recovery would read.
    pub(super) fn reopen(&self) -> io::Result<Self> {
        let file = self.files.open(&self.name)?;
        Ok(Self::new(
            Arc::clone(&self.files),
            file,
            self.name.clone(),
            self.segment_id,
        ))
    }

    /// Whether the oldest segment in the directory is a later one.
    pub(super) fn is_superseded(&self) -> bool {
        let names = self.files.list().unwrap_or_default();
        let oldest = names
            .iter()
            .filter_map(|name| SegmentName::parse(name))
            .min();
        oldest.is_some_and(|oldest| oldest.number > self.segment_id.number)
    }

    /// Reads the entry whose record is at `offset`, is chained to `chain` and has a body of
    /// `body_bytes`. Verifies the CRC on every read to detect corruption on disk.
    pub(super) fn read_entry(
        &self,
        offset: u64,
        body_bytes: u32,
        chain: u32,
        log_id: LogId,
    ) -> Result<Entry, LogError> {
        let length = (RECORD_HEADER_BYTES + body_bytes as usize).next_multiple_of(8);
        let bytes = Bytes::from(self.read(offset, length)?);
        let record = RawRecord::decode(&bytes, self.segment_id, chain);
        let Some(body) = record.and_then(|record| record.entry()) else {
            return Err(self.corrupt(Corruption::RecordChecksum, offset));
        };
        match decode_entry(bytes.slice_ref(body)) {
            Ok(entry) if entry.log_id == log_id => Ok(entry),
            _ => Err(self.corrupt(Corruption::UnexpectedEntry, offset)),
        }
    }

    pub(super) fn read(&self, offset: u64, length: usize) -> Result<Vec<u8>, LogError> {
        let mut bytes = vec![0; length];
        let read = self.file.read_exact_at(&mut bytes, offset);
        read.map_err(|source| self.io("read", source))?;
        Ok(bytes)
    }

    pub(super) fn io(&self, action: &'static str, source: io::Error) -> LogError {
        LogError::Io {
            action,
            file: self.files.path(&self.name),
            source,
        }
    }

    pub(super) fn corrupt(&self, what: Corruption, offset: u64) -> LogError {
        LogError::Corrupt {
            what,
            file: self.files.path(&self.name),
            offset,
        }
    }
}

/// The writer thread's state for one segment.
#[derive(Clone)]
pub(super) struct Segment {
    pub(super) shared: Arc<SegmentFile>,
    /// Offset of the next batch.
    pub(super) end: u64,
    /// CRC of the last record, or of the header.
    pub(super) chain: u32,
    /// File size in bytes. Bytes from `end` onward are zero.
    pub(super) length: u64,
    /// Maximum file size in bytes.
    pub(super) capacity: u64,
    /// The highest index ever written to the segment, including truncated entries. The segment can
    /// be deleted once this index is purged.
    pub(super) highest_index: Option<u64>,
    /// Whether the segment ends with an empty batch or has no batches, so that closing the log need
    /// not mark its records as durable.
    pub(super) end_confirmed: bool,
}

impl Segment {
    /// Creates a segment. The header, the preallocated zeros and the name are durable on return.
    pub(super) fn create(
        files: &Arc<dyn Files>,
        header: &SegmentHeader,
        capacity: u64,
        preallocate_bytes: u64,
    ) -> Result<Self, LogError> {
        let name = SegmentName {
            number: header.number,
            first_index: header.first_index,
        };
        let io = |action, source| LogError::Io {
            action,
            file: files.path(&name.text()),
            source,
        };
        let (head, chain) = header.encode();
        let file = files
            .create(TEMPORARY_NAME)
            .map_err(|source| io("create", source))?;
        let length = preallocate_bytes.min(capacity).max(HEADER_BYTES as u64);
        file.write_all_at(&head, 0)
            .and_then(|()| write_zeros(&*file, head.len() as u64..length))
            .map_err(|source| io("write", source))?;
        file.sync_data().map_err(|source| io("sync", source))?;
        files
            .rename(TEMPORARY_NAME, &name.text())
            .map_err(|source| io("create", source))?;
        if !wallaby_mutants::is(Bug::DirectoryNotSynced) {
            files
                .sync_dir()
                .map_err(|source| io("sync the directory of", source))?;
        }
        let segment_id = SegmentId {
            identity: header.identity,
            number: header.number,
        };
        let shared = SegmentFile::new(Arc::clone(files), file, name.text(), segment_id);
        let shared = Arc::new(shared);
        let end = HEADER_BYTES as u64;
        Ok(Self {
            shared,
            end,
            chain,
            length,
            capacity,
            highest_index: None,
            end_confirmed: true,
        })
    }

    pub(super) fn number(&self) -> u64 {
        self.shared.segment_id.number
    }

    pub(super) fn identity(&self) -> LogIdentity {
        self.shared.segment_id.identity
    }

    /// Whether a batch of `bytes` fits in this segment.
    pub(super) fn has_capacity(&self, bytes: usize) -> bool {
        self.end.saturating_add(bytes as u64) <= self.capacity
    }

    /// Writes a batch and syncs it.
    pub(super) fn append(&mut self, batch: &[u8], chain: u32) -> Result<(), LogError> {
        let file = &self.shared.file;
        file.write_all_at(batch, self.end)
            .map_err(|source| self.shared.io("write", source))?;
        if !wallaby_mutants::is(Bug::AckBeforeSync) {
            file.sync_data()
                .map_err(|source| self.shared.io("sync", source))?;
        }
        self.end += batch.len() as u64;
        self.length = self.length.max(self.end);
        self.chain = chain;
        Ok(())
    }

    /// Writes the last preallocated zero again and syncs, which takes as long as a small append.
    pub(super) fn probe(&self) -> Result<(), LogError> {
        let file = &self.shared.file;
        if self.end < self.length {
            let written = file.write_all_at(&[0], self.length - 1);
            written.map_err(|source| self.shared.io("write", source))?;
        }
        file.sync_data()
            .map_err(|source| self.shared.io("sync", source))
    }

    /// Preallocates more space if little is left. Called after the batch is acknowledged, to keep
    /// the extra sync out of that batch's latency.
    ///
    /// A large batch gains little from that, and would be written twice. More of them are likely
    /// to follow, so only small records get space then.
    pub(super) fn grow(&mut self, step_min: u64, batch_bytes: usize) -> Result<(), LogError> {
        let step = if batch_bytes >= LARGE_BATCH_BYTES {
            SMALL_STEP_BYTES
        } else {
            let step = (self.end / 2).next_multiple_of(4096);
            step.min(PREALLOCATE_BYTES).max(step_min)
        };
        let left = self.length - self.end;
        if left >= step / 2 || self.length >= self.capacity {
            return Ok(());
        }
        let more = step.min(self.capacity - self.length);
        let file = &self.shared.file;
        let written = write_zeros(&**file, self.length..self.length + more);
        written.map_err(|source| self.shared.io("write", source))?;
        file.sync_data()
            .map_err(|source| self.shared.io("sync", source))?;
        self.length += more;
        Ok(())
    }
}

/// Writes in pieces, because Linux caches a write in a folio of its size, and walks the whole folio
/// whenever a part of it is synced.
fn write_zeros(file: &dyn File, range: Range<u64>) -> io::Result<()> {
    static ZEROS: [u8; 32 << 10] = [0; 32 << 10];
    range.clone().step_by(ZEROS.len()).try_for_each(|offset| {
        let left = usize::try_from(range.end - offset).unwrap_or(usize::MAX);
        file.write_all_at(&ZEROS[..left.min(ZEROS.len())], offset)
    })
}

/// Removes fully purged segments, oldest first. The last segment is always kept because its header
/// carries the vote and the purged and committed positions. The directory is synced after each
/// removal: if removals became durable out of order, recovery would find a gap.
pub(super) fn remove_purged(
    files: &dyn Files,
    segments: &mut std::collections::VecDeque<Segment>,
    purged: Option<LogId>,
) -> Result<(), LogError> {
    let purged = purged.map(|log_id| log_id.index);
    while segments.len() > 1
        && segments
            .front()
            .is_some_and(|first| first.highest_index <= purged)
    {
        if let Some(first) = segments.pop_front() {
            match files.remove(&first.shared.name) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed.map_err(|source| first.shared.io("remove", source))?,
            }
            let synced = files.sync_dir();
            synced.map_err(|source| first.shared.io("sync the directory of", source))?;
        }
    }
    Ok(())
}

pub(super) fn directory(action: &'static str, files: &dyn Files, source: io::Error) -> LogError {
    LogError::Io {
        action,
        file: files.path(""),
        source,
    }
}

#[cfg(test)]
mod tests {
    use super::SegmentName;

    #[test]
    fn only_canonical_segment_names_parse() {
        let name = SegmentName {
            number: 0x1f,
            first_index: 7,
        };
        assert_eq!(name.text(), "000000000000001f-0000000000000007.seg");
        assert_eq!(SegmentName::parse(&name.text()), Some(name));
        for other in [
            "lock",
            "segment.new",
            "1f-7.log",
            "000000000000001F-0000000000000007.log",
            "+00000000000001f-0000000000000007.log",
            "000000000000001f-0000000000000007.log~",
            "ffffffffffffffff-0000000000000007.log",
        ] {
            assert_eq!(SegmentName::parse(other), None, "{other}");
        }
    }
}
