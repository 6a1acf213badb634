//! A read-only segment reader for diagnostic tools.
//!
//! The scanner yields the contents of a segment in order and continues past corruption where
//! possible. Each item reports the [`RecoveryAction`] that recovery's decision table gives for it.

use bytes::Bytes;
use openraft::EntryPayload;
use wallaby_wal::Position;

use super::LogIdentity;
use super::decision_table::{Content, Durability, NextSegment, RecoveryAction, recovery_action};
use super::format::{
    BATCH_HEADER_BYTES, BatchHeader, HEADER_BYTES, RawRecord, RecordSummary, SegmentHeader,
    SegmentHeaderError, SegmentId,
};
use super::replay::{check_next_segment, read_batch};
use crate::codec::{CodecError, decode_entry};
use crate::types::{StoredMembership, Vote, position_of};

/// The contents of a segment header.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct SegmentInfo {
    /// The node and cluster that own the log.
    pub identity: LogIdentity,
    /// The segment number, starting at 1.
    pub number: u64,
    /// The log's next index when the segment was created.
    pub first_index: u64,
    /// End offset of the previous segment's batches, or 0 if there was no previous segment.
    pub previous_end: u64,
    /// CRC of the previous segment's last record, or of its header if it has no records.
    pub previous_chain: u32,
    /// The last entry before this segment, or else the last purged entry.
    pub last: Option<Position>,
    /// The vote.
    pub vote: Option<Vote>,
    /// The last purged entry.
    pub purged: Option<Position>,
    /// The last entry known to be committed.
    pub committed: Option<Position>,
}

impl SegmentInfo {
    /// Decodes the header at the start of a segment.
    ///
    /// # Errors
    ///
    /// Fails if the header is corrupt or has an unsupported version.
    pub fn read(segment: &[u8]) -> Result<Self, SegmentHeaderError> {
        SegmentHeader::decode(segment).map(|(header, _)| Self::from_header(&header))
    }

    fn from_header(header: &SegmentHeader) -> Self {
        let metadata = &header.metadata;
        Self {
            identity: header.identity,
            number: header.number,
            first_index: header.first_index,
            previous_end: header.previous_end,
            previous_chain: header.previous_chain,
            last: metadata.last.as_ref().map(position_of),
            vote: metadata.vote,
            purged: metadata.purged.as_ref().map(position_of),
            committed: metadata.committed.as_ref().map(position_of),
        }
    }
}

/// A decoded log record.
#[derive(Clone, Debug, PartialEq)]
pub enum LogRecord {
    /// A blank entry, which a new leader appends.
    Blank(Position),
    /// An entry with a payload: an encoded delta, or empty for a no-op.
    Payload(Position, Bytes),
    /// An entry that changes the membership.
    Membership(Position, StoredMembership),
    /// A new vote.
    Vote(Vote),
    /// The entries after this one are removed from the log. `None` removes all entries.
    TruncateAfter(Option<Position>),
    /// The entries up to this one are no longer needed.
    Purge(Position),
    /// The entries up to this one are committed by a quorum.
    Committed(Position),
}

/// The result of verifying a record's checksum.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ChecksumStatus {
    /// The checksum is wrong.
    Mismatch,
    /// The checksum is correct.
    Valid,
    /// The checksum cannot be verified because it is chained to an unreadable record.
    Unverified,
}

/// An item yielded by [`SegmentScanner`].
#[derive(Clone, Debug, PartialEq)]
pub enum SegmentItem {
    /// A batch header. The batch's records follow as separate items.
    Batch {
        /// Byte offset in the segment.
        offset: u64,
        /// Total size of the records.
        bytes: u64,
        /// Number of records according to the header.
        records: u32,
        /// Recovery's action: normally `Replay`, unless a record in the batch is corrupt.
        action: RecoveryAction,
    },
    /// A record of the preceding batch.
    Record {
        /// Byte offset in the segment.
        offset: u64,
        /// Size including header and padding.
        bytes: u64,
        /// Whether the checksum is correct.
        checksum: ChecksumStatus,
        /// The decoded record, or the decoding error.
        record: Result<LogRecord, CodecError>,
    },
    /// Bytes that are neither a batch nor zeros, up to the next batch or the end of the file.
    Corrupt {
        /// Byte offset in the segment.
        offset: u64,
        /// Length in bytes.
        bytes: u64,
        /// Recovery's action.
        action: RecoveryAction,
    },
    /// Zeros up to the end of the file.
    Zeros {
        /// Byte offset in the segment.
        offset: u64,
        /// Length in bytes, possibly 0.
        bytes: u64,
        /// Recovery's action: `End`, unless more data is known to have been durable.
        action: RecoveryAction,
    },
}

