//! Replays the log's segments in order during recovery, validating each against its neighbors.

use std::collections::VecDeque;
use std::sync::Arc;

use wallaby_mutants::Bug;

use super::decision_table::{Content, Durability, NextSegment, RecoveryAction, recovery_action};
use super::files::Files;
use super::format::{
    BATCH_HEADER_BYTES, BatchHeader, HEADER_BYTES, RawRecord, RecordSummary, SegmentHeader,
    SegmentHeaderError, SegmentId,
};
use super::segment::{Segment, SegmentFile, SegmentName};
use super::table::{Location, Table};
use super::{Corruption, LogError, LogIdentity, LogOptions};
use crate::codec::ENTRY_HEADER_BYTES;
use crate::types::LogId;

/// An open segment file whose header has been validated.
pub(super) struct OpenedSegment {
    shared: Arc<SegmentFile>,
    pub(super) header: SegmentHeader,
    /// CRC of the header.
    chain: u32,
    length: u64,
}

impl OpenedSegment {
    pub(super) fn open(
        files: &Arc<dyn Files>,
        name: SegmentName,
        identity: LogIdentity,
    ) -> Result<Self, LogError> {
        let text = name.text();
        let path = files.path(&text);
        let io = |action| {
            let file = path.clone();
            move |source| LogError::Io {
                action,
                file,
                source,
            }
        };
        let file = files.open(&text).map_err(io("open"))?;
        let length = file.length().map_err(io("get the size of"))?;
        let mut header = vec![0; HEADER_BYTES.min(usize::try_from(length).unwrap_or(usize::MAX))];
        file.read_exact_at(&mut header, 0).map_err(io("read"))?;
        let (header, chain) = match SegmentHeader::decode(&header) {
            Ok(decoded) => decoded,
            Err(SegmentHeaderError::Corrupt { offset }) => {
                return Err(LogError::Corrupt {
                    what: Corruption::SegmentHeader,
                    file: path,
                    offset,
                });
            }
            Err(SegmentHeaderError::Unsupported { version }) => {
                return Err(LogError::Unsupported {
                    file: path,
                    version,
                });
            }
        };
        if header.identity != identity {
            let found = header.identity;
            let expected = identity;
            return Err(LogError::IdentityMismatch {
                file: path,
                found,
                expected,
            });
        }
        let belongs = header.number == name.number && header.first_index == name.first_index;
        if !belongs && !wallaby_mutants::is(Bug::SegmentNameTrusted) {
            return Err(LogError::Corrupt {
                what: Corruption::SegmentName,
                file: path,
                offset: 40,
            });
        }
        let segment_id = SegmentId {
            identity,
            number: name.number,
        };
        let shared = Arc::new(SegmentFile::new(Arc::clone(files), file, text, segment_id));
        Ok(Self {
            shared,
            header,
            chain,
            length,
        })
    }
}

/// What follows a replay.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Access {
    Append,
    ReadOnly,
}

/// The log state rebuilt from the segments replayed so far.
pub(super) struct Replay {
    pub(super) table: Table,
    pub(super) segments: VecDeque<Segment>,
    /// The entry before the table's first one, unless a purge has passed it.
    before_first: Option<LogId>,
}

impl Replay {
    pub(super) fn new(first: &OpenedSegment, options: &LogOptions) -> Self {
        let table = Table::new(first.header.metadata, options.cache_bytes_max);
        Self {
            table,
            segments: VecDeque::new(),
            before_first: None,
        }
    }

