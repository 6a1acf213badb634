//! The in-memory index of log entries, with a cache of the most recent ones.
//!
//! The table reflects submissions, so it runs ahead of the disk. Each row stores its submission's
//! sequence number and the table stores the highest flushed sequence number. Comparing the two
//! determines exactly whether an entry is durable, even while a truncation is in progress.

use std::collections::VecDeque;
use std::sync::Arc;

use openraft::EntryPayload;
use wallaby_wal::{CommitTime, DeltaHeader, Position};

use super::LogError;
use super::format::LogMetadata;
use super::queue::LogQueue;
use super::segment::SegmentFile;
use crate::types::{Entry, LeaderId, LogId, position_of};

/// The approximate memory use of a cached entry in addition to its encoded size. A log of small or
/// empty entries would otherwise take several times the limit of the cache.
const CACHE_OVERHEAD_BYTES: usize = 2 * size_of::<Entry>() + 128;

/// The on-disk location of an entry's record.
#[derive(Clone)]
pub(super) struct Location {
    pub(super) segment: Arc<SegmentFile>,
    pub(super) offset: u64,
    /// The CRC that the record is chained to.
    pub(super) chain: u32,
}

/// The index row for one entry.
struct Row {
    leader_id: LeaderId,
    /// Sequence number of the entry's submission, or 0 for a recovered entry.
    sequence: u64,
    /// Bytes of the encoded entry.
    bytes: u32,
    /// The total size of the preceding entries, including purged ones. Only differences matter.
    offset: u64,
    /// When the last transaction that starts at or before this entry was committed.
    time: CommitTime,
    /// `None` until the entry is flushed. The entry stays in the cache until then.
    segment: Option<Arc<SegmentFile>>,
    /// The rest of the [`Location`], whose padding would make a row larger.
    file_offset: u64,
    chain: u32,
}

/// The memory that the index takes for each entry at most, because its capacity grows by doubling.
pub const INDEX_ENTRY_BYTES: usize = 2 * size_of::<Row>();

impl Row {
    fn set_location(&mut self, location: Location) {
        self.segment = Some(location.segment);
        self.file_offset = location.offset;
        self.chain = location.chain;
    }

    fn location(&self) -> Option<Location> {
        Some(Location {
            segment: Arc::clone(self.segment.as_ref()?),
            offset: self.file_offset,
            chain: self.chain,
        })
    }
}

/// The entries of the log.
pub(super) struct Table {
    /// The log's metadata, including submissions that are not yet durable.
    pub(super) metadata: LogMetadata,
    /// Index of the first row.
    base: u64,
    rows: VecDeque<Row>,
    /// The time of the last purged row, or zero if it is unknown.
    purged_time: CommitTime,
    /// The most recent entries. The last one corresponds to the last row.
    cached: VecDeque<Entry>,
    cached_bytes: usize,
    cache_bytes_max: usize,
    /// Every submission up to this number is flushed.
    flushed: u64,
}

impl Table {
    pub(super) fn new(metadata: LogMetadata, cache_bytes_max: usize) -> Self {
        Self {
            metadata,
            base: metadata.next_index(),
            rows: VecDeque::new(),
            purged_time: CommitTime::default(),
            cached: VecDeque::new(),
            cached_bytes: 0,
            cache_bytes_max,
            flushed: 0,
        }
    }

    /// Index of the first entry, or `None` if the table is empty.
    pub(super) fn first_index(&self) -> Option<u64> {
        (!self.rows.is_empty()).then_some(self.base)
    }

    /// Adds an entry found on disk. The caller has checked that it is contiguous with the log.
    pub(super) fn recover(
        &mut self,
        log_id: LogId,
        bytes: u32,
        payload: &[u8],
        location: Location,
    ) {
        let mut row = self.next_row(log_id, bytes, payload);
        row.set_location(location);
        self.push(log_id, row);
    }

    /// Adds a submitted entry. The caller has checked that it is contiguous with the log.
    pub(super) fn append(&mut self, entry: Entry, bytes: u32, sequence: u64) {
        let payload = match &entry.payload {
            EntryPayload::Normal(payload) => &payload.0[..],
            _ => &[],
        };
        let row = self.next_row(entry.log_id, bytes, payload);
        self.push(entry.log_id, Row { sequence, ..row });
        self.cached_bytes += bytes as usize;
        self.cached.push_back(entry);
    }