/// The CRC that the next record is chained to.
#[derive(Clone, Copy, Debug)]
enum Chain {
    Known(u32),
    /// Taken from a corrupt record, so correct unless the CRC field itself was corrupted.
    Suspect(u32),
    Lost,
}

impl Chain {
    const fn value(self) -> u32 {
        match self {
            Self::Known(chain) | Self::Suspect(chain) => chain,
            Self::Lost => 0,
        }
    }
}

/// Iterates over a segment in memory. Every step advances or finishes, so iteration terminates.
#[derive(Clone, Debug)]
pub struct SegmentScanner {
    segment: Bytes,
    segment_id: SegmentId,
    next: Option<SegmentHeader>,
    chain: Chain,
    offset: usize,
    batch_end: usize,
    is_done: bool,
}

impl SegmentScanner {
    /// Creates a scanner over `segment`, which is a complete file. `next` is the start of the
    /// following segment, whose header records where this segment ends.
    ///
    /// # Errors
    ///
    /// Fails if the header cannot be decoded; see [`Self::without_header`].
    pub fn new(segment: Bytes, next: Option<&[u8]>) -> Result<Self, SegmentHeaderError> {
        let (header, chain) = SegmentHeader::decode(&segment)?;
        let mut scanner = Self::without_header(segment, header.identity, header.number, next);
        scanner.chain = Chain::Known(chain);
        Ok(scanner)
    }

    /// Creates a scanner for a segment with an unreadable header. The caller supplies the log
    /// identity and the segment number.
    #[must_use]
    pub fn without_header(
        segment: Bytes,
        identity: LogIdentity,
        number: u64,
        next: Option<&[u8]>,
    ) -> Self {
        Self {
            segment,
            segment_id: SegmentId { identity, number },
            next: next.and_then(|next| Some(SegmentHeader::decode(next).ok()?.0)),
            chain: Chain::Lost,
            offset: HEADER_BYTES,
            batch_end: 0,
            is_done: false,
        }
    }

    /// Returns the segment's bytes. Yielded payloads are slices of this buffer.
    #[must_use]
    pub fn segment(&self) -> Bytes {
        self.segment.clone()
    }

    fn record(&mut self) -> Option<SegmentItem> {
        let rest = self.segment.get(self.offset..self.batch_end)?;
        let (raw, is_valid) = RawRecord::read(rest, self.segment_id, self.chain.value())?;
        let checksum = match self.chain {
            Chain::Known(_) | Chain::Suspect(_) if is_valid => ChecksumStatus::Valid,
            Chain::Known(_) => ChecksumStatus::Mismatch,
            Chain::Suspect(_) | Chain::Lost => ChecksumStatus::Unverified,
        };
        self.chain = if checksum == ChecksumStatus::Mismatch {
            Chain::Suspect(raw.chain)
        } else {
            Chain::Known(raw.chain)
        };
        let record = decode_record(&raw, &self.segment);
        let offset = self.offset as u64;
        let bytes = raw.bytes as u64;
        self.offset += raw.bytes;
        Some(SegmentItem::Record {
            offset,
            bytes,
            checksum,
            record,
        })
    }

    fn batch(&mut self) -> Option<SegmentItem> {
        let header = BatchHeader::decode(&self.segment, self.offset, self.segment_id)?;
        let intact = read_batch(
            &self.segment,
            self.offset,
            self.segment_id,
            self.chain.value(),
        );
        let content = match intact {
            Some(_) => Content::Batch,
            None => Content::Invalid,
        };
        let offset = self.offset as u64;
        self.offset += BATCH_HEADER_BYTES;
        self.batch_end = self
            .offset
            .saturating_add(header.bytes)
            .min(self.segment.len());
        let durability = match content {
            Content::Invalid if self.next_batch(self.batch_end).is_some() => Durability::Proven,
            _ => Durability::Unproven,
        };
        Some(SegmentItem::Batch {
            offset,
            bytes: header.bytes as u64,
            records: header.records,
            action: self.recovery_action(content, durability, offset),
        })
    }

