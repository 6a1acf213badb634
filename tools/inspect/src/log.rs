//! Reads a node's Raft log and determines the effect of each entry on the database.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use wallaby_pages::CheckpointRecord;
use wallaby_raft_log::Vote;
use wallaby_raft_log::log::{
    ChecksumStatus, LogIdentity, LogRecord, RecoveryAction, SegmentHeaderError, SegmentInfo,
    SegmentItem, SegmentName, SegmentScanner,
};
use wallaby_wal::{DatabaseHash, Delta, DeltaError, DeltaHeader, PageCount, PageNumber, Position};
use wallaby_wal::{Fence, FenceDecision as Effect};

use super::error::InspectError;
use super::source::Source;

/// A segment file.
pub(super) struct Segment {
    pub(super) source: Source,
    pub(super) name: Option<SegmentName>,
    /// The decoded segment header.
    pub(super) info: Result<SegmentInfo, SegmentHeaderError>,
}

/// The content of a log entry.
#[derive(Clone, Debug)]
pub(super) enum Content {
    Blank,
    Delta(Box<DeltaInfo>),
    Mark,
    Membership,
    /// A payload that is not a valid delta.
    Unreadable(DeltaError),
}

/// The header and sorted page numbers of a delta, without the page contents.
#[derive(Clone, Debug)]
pub(super) struct DeltaInfo {
    pub(super) header: DeltaHeader,
    pub(super) pages: Vec<PageNumber>,
}

/// A log entry and its location on disk.
#[derive(Clone, Debug)]
pub(super) struct LogEntry {
    pub(super) position: Position,
    pub(super) segment: usize,
    /// The byte offset of the record in its segment.
    pub(super) offset: u64,
    /// The byte offset and length of the payload.
    payload: (u64, usize),
    pub(super) content: Content,
    /// The fence's decision for this entry; `None` if unknown or if the entry is not a delta.
    pub(super) effect: Option<Effect>,
}

/// An accepted transaction. `entries` lists the log indexes of its chunks in order.
#[derive(Clone, Debug)]
pub(super) struct Change {
    pub(super) entries: Vec<u64>,
    pub(super) page_count: PageCount,
    pub(super) before: DatabaseHash,
    pub(super) after: DatabaseHash,
}

impl Change {
    /// The index of the last chunk, at which the transaction takes effect.
    pub(super) fn index(&self) -> u64 {
        self.entries.last().copied().unwrap_or_default()
    }
}

/// The decoded contents of a log directory.
pub(super) struct Log {
    pub(super) segments: Vec<Segment>,
    /// Current entries, and purged entries that are still on disk.
    pub(super) entries: BTreeMap<u64, LogEntry>,
    /// Entries that a later leader replaced.
    pub(super) replaced: Vec<LogEntry>,
    /// Accepted transactions in log order.
    pub(super) changes: Vec<Change>,
    /// The index of the first entry whose effect is known.
    pub(super) replay_start: u64,
    pub(super) vote: Option<Vote>,
    pub(super) purged: Option<Position>,
    pub(super) committed: Option<Position>,
    /// Messages that describe corruption.
    pub(super) corruption: Vec<String>,
    /// Messages that describe harmless conditions, such as a torn tail.
    pub(super) notes: Vec<String>,
}

impl Segment {
    pub(super) fn open(source: Source) -> Result<Self, InspectError> {
        let head = source.read(0, SEGMENT_HEAD_BYTES)?;
        let name = source.path().file_name().and_then(|name| name.to_str());
        Ok(Self {
            name: name.and_then(SegmentName::parse),
            info: SegmentInfo::read(&head),
            source,
        })
    }

    /// Returns a scanner over the segment. `identity` is used if the header is corrupt, and `next`
    /// is the following segment. Returns `None` if the header is corrupt and the identity or
    /// segment number is unknown.
    pub(super) fn scan(
        &self,
        identity: Option<LogIdentity>,
        next: Option<&Self>,
    ) -> Result<Option<SegmentScanner>, InspectError> {
        let bytes = Bytes::from(self.source.read_all()?);
        let next = next
            .map(|next| next.source.read(0, SEGMENT_HEAD_BYTES))
            .transpose()?;
        let scan = match SegmentScanner::new(bytes.clone(), next.as_deref()) {
            Ok(scan) => Some(scan),
            Err(_) => identity.zip(self.name).map(|(identity, name)| {
                SegmentScanner::without_header(bytes, identity, name.number, next.as_deref())
            }),
        };
        Ok(scan)
    }