    fn next_row(&self, log_id: LogId, bytes: u32, payload: &[u8]) -> Row {
        let previous = self.rows.back().map_or(self.purged_time, |last| last.time);
        let first_chunk = DeltaHeader::peek(payload).filter(|header| header.chunk.is_first());
        Row {
            leader_id: log_id.leader_id,
            sequence: 0,
            bytes,
            offset: self.end_offset(),
            time: first_chunk.map_or(previous, |header| header.time),
            segment: None,
            file_offset: 0,
            chain: 0,
        }
    }

    fn end_offset(&self) -> u64 {
        self.rows
            .back()
            .map_or(0, |last| last.offset + u64::from(last.bytes))
    }

    fn push(&mut self, log_id: LogId, row: Row) {
        if self.rows.is_empty() {
            self.base = log_id.index;
        }
        self.rows.push_back(row);
        self.metadata.append(log_id);
    }

    pub(super) fn truncate_after(&mut self, kept: Option<LogId>) {
        let end = kept.map_or(0, |log_id| log_id.index.saturating_add(1));
        while self.base + self.rows.len() as u64 > end {
            let Some(row) = self.rows.pop_back() else {
                break;
            };
            if self.cached.pop_back().is_some() {
                self.cached_bytes -= row.bytes as usize;
            }
        }
        self.metadata.truncate_after(kept);
    }

    pub(super) fn purge(&mut self, log_id: LogId) {
        while !self.rows.is_empty() && self.base <= log_id.index {
            if self.cached.len() == self.rows.len() {
                self.evict_one();
            }
            if let Some(row) = self.rows.pop_front() {
                self.purged_time = row.time;
            }
            self.base += 1;
        }
        self.metadata.purge(log_id);
    }

    /// Records where an entry was written, unless it has been truncated or purged in the meantime.
    pub(super) fn set_location(&mut self, log_id: LogId, sequence: u64, location: Location) {
        if let Some(row) = self.row_index(log_id.index)
            && self.rows[row].sequence == sequence
        {
            let row = &mut self.rows[row];
            assert_eq!(
                row.leader_id, log_id.leader_id,
                "the written entry is the submitted one"
            );
            assert!(row.segment.is_none(), "an entry is written once");
            row.set_location(location);
        }
    }

    /// Marks submissions up to `sequence` as durable, and evicts flushed entries if the cache is
    /// over its limit.
    pub(super) fn flush(&mut self, sequence: u64) {
        assert!(
            sequence >= self.flushed,
            "a flushed submission stays flushed"
        );
        self.flushed = sequence;
        while self.cached_bytes + self.cached.len() * CACHE_OVERHEAD_BYTES > self.cache_bytes_max {
            let oldest = &self.rows[self.rows.len() - self.cached.len()];
            if oldest.sequence > self.flushed || oldest.segment.is_none() {
                break;
            }
            self.evict_one();
        }
    }

    fn evict_one(&mut self) {
        let oldest = self.rows.len() - self.cached.len();
        if self.cached.pop_front().is_some() {
            self.cached_bytes -= self.rows[oldest].bytes as usize;
        }
    }

    fn row_index(&self, index: u64) -> Option<usize> {
        let row = usize::try_from(index.checked_sub(self.base)?).ok()?;
        (row < self.rows.len()).then_some(row)
    }

    fn log_id(&self, index: u64) -> Option<LogId> {
        let row = &self.rows[self.row_index(index)?];
        Some(LogId {
            leader_id: row.leader_id,
            index,
        })
    }

    /// Whether the entry is durable, or `None` if it is not in the log. Purged entries count as
    /// durable.
    pub(super) fn is_durable(&self, position: Position) -> Option<bool> {
        if self
            .metadata
            .purged
            .is_some_and(|purged| purged.index >= position.index)
        {
            return Some(true);
        }
        let row = &self.rows[self.row_index(position.index)?];
        let same = row.leader_id.term == position.term && row.leader_id.node_id == position.node;
        same.then_some(row.sequence <= self.flushed)
    }

    /// The last flushed entry that is still in the log, or else the last purged entry.
    pub(super) fn durable_last(&self) -> Option<Position> {
        // Rows are sorted by sequence number because they are appended in submission order.
        let flushed = self
            .rows
            .partition_point(|row| row.sequence <= self.flushed);
        let Some(last) = flushed.checked_sub(1) else {
            return self.metadata.purged.as_ref().map(position_of);
        };
        let log_id = LogId {
            leader_id: self.rows[last].leader_id,
            index: self.base + last as u64,
        };
        Some(position_of(&log_id))
    }