    pub(super) fn segment(
        &mut self,
        found: &OpenedSegment,
        next: Option<&SegmentHeader>,
        options: &LogOptions,
        access: Access,
    ) -> Result<(), LogError> {
        let shared = &found.shared;
        if found.header.metadata != self.table.metadata {
            return Err(shared.corrupt(Corruption::SegmentMetadata, 72));
        }
        let length = usize::try_from(found.length)
            .map_err(|_| shared.corrupt(Corruption::SegmentTooLarge, 0))?;
        let mut bytes = vec![0; length];
        let read = shared.file.read_exact_at(&mut bytes, 0);
        read.map_err(|source| shared.io("read", source))?;
        let mut segment = Segment {
            shared: Arc::clone(shared),
            end: HEADER_BYTES as u64,
            chain: found.chain,
            length: found.length,
            capacity: options.segment_bytes,
            highest_index: None,
            end_confirmed: true,
        };
        let mut end = HEADER_BYTES;
        let mut last_batch = HEADER_BYTES;
        let mut torn = false;
        loop {
            let batch = read_batch(&bytes, end, shared.segment_id, segment.chain);
            let content = match batch {
                Some(_) => Content::Batch,
                None if bytes.get(end..).is_none_or(is_all_zeros) => Content::Zeros,
                None => Content::Invalid,
            };
            let durability = match content {
                Content::Invalid if later_batch_proves_durable(&bytes, end, shared.segment_id) => {
                    Durability::Proven
                }
                _ => Durability::Unproven,
            };
            let next_segment = check_next_segment(next, end, segment.chain);
            match (recovery_action(content, durability, next_segment), batch) {
                (RecoveryAction::Replay, Some(batch)) => {
                    self.batch(&mut segment, &bytes, end, batch)?;
                    segment.end_confirmed = batch.records == 0;
                    last_batch = end;
                    end = end + BATCH_HEADER_BYTES + batch.bytes;
                }
                (RecoveryAction::End, _) => break,
                (RecoveryAction::DiscardTail, _) => {
                    torn = true;
                    break;
                }
                (RecoveryAction::Replay | RecoveryAction::Fail, _) => {
                    return Err(shared.corrupt(Corruption::DurableBatch, end as u64));
                }
            }
        }
        segment.end = end as u64;
        if next.is_none() && access == Access::Append {
            sync_tail(shared, &mut bytes, last_batch, end, torn)?;
        }
        self.segments.push_back(segment);
        Ok(())
    }

    /// Replays the records of a batch with valid checksums. An inconsistent record cannot be a torn
    /// write: it indicates a bug, or corruption that the checksums missed.
    fn batch(
        &mut self,
        segment: &mut Segment,
        bytes: &[u8],
        start: usize,
        batch: BatchHeader,
    ) -> Result<(), LogError> {
        let shared = Arc::clone(&segment.shared);
        let end = start + BATCH_HEADER_BYTES + batch.bytes;
        let mut offset = start + BATCH_HEADER_BYTES;
        while offset < end {
            let corrupt = |what| shared.corrupt(what, offset as u64);
            let record = RawRecord::decode(&bytes[offset..end], shared.segment_id, segment.chain);
            let Some(record) = record else {
                return Err(corrupt(Corruption::RecordChecksum));
            };
            let Ok(summary) = record.summary() else {
                return Err(corrupt(Corruption::RecordBody));
            };
            match summary {
                RecordSummary::Entry(log_id) => {
                    if !self.table.metadata.can_append(log_id.index) {
                        return Err(corrupt(Corruption::EntryGap));
                    }
                    let Ok(body_bytes) = u32::try_from(record.body.len()) else {
                        return Err(corrupt(Corruption::EntryTooLarge));
                    };
                    let location = Location {
                        segment: Arc::clone(&shared),
                        offset: offset as u64,
                        chain: segment.chain,
                    };
                    let payload = record.body.get(ENTRY_HEADER_BYTES..).unwrap_or_default();
                    if self.table.first_index().is_none() {
                        self.before_first = self.table.metadata.last;
                    }
                    self.table.recover(log_id, body_bytes, payload, location);
                    segment.highest_index = segment.highest_index.max(Some(log_id.index));
                }
                RecordSummary::Vote(vote) => self.table.metadata.vote = Some(vote),
                RecordSummary::TruncateAfter(kept) => self.table.truncate_after(kept),
                RecordSummary::Purge(log_id) => self.table.purge(log_id),
                RecordSummary::Committed(log_id) => self.table.metadata.committed = Some(log_id),
            }
            segment.chain = record.chain;
            offset += record.bytes;
        }
        Ok(())
    }