    pub(super) fn label(&self) -> String {
        let name = self.source.path().file_name().unwrap_or_default();
        name.to_string_lossy().into_owned()
    }
}

impl Log {
    /// Reads all segments in a directory. `identity` is used if no segment has a valid header.
    pub(super) fn open(dir: &Path, identity: Option<LogIdentity>) -> Result<Self, InspectError> {
        let mut names: Vec<(SegmentName, PathBuf)> = Vec::new();
        let failed = InspectError::io("list", dir);
        for entry in std::fs::read_dir(dir).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            let name = entry.file_name();
            if let Some(name) = name.to_str().and_then(SegmentName::parse) {
                names.push((name, entry.path()));
            }
        }
        names.sort();
        let mut segments = Vec::new();
        for (_, path) in names {
            // The segment may have been purged since the directory was listed.
            if let Some(source) = Source::find(&path)? {
                segments.push(Segment::open(source)?);
            }
        }
        let of_header = |segment: &Segment| segment.info.as_ref().ok().map(|info| info.identity);
        let identity = segments.iter().find_map(of_header).or(identity);
        Self::read(segments, identity)
    }

    /// Reads a sequence of consecutive segments.
    pub(super) fn read(
        segments: Vec<Segment>,
        identity: Option<LogIdentity>,
    ) -> Result<Self, InspectError> {
        let mut log = Self {
            segments: Vec::new(),
            entries: BTreeMap::new(),
            replaced: Vec::new(),
            changes: Vec::new(),
            replay_start: 0,
            vote: None,
            purged: None,
            committed: None,
            corruption: Vec::new(),
            notes: Vec::new(),
        };
        if let Some(info) = segments.first().and_then(|first| first.info.as_ref().ok()) {
            (log.vote, log.purged, log.committed) = (info.vote, info.purged, info.committed);
        }
        for pair in segments.windows(2) {
            if let (Some(before), Some(after)) = (pair[0].name, pair[1].name)
                && before.number + 1 != after.number
            {
                log.corruption.push(format!(
                    "segment {} is missing between {} and {}",
                    before.number + 1,
                    pair[0].label(),
                    pair[1].label()
                ));
            }
        }
        for (number, segment) in segments.iter().enumerate() {
            log.segment(number, segment, identity, segments.get(number + 1))?;
        }
        log.segments = segments;
        Ok(log)
    }

    fn segment(
        &mut self,
        number: usize,
        segment: &Segment,
        identity: Option<LogIdentity>,
        next: Option<&Segment>,
    ) -> Result<(), InspectError> {
        let label = segment.label();
        if let Err(fault) = &segment.info {
            self.corruption
                .push(format!("{label}: {}", header_error_text(*fault)));
        }
        let Some(scan) = segment.scan(identity, next)? else {
            self.corruption.push(format!(
                "{label}: cannot verify the records without a valid segment header"
            ));
            return Ok(());
        };
        let beginning = scan.segment();
        for item in scan {
            match item {
                SegmentItem::Record {
                    offset,
                    checksum,
                    record,
                    ..
                } => {
                    if checksum == ChecksumStatus::Mismatch {
                        self.corruption.push(format!(
                            "{label}: record at offset {offset}: checksum mismatch"
                        ));
                    }
                    match record {
                        // The contents of a corrupt record cannot be trusted.
                        Ok(_) if checksum == ChecksumStatus::Mismatch => {}
                        Ok(record) => self.record(number, offset, &beginning, record),
                        Err(error) => self
                            .corruption
                            .push(format!("{label}: record at offset {offset}: {error}")),
                    }
                }
                SegmentItem::Batch { offset, action, .. }
                | SegmentItem::Corrupt { offset, action, .. }
                | SegmentItem::Zeros { offset, action, .. } => {
                    let message =
                        format!("{label}, offset {offset}: {}", recovery_action_text(action));
                    match action {
                        RecoveryAction::Replay | RecoveryAction::End => {}
                        RecoveryAction::DiscardTail => self.notes.push(message),
                        RecoveryAction::Fail => self.corruption.push(message),
                    }
                }
            }
        }
        Ok(())
    }

    fn record(&mut self, segment: usize, offset: u64, beginning: &Bytes, record: LogRecord) {
        let mut add = |position: Position, payload: (u64, usize), content| {
            let entry = LogEntry {
                position,
                segment,
                offset,
                payload,
                content,
                effect: None,
            };
            let replaced = self.entries.insert(position.index, entry);
            self.replaced.extend(replaced);
        };
        match record {
            LogRecord::Blank(position) => add(position, (0, 0), Content::Blank),
            LogRecord::Membership(position, _) => add(position, (0, 0), Content::Membership),
            // An empty payload does not point into the segment.
            LogRecord::Payload(position, payload) if payload.is_empty() => {
                add(position, (0, 0), Content::Mark);
            }
            LogRecord::Payload(position, payload) => {
                let begin = payload.as_ptr().addr() - beginning.as_ptr().addr();
                let place = (begin as u64, payload.len());
                add(position, place, content(payload));
            }
            LogRecord::Vote(vote) => self.vote = Some(vote),
            LogRecord::TruncateAfter(kept) => {
                let from = kept.map_or(0, |kept| kept.index.saturating_add(1));
                let dropped = self.entries.split_off(&from);
                self.replaced.extend(dropped.into_values());
            }
            LogRecord::Purge(position) => self.purged = self.purged.max(Some(position)),
            LogRecord::Committed(position) => self.committed = Some(position),
        }
    }

    /// The first and last index of the last contiguous range of entries.
    pub(super) fn contiguous_range(&self) -> Option<(u64, u64)> {
        let (&last, _) = self.entries.last_key_value()?;
        let mut first = last;
        for (&index, _) in self.entries.iter().rev().skip(1) {
            if index.checked_add(1) != Some(first) {
                break;
            }
            first = index;
        }
        Some((first, last))
    }

    /// Whether the log contains the entries that lead to the state at `index`.
    pub(super) fn covers(&self, index: u64) -> bool {
        self.contiguous_range()
            .is_some_and(|(_, last)| (self.replay_start.saturating_sub(1)..=last).contains(&index))
    }

    /// Evaluates the fence for each entry of the last contiguous range. `at` is the applied
    /// position and the last data position from a checkpoint record. Without it, the first delta is
    /// assumed to have been accepted.
    pub(super) fn replay(&mut self, at: Option<(Position, Option<Position>)>) {
        let Some((first, last)) = self.contiguous_range() else {
            return;
        };
        let (mut fence, begin) = self.seed(first, last, at);
        self.replay_start = begin;
        let mut open: Vec<u64> = Vec::new();
        for (&index, entry) in self.entries.range_mut(begin..=last) {
            let Content::Delta(delta) = &entry.content else {
                fence.advance(entry.position);
                if fence.stage.is_none() {
                    open.clear();
                }
                continue;
            };
            let effect = fence.evaluate(&delta.header, entry.position);
            entry.effect = Some(effect);
            if delta.header.chunk.is_first() {
                open.clear();
            }
            match effect {
                Effect::Reject => open.clear(),
                Effect::Stage => open.push(index),
                Effect::Accept => {
                    let mut entries = std::mem::take(&mut open);
                    entries.push(index);
                    self.changes.push(Change {
                        entries,
                        page_count: delta.header.page_count,
                        before: delta.header.hash_before,
                        after: delta.header.hash_after,
                    });
                }
            }
        }
        let before: Vec<Option<DatabaseHash>> = self
            .changes
            .iter()
            .map(|change| {
                let first = change.entries.first().and_then(|index| self.delta(*index));
                first.map(|delta| delta.header.hash_before)
            })
            .collect();
        for (change, before) in self.changes.iter_mut().zip(before) {
            change.before = before.unwrap_or_default();
        }
    }

    /// Returns the initial fence and the first index whose effect is known. Accepted data entries
    /// form a chain through their `base` fields. Following the chain back from the entry in the
    /// checkpoint record yields the state at the start of the log.
    fn seed(
        &self,
        first: u64,
        last: u64,
        at: Option<(Position, Option<Position>)>,
    ) -> (Fence, u64) {
        // A state outside the range provides no information about it.
        let touches = |(applied, data): &(Position, Option<Position>)| {
            applied.index.saturating_add(1) >= first && data.is_none_or(|data| data.index <= last)
        };
        let Some((_, data)) = at.filter(touches) else {
            let mut deltas = self
                .entries
                .range(first..=last)
                .filter_map(|(_, entry)| entry.delta());
            let whole = deltas.find(|delta| delta.header.chunk.is_first());
            let base = whole.and_then(|delta| delta.header.base);
            return (Fence::at(None, base), first);
        };
        let mut base = data;
        while let Some(position) = base {
            let entry = self.entries.get(&position.index);
            let Some(entry) = entry.filter(|entry| {
                entry.position == position && (first..=last).contains(&position.index)
            }) else {
                break;
            };
            let Some(delta) = entry.delta() else {
                break;
            };
            // A valid delta never names itself or a later entry as its base.
            let goes_back = delta
                .header
                .base
                .is_none_or(|base| base.index < position.index);
            if !goes_back || !self.has_all_chunks(first, position.index, &delta.header) {
                let next = position.index.saturating_add(1);
                return (Fence::at(Some(position), Some(position)), next);
            }
            base = delta.header.base;
        }
        (Fence::at(None, base), first)
    }

    /// Whether the log also contains all earlier chunks of a transaction.
    fn has_all_chunks(&self, first: u64, index: u64, last: &DeltaHeader) -> bool {
        let same = |header: &DeltaHeader| {
            (header.origin, header.epoch, header.sequence)
                == (last.origin, last.epoch, last.sequence)
        };
        let mut wanted = last.chunk.number - 1;
        for (_, entry) in self.entries.range(first..index).rev() {
            if wanted == 0 {
                break;
            }
            let found = entry
                .delta()
                .is_some_and(|delta| same(&delta.header) && delta.header.chunk.number == wanted);
            wanted -= u32::from(found);
        }
        wanted == 0
    }

    pub(super) fn delta(&self, index: u64) -> Option<&DeltaInfo> {
        self.entries.get(&index)?.delta()
    }

    /// Reads the payload of an entry from its segment.
    pub(super) fn payload(&self, entry: &LogEntry) -> Result<Bytes, InspectError> {
        let (offset, length) = entry.payload;
        let segment = self.segments.get(entry.segment);
        let segment = segment.ok_or(InspectError::SegmentMissing(entry.position))?;
        Ok(Bytes::from(segment.source.read(offset, length)?))
    }

    /// Validates the full page images and the rows of an entry, and returns its page count.
    pub(super) fn read_pages(&self, entry: &LogEntry) -> Result<usize, InspectError> {
        let failed = |error| InspectError::InvalidDelta(entry.position, error);
        let delta = Delta::decode(self.payload(entry)?).map_err(failed)?;
        for page in delta.full_pages() {
            page.map_err(failed)?;
        }
        delta.rows().map_err(failed)?;
        Ok(delta.len())
    }

    /// The last accepted transaction at or before `index`.
    pub(super) fn change_at(&self, index: u64) -> Option<&Change> {
        let after = self
            .changes
            .partition_point(|change| change.index() <= index);
        self.changes.get(after.checked_sub(1)?)
    }
}