    /// Total size of the entries present in the index range `(after, to]`.
    pub(super) fn bytes_between(&self, after: u64, to: u64) -> u64 {
        let row_offset = |index: u64| usize::try_from(index.saturating_sub(self.base)).unwrap_or(0);
        let end = row_offset(to.saturating_add(1)).min(self.rows.len());
        let begin = row_offset(after.saturating_add(1)).min(end);
        let offset = |row| {
            self.rows
                .get(row)
                .map_or(self.end_offset(), |row| row.offset)
        };
        offset(end) - offset(begin)
    }

    /// First index of the longest suffix of the log that fits in `bytes`.
    pub(super) fn index_of_tail(&self, bytes: u64) -> u64 {
        let start = self.end_offset().saturating_sub(bytes);
        self.base + self.rows.partition_point(|row| row.offset < start) as u64
    }

    /// The time of the first transaction that starts after index `after`.
    pub(super) fn next_commit_time(&self, after: u64) -> Option<CommitTime> {
        let (mut start, time) = match self.row_index(after) {
            Some(row) => (row + 1, self.rows[row].time),
            None if after < self.base => (0, self.purged_time),
            None => return None,
        };
        // Millions of entries without a transaction can follow, and the caller holds the lock.
        let mut end = self.rows.len();
        while start < end {
            let middle = start.midpoint(end);
            if self.rows[middle].time == time {
                start = middle + 1;
            } else {
                end = middle;
            }
        }
        self.rows.get(start).map(|row| row.time)
    }

    /// First index of the first transaction that was committed at or after `time`.
    pub(super) fn index_since(&self, time: CommitTime) -> u64 {
        self.base + self.rows.partition_point(|row| row.time < time) as u64
    }

    /// Returns the last entry of each leader in an inclusive index range. openraft's documentation
    /// says the first entry, but its own implementation and its callers use the last.
    pub(super) fn key_log_ids(&self, first: u64, last: u64) -> Vec<LogId> {
        let mut keys: Vec<LogId> = Vec::new();
        for log_id in (first..=last).map_while(|index| self.log_id(index)) {
            match keys.last_mut() {
                Some(key) if key.leader_id == log_id.leader_id => *key = log_id,
                _ => keys.push(log_id),
            }
        }
        keys
    }

    /// Plans a read of `start..end`, limited to `bytes_max` bytes but always including the first
    /// entry. Cached entries are cloned now; the others are read later, without the lock.
    pub(super) fn plan(&self, start: u64, end: u64, bytes_max: usize) -> ReadPlan {
        let mut plan = ReadPlan {
            reads: Vec::new(),
            from_disk: false,
        };
        let uncached = self.rows.len() - self.cached.len();
        let mut bytes = 0_usize;
        for index in start.max(self.base)..end {
            let Some(row_index) = self.row_index(index) else {
                break;
            };
            let row = &self.rows[row_index];
            bytes = bytes.saturating_add(row.bytes as usize);
            if bytes > bytes_max && !plan.reads.is_empty() {
                break;
            }
            let cached = row_index
                .checked_sub(uncached)
                .map(|row_offset| &self.cached[row_offset]);
            plan.reads.push(match (cached, row.location()) {
                (Some(entry), _) => Read::Cached(entry.clone()),
                (None, Some(location)) => {
                    plan.from_disk = true;
                    let log_id = LogId {
                        leader_id: row.leader_id,
                        index,
                    };
                    Read::Disk {
                        location,
                        bytes: row.bytes,
                        log_id,
                    }
                }
                (None, None) => unreachable!("an entry is evicted only after it is written"),
            });
        }
        plan
    }
}

/// One entry to read.
enum Read {
    Cached(Entry),
    Disk {
        location: Location,
        bytes: u32,
        log_id: LogId,
    },
}

/// The entries to read, captured from the table under the lock.
pub(super) struct ReadPlan {
    reads: Vec<Read>,
    /// Whether [`read`](Self::read) performs disk I/O.
    pub(super) from_disk: bool,
}

impl ReadPlan {
    pub(super) fn read(self, log: &LogQueue) -> Result<Vec<Entry>, LogError> {
        let mut entries = Vec::with_capacity(self.reads.len());
        for read in self.reads {
            entries.push(match read {
                Read::Cached(entry) => entry,
                Read::Disk {
                    location,
                    bytes,
                    log_id,
                } => location
                    .segment
                    .read_entry(location.offset, bytes, location.chain, log_id)
                    .inspect_err(|error| log.report(&location.segment, error))?,
            });
        }
        Ok(entries)
    }
}