    /// The last entry that is neither purged nor in one of the replayed segments.
    pub(super) fn last_missing(&self) -> Option<LogId> {
        let metadata = &self.table.metadata;
        let before = self
            .table
            .first_index()
            .map_or(metadata.last, |_| self.before_first);
        before.filter(|before| {
            metadata
                .purged
                .is_none_or(|purged| purged.index < before.index)
        })
    }

    /// Checks that any segments missing before `first` contained only purged entries.
    pub(super) fn check_first_segment(&self, first: &OpenedSegment) -> Result<(), LogError> {
        let metadata = &self.table.metadata;
        let needed = metadata
            .purged
            .map_or(0, |purged| purged.index.saturating_add(1));
        let complete = match self.table.first_index() {
            Some(first_index) => first_index <= needed,
            None => metadata.last == metadata.purged,
        };
        if first.header.number > 1 && !complete {
            return Err(first.shared.corrupt(Corruption::MissingSegments, 0));
        }
        Ok(())
    }
}

pub(super) fn check_next_segment(
    next: Option<&SegmentHeader>,
    end: usize,
    chain: u32,
) -> NextSegment {
    match next {
        None => NextSegment::Absent,
        Some(next) if next.previous_end == end as u64 && next.previous_chain == chain => {
            NextSegment::EndsHere
        }
        Some(_) => NextSegment::EndsElsewhere,
    }
}

/// Compares in blocks. A byte-wise loop takes half a second per segment in a debug build, and much
/// longer than the disk read even in a release build.
fn is_all_zeros(bytes: &[u8]) -> bool {
    const ZEROS: [u8; 4096] = [0; 4096];
    let mut runs = bytes.chunks(ZEROS.len());
    runs.all(|run| *run == ZEROS[..run.len()])
}

/// Returns the header of the batch at `start` if the header and all records are valid.
pub(super) fn read_batch(
    bytes: &[u8],
    start: usize,
    segment_id: SegmentId,
    chain: u32,
) -> Option<BatchHeader> {
    let header = BatchHeader::decode(bytes, start, segment_id)?;
    header.verify(bytes.get(start + BATCH_HEADER_BYTES..)?, segment_id, chain)?;
    (header.durable == (segment_id.number, start as u64)).then_some(header)
}

/// Whether a batch header after `end` proves that data beyond `end` was durable.
fn later_batch_proves_durable(bytes: &[u8], end: usize, segment_id: SegmentId) -> bool {
    (end..bytes.len()).step_by(8).skip(1).any(|offset| {
        BatchHeader::decode(bytes, offset, segment_id)
            .is_some_and(|header| header.durable > (segment_id.number, end as u64))
    })
}

/// Makes the recovered tail durable before anything is appended, and zeroes a torn batch.
///
/// The last batch may exist only in the page cache, because the process died between write and sync
/// or because the sync failed. After a failed sync the kernel treats the pages as clean, so another
/// sync alone would write nothing. The batch is therefore rewritten first.
fn sync_tail(
    shared: &SegmentFile,
    bytes: &mut [u8],
    last_batch: usize,
    end: usize,
    torn: bool,
) -> Result<(), LogError> {
    let write = |bytes: &[u8], offset: usize| {
        let written = shared.file.write_all_at(bytes, offset as u64);
        written.map_err(|source| shared.io("write", source))
    };
    write(&bytes[last_batch..end], last_batch)?;
    if torn {
        let tail = &mut bytes[end..];
        let dirty = tail
            .iter()
            .rposition(|byte| *byte != 0)
            .map_or(0, |last| last + 1);
        tail[..dirty].fill(0);
        write(&tail[..dirty], end)?;
        tracing::warn!(
            file = %shared.name, offset = end, bytes = dirty,
            "discarded a torn batch at the end of the Raft log; it was never acknowledged"
        );
    }
    shared
        .file
        .sync_data()
        .map_err(|source| shared.io("sync", source))
}