impl LogEntry {
    pub(super) fn delta(&self) -> Option<&DeltaInfo> {
        match &self.content {
            Content::Delta(delta) => Some(delta),
            _ => None,
        }
    }

    pub(super) const fn payload_bytes(&self) -> usize {
        self.payload.1
    }
}

/// The applied position and the last data position in a checkpoint record.
pub(super) fn state_of(record: &CheckpointRecord) -> (Position, Option<Position>) {
    (record.applied, record.data)
}

fn content(payload: Bytes) -> Content {
    match Delta::decode(payload) {
        Ok(delta) => Content::Delta(Box::new(DeltaInfo {
            header: *delta.header(),
            pages: {
                let mut pages: Vec<PageNumber> = delta.page_numbers().collect();
                pages.sort_unstable();
                pages
            },
        })),
        Err(error) => Content::Unreadable(error),
    }
}

pub(super) fn header_error_text(fault: SegmentHeaderError) -> String {
    match fault {
        SegmentHeaderError::Corrupt { offset } => {
            format!("the segment header is corrupt at offset {offset}")
        }
        SegmentHeaderError::Unsupported { version } => {
            format!("unsupported segment format version {version}")
        }
    }
}

/// Describes what log recovery would do with a segment item.
pub(super) const fn recovery_action_text(action: RecoveryAction) -> &'static str {
    match action {
        RecoveryAction::DiscardTail => "torn write, never acknowledged; recovery discards it",
        RecoveryAction::End => "end of segment",
        RecoveryAction::Fail => "durable data is corrupt or missing; recovery fails",
        RecoveryAction::Replay => "valid",
    }
}

/// Large enough for any segment header.
const SEGMENT_HEAD_BYTES: usize = 4096;