    /// Consumes bytes that are not a readable batch or record, up to the next batch header.
    fn gap(&mut self) -> SegmentItem {
        let offset = self.offset as u64;
        let end = self.segment.len();
        let rest = self.segment.get(self.offset..).unwrap_or_default();
        let in_batch = self.offset < self.batch_end;
        let blank = !in_batch && rest.iter().all(|byte| *byte == 0);
        let next = self.next_batch(self.offset);
        let durability = if next.is_some() {
            Durability::Proven
        } else {
            Durability::Unproven
        };
        let content = if blank {
            Content::Zeros
        } else {
            Content::Invalid
        };
        let action = self.recovery_action(content, durability, offset);
        self.chain = Chain::Lost;
        self.offset = next.unwrap_or(end);
        self.batch_end = 0;
        self.is_done = next.is_none();
        let bytes = (self.offset as u64).saturating_sub(offset);
        if blank {
            SegmentItem::Zeros {
                offset,
                bytes,
                action,
            }
        } else {
            SegmentItem::Corrupt {
                offset,
                bytes,
                action,
            }
        }
    }

    /// Finds the first valid batch header at or after `from`. Such a header proves that all earlier
    /// bytes were durable.
    fn next_batch(&self, from: usize) -> Option<usize> {
        let mut offsets = (from.next_multiple_of(8)..self.segment.len()).step_by(8);
        offsets
            .find(|&offset| BatchHeader::decode(&self.segment, offset, self.segment_id).is_some())
    }

    fn recovery_action(
        &self,
        content: Content,
        durability: Durability,
        offset: u64,
    ) -> RecoveryAction {
        let next = match (&self.next, self.chain) {
            // The CRC chain is unknown, so compare only the offset.
            (Some(next), Chain::Lost) if next.previous_end == offset => NextSegment::EndsHere,
            (next, chain) => match usize::try_from(offset) {
                Ok(end) => check_next_segment(next.as_ref(), end, chain.value()),
                Err(_) => NextSegment::Absent,
            },
        };
        recovery_action(content, durability, next)
    }
}

impl Iterator for SegmentScanner {
    type Item = SegmentItem;

    fn next(&mut self) -> Option<SegmentItem> {
        if self.is_done {
            return None;
        }
        if self.offset < self.batch_end
            && let Some(record) = self.record()
        {
            return Some(record);
        }
        if self.offset >= self.batch_end
            && let Some(batch) = self.batch()
        {
            return Some(batch);
        }
        Some(self.gap())
    }
}

fn decode_record(raw: &RawRecord<'_>, segment: &Bytes) -> Result<LogRecord, CodecError> {
    Ok(match raw.summary()? {
        RecordSummary::Entry(log_id) => {
            let position = position_of(&log_id);
            match decode_entry(segment.slice_ref(raw.body))?.payload {
                EntryPayload::Blank => LogRecord::Blank(position),
                EntryPayload::Normal(payload) => LogRecord::Payload(position, payload.0),
                EntryPayload::Membership(membership) => {
                    let stored = StoredMembership::new(Some(log_id), membership);
                    LogRecord::Membership(position, stored)
                }
            }
        }
        RecordSummary::Vote(vote) => LogRecord::Vote(vote),
        RecordSummary::TruncateAfter(kept) => {
            LogRecord::TruncateAfter(kept.as_ref().map(position_of))
        }
        RecordSummary::Purge(log_id) => LogRecord::Purge(position_of(&log_id)),
        RecordSummary::Committed(log_id) => LogRecord::Committed(position_of(&log_id)),
    })
}

#[cfg(test)]
mod tests {
    use wallaby_wal::ClusterId;

    use super::super::format::{BatchWriter, LogMetadata, RECORD_HEADER_BYTES, Record};
    use super::*;
    use crate::{LeaderId, LogId};

    fn identity() -> LogIdentity {
        LogIdentity {
            cluster: ClusterId(7),
            node: 9,
        }
    }

    fn committed(index: u64) -> LogId {
        LogId {
            leader_id: LeaderId {
                term: 1,
                node_id: 9,
            },
            index,
        }
    }

    /// A segment with two batches of two records each, followed by zeros.
    fn segment() -> Vec<u8> {
        let header = SegmentHeader {
            identity: identity(),
            number: 1,
            first_index: 0,
            previous_end: 0,
            previous_chain: 0,
            metadata: LogMetadata::default(),
        };
        let (mut bytes, mut chain) = header.encode();
        let segment_id = SegmentId {
            identity: identity(),
            number: 1,
        };
        for first in [1, 3] {
            let mut writer = BatchWriter::new(Vec::new(), segment_id, chain);
            for index in [first, first + 1] {
                writer.push(&Record::Committed(committed(index)));
            }
            let (batch, last) = writer.finish(bytes.len() as u64);
            bytes.extend_from_slice(&batch);
            chain = last;
        }
        bytes.resize(bytes.len() + 64, 0);
        bytes
    }

    /// Returns each record's index and checksum status, and the actions of all other items.
    fn summary(scanner: SegmentScanner) -> (Vec<(u64, ChecksumStatus)>, Vec<RecoveryAction>) {
        let mut records = Vec::new();
        let mut verdicts = Vec::new();
        for finding in scanner {
            match finding {
                SegmentItem::Record {
                    checksum,
                    record: Ok(LogRecord::Committed(position)),
                    ..
                } => records.push((position.index, checksum)),
                SegmentItem::Record { .. } => {}
                SegmentItem::Batch { action, .. }
                | SegmentItem::Corrupt { action, .. }
                | SegmentItem::Zeros { action, .. } => verdicts.push(action),
            }
        }
        (records, verdicts)
    }

    fn scan(bytes: Vec<u8>) -> (Vec<(u64, ChecksumStatus)>, Vec<RecoveryAction>) {
        summary(SegmentScanner::new(Bytes::from(bytes), None).unwrap())
    }

    #[test]
    fn valid_segment_is_read_to_end() {
        let (records, verdicts) = scan(segment());
        let sound = (1..=4).map(|index| (index, ChecksumStatus::Valid));
        assert_eq!(records, sound.collect::<Vec<_>>());
        assert_eq!(
            verdicts,
            [
                RecoveryAction::Replay,
                RecoveryAction::Replay,
                RecoveryAction::End
            ]
        );
    }

    #[test]
    fn scan_continues_after_corrupt_record() {
        use ChecksumStatus::{Mismatch, Unverified, Valid};
        let first = HEADER_BYTES + BATCH_HEADER_BYTES;
        // In the body of the first record, and in its checksum.
        for (byte, second) in [
            (first + RECORD_HEADER_BYTES, Valid),
            (first + 4, Unverified),
        ] {
            let mut bytes = segment();
            bytes[byte] ^= 2;
            let (records, verdicts) = scan(bytes);
            let checksum: Vec<ChecksumStatus> = records.iter().map(|record| record.1).collect();
            assert_eq!(checksum, [Mismatch, second, Valid, Valid], "byte {byte}");
            assert_eq!(verdicts[0], RecoveryAction::Fail);
        }
    }

    #[test]
    fn record_with_bad_length_is_skipped_to_next_batch() {
        let mut bytes = segment();
        bytes[HEADER_BYTES + BATCH_HEADER_BYTES + 3] = 0x7f;
        let (records, verdicts) = scan(bytes);
        let found: Vec<u64> = records.iter().map(|record| record.0).collect();
        assert_eq!(found, [3, 4]);
        assert_eq!(verdicts[..2], [RecoveryAction::Fail, RecoveryAction::Fail]);
    }

    #[test]
    fn torn_final_batch_would_be_discarded() {
        let mut bytes = segment();
        let (_, intact) = scan(bytes.clone());
        assert_eq!(intact[1], RecoveryAction::Replay);
        let second = HEADER_BYTES + BATCH_HEADER_BYTES + 2 * (RECORD_HEADER_BYTES + 24);
        bytes[second + BATCH_HEADER_BYTES + RECORD_HEADER_BYTES + 24..].fill(0);
        let (records, verdicts) = scan(bytes);
        assert_eq!(records.len(), 3);
        assert_eq!(
            verdicts[..2],
            [RecoveryAction::Replay, RecoveryAction::DiscardTail]
        );
    }

    #[test]
    fn batches_are_found_without_segment_header() {
        let mut bytes = segment();
        bytes[0] = 0;
        assert!(SegmentScanner::new(Bytes::from(bytes.clone()), None).is_err());
        let scanner = SegmentScanner::without_header(Bytes::from(bytes), identity(), 1, None);
        let (records, _) = summary(scanner);
        let found: Vec<u64> = records.iter().map(|record| record.0).collect();
        assert_eq!(found, [1, 2, 3, 4]);
        assert_eq!(records[0].1, ChecksumStatus::Unverified);
        assert_eq!(records[1].1, ChecksumStatus::Valid);
    }
}
