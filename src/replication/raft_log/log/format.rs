//! The on-disk format of a log segment (version 1): segment header, batches and records.
//!
//! Integers are little-endian. Reserved bytes and padding must be zero, and decoders check them.
//! [`codec`](crate::codec) defines the encoding of log ids and votes.
//!
//! Segment header, 512 bytes, synced before the segment is renamed to its final name:
//!
//! | Offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 | 8 | magic | `89 57 41 4C 4C 4F 47 0A` |
//! | 8 | 4 | version | 1 |
//! | 12 | 4 | reserved | zero |
//! | 16 | 16 | cluster | cluster id |
//! | 32 | 8 | node | Raft id of the node that owns the log |
//! | 40 | 8 | number | segment number, from 1, without gaps |
//! | 48 | 8 | first index | the log's next index when the segment was created |
//! | 56 | 8 | previous end | end offset of the previous segment's batches; 0 = no such segment |
//! | 64 | 4 | previous chain | CRC of that segment's last record (of its header if it has none) |
//! | 68 | 4 | reserved | zero |
//! | 72 | 32 | last | optional log id of the last entry before this segment |
//! | 104 | 8 | voted | 1 = the vote is present; seven zeros |
//! | 112 | 24 | vote | the vote (zeros if none) |
//! | 136 | 32 | purged | optional log id of the last purged entry |
//! | 168 | 32 | committed | optional log id of the last entry known to be committed |
//! | 200 | 308 | reserved | zero |
//! | 508 | 4 | CRC | of bytes 0 to 508 |
//!
//! The header repeats the log's metadata so that earlier segments can be deleted.
//!
//! Batch, the unit of one write and one sync, aligned to 8 bytes:
//!
//! | Offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 | 4 | magic | `9C 42 54 0A` |
//! | 4 | 4 | length | total size of the records that follow |
//! | 8 | 4 | records | number of records |
//! | 12 | 4 | CRC | of the other fields, segment number, batch offset, cluster id and node id |
//! | 16 | 8 | durable segment | everything before this segment ... |
//! | 24 | 8 | durable offset | ... and this offset in it was durable when the batch was written |
//! | 32 | length | records | |
//!
//! The batch CRC does not cover the records. A batch header therefore still proves what was durable
//! before it, even if its own records or all preceding bytes are corrupt.
//!
//! Record, padded to a multiple of 8:
//!
//! | Offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 | 4 | length | size of the body, without padding |
//! | 4 | 4 | CRC | of the previous CRC, the segment number, the other fields and the body |
//! | 8 | 1 | kind | 1 entry, 2 vote, 3 truncate after, 4 purge, 5 committed |
//! | 9 | 7 | reserved | zero |
//! | 16 | length | body | an entry; a vote; an optional log id; a log id; a log id |
//!
//! The first record of a segment is chained to the CRC of the segment header.

use wallaby_wal::ClusterId;

use super::LogIdentity;
use crate::codec::{
    self, CodecError, EncodedEntry, encode_log_id, encode_log_id_option, encode_vote,
};
use crate::fields::FieldReader;
use crate::types::{LogId, Vote};

pub(super) const HEADER_BYTES: usize = 512;
pub(super) const BATCH_HEADER_BYTES: usize = 32;
pub(super) const RECORD_HEADER_BYTES: usize = 16;

const MAGIC: [u8; 8] = *b"\x89WALLOG\n";
/// The version of the segment format.
pub const VERSION: u32 = 1;
const HEADER_RESERVED_BYTES: usize = 308;
const BATCH_MAGIC: [u8; 4] = *b"\x9cBT\n";
const KIND_ENTRY: u8 = 1;
const KIND_VOTE: u8 = 2;
const KIND_TRUNCATE_AFTER: u8 = 3;
const KIND_PURGE: u8 = 4;
const KIND_COMMITTED: u8 = 5;

/// The state of the log after a sequence of records, excluding the entries themselves.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct LogMetadata {
    /// The last entry, or the last purged one if none is left.
    pub(super) last: Option<LogId>,
    pub(super) vote: Option<Vote>,
    pub(super) purged: Option<LogId>,
    pub(super) committed: Option<LogId>,
}

impl LogMetadata {
    pub(super) fn append(&mut self, log_id: LogId) {
        self.last = Some(log_id);
    }

    pub(super) fn truncate_after(&mut self, kept: Option<LogId>) {
        if index_of(kept) >= index_of(self.last) {
            return;
        }
        // Truncation stops at the purge point, which remains the last log id of an empty log.
        self.last = if index_of(kept) > index_of(self.purged) {
            kept
        } else {
            self.purged
        };
    }

    pub(super) fn purge(&mut self, log_id: LogId) {
        if index_of(Some(log_id)) > index_of(self.purged) {
            self.purged = Some(log_id);
        }
        if index_of(self.purged) > index_of(self.last) {
            self.last = self.purged;
        }
    }

    /// Whether `index` can be the next index. A log with no last log id may start at any index.
    /// `u64::MAX` is rejected so that `index + 1` cannot overflow.
    pub(super) fn can_append(&self, index: u64) -> bool {
        let follows = |last: LogId| last.index.checked_add(1) == Some(index);
        index < u64::MAX && self.last.is_none_or(follows)
    }

    pub(super) fn next_index(&self) -> u64 {
        self.last.map_or(0, |last| last.index.saturating_add(1))
    }
}

fn index_of(log_id: Option<LogId>) -> Option<u64> {
    log_id.map(|log_id| log_id.index)
}

/// A decoded and validated segment header.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct SegmentHeader {
    pub(super) identity: LogIdentity,
    pub(super) number: u64,
    pub(super) first_index: u64,
    pub(super) previous_end: u64,
    pub(super) previous_chain: u32,
    pub(super) metadata: LogMetadata,
}

/// The reason a segment header cannot be decoded.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum SegmentHeaderError {
    /// The header is truncated, or has a wrong magic number, checksum or field value.
    #[error("corrupt segment header at offset {offset}")]
    Corrupt {
        /// Byte offset from the start of the segment.
        offset: u64,
    },
    /// The segment was written by a newer version of Wallaby.
    #[error("unsupported log version {version}")]
    Unsupported {
        /// The version found.
        version: u32,
    },
}

impl SegmentHeader {
    /// Returns the encoded header and its CRC, which starts the segment's CRC chain.
    pub(super) fn encode(&self) -> (Vec<u8>, u32) {
        let mut out = Vec::with_capacity(HEADER_BYTES);
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&VERSION.to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        out.extend_from_slice(&self.identity.cluster.0.to_le_bytes());
        out.extend_from_slice(&self.identity.node.to_le_bytes());
        out.extend_from_slice(&self.number.to_le_bytes());
        out.extend_from_slice(&self.first_index.to_le_bytes());
        out.extend_from_slice(&self.previous_end.to_le_bytes());
        out.extend_from_slice(&self.previous_chain.to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        encode_log_id_option(self.metadata.last.as_ref(), &mut out);
        out.extend_from_slice(&[u8::from(self.metadata.vote.is_some()), 0, 0, 0, 0, 0, 0, 0]);
        match &self.metadata.vote {
            Some(vote) => encode_vote(vote, &mut out),
            None => out.extend_from_slice(&[0; codec::VOTE_BYTES]),
        }
        encode_log_id_option(self.metadata.purged.as_ref(), &mut out);
        encode_log_id_option(self.metadata.committed.as_ref(), &mut out);
        out.extend_from_slice(&[0; HEADER_RESERVED_BYTES]);
        let crc = crc32fast::hash(&out);
        out.extend_from_slice(&crc.to_le_bytes());
        (out, crc)
    }

    /// Decodes the header at the start of `segment` and returns it with its CRC.
    pub(super) fn decode(segment: &[u8]) -> Result<(Self, u32), SegmentHeaderError> {
        let corrupt = |offset: usize| SegmentHeaderError::Corrupt {
            offset: offset as u64,
        };
        let Some(bytes) = segment.get(..HEADER_BYTES) else {
            return Err(corrupt(segment.len()));
        };
        let (covered, crc) = bytes.split_at(HEADER_BYTES - 4);
        let mut fields = FieldReader::new("segment header", bytes);
        let magic: [u8; 8] = fields.array().map_err(|_| corrupt(0))?;
        if magic != MAGIC {
            return Err(corrupt(0));
        }
        // Check the version first: it determines the remaining layout, including the CRC's offset.
        let version = fields.u32().map_err(|_| corrupt(8))?;
        let stored = crc
            .iter()
            .rev()
            .fold(0_u32, |crc, byte| crc << 8 | u32::from(*byte));
        // If the CRC is right for this version, then the version field itself is corrupt.
        let as_current = || [&MAGIC[..], &VERSION.to_le_bytes(), &covered[12..]].concat();
        if version != VERSION && crc32fast::hash(&as_current()) != stored {
            return Err(SegmentHeaderError::Unsupported { version });
        }
        if crc32fast::hash(covered) != stored {
            return Err(corrupt(0));
        }
        match Self::decode_fields(&mut fields) {
            Ok(header) => Ok((header, stored)),
            Err(CodecError::Invalid { offset, .. } | CodecError::Truncated { offset, .. }) => {
                Err(corrupt(offset))
            }
            Err(_) => Err(corrupt(0)),
        }
    }

    fn decode_fields(fields: &mut FieldReader<'_>) -> Result<Self, CodecError> {
        fields.zeros(4)?;
        let identity = LogIdentity {
            cluster: ClusterId(fields.u128()?),
            node: fields.u64()?,
        };
        let number = fields.u64()?;
        let first_index = fields.u64()?;
        let previous_end = fields.u64()?;
        let previous_chain = fields.u32()?;
        fields.zeros(4)?;
        let last = codec::log_id_option(fields)?;
        let voted = fields.flag()?;
        fields.zeros(7)?;
        let vote = if voted {
            Some(codec::vote(fields)?)
        } else {
            fields.zeros(codec::VOTE_BYTES)?;
            None
        };
        let purged = codec::log_id_option(fields)?;
        let committed = codec::log_id_option(fields)?;
        fields.zeros(HEADER_RESERVED_BYTES)?;
        let metadata = LogMetadata {
            last,
            vote,
            purged,
            committed,
        };
        Ok(Self {
            identity,
            number,
            first_index,
            previous_end,
            previous_chain,
            metadata,
        })
    }
}

/// Identifies a segment. Mixed into checksums so that batches are invalid in any other segment.
#[derive(Clone, Copy, Debug)]
pub(super) struct SegmentId {
    pub(super) identity: LogIdentity,
    pub(super) number: u64,
}

impl SegmentId {
    fn batch_crc(self, header: &[u8; BATCH_HEADER_BYTES], offset: u64) -> u32 {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&header[0..12]);
        hasher.update(&header[16..32]);
        hasher.update(&self.number.to_le_bytes());
        hasher.update(&offset.to_le_bytes());
        hasher.update(&self.identity.cluster.0.to_le_bytes());
        hasher.update(&self.identity.node.to_le_bytes());
        hasher.finalize()
    }

    fn record_crc(self, chain: u32, header: &[u8; RECORD_HEADER_BYTES], body: [&[u8]; 2]) -> u32 {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&chain.to_le_bytes());
        hasher.update(&self.number.to_le_bytes());
        hasher.update(&header[0..4]);
        hasher.update(&header[8..16]);
        hasher.update(body[0]);
        hasher.update(body[1]);
        hasher.finalize()
    }
}

/// One change to the log.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Record {
    Entry(EncodedEntry),
    Vote(Vote),
    /// The entries after this one are no longer part of the log.
    TruncateAfter(Option<LogId>),
    /// The entries up to this one are no longer needed.
    Purge(LogId),
    /// The entries up to this one are committed by a quorum.
    Committed(LogId),
}

impl Record {
    /// Size of the record in a batch, including its header and padding.
    pub(super) fn bytes(&self) -> usize {
        let body = match self {
            Self::Entry(entry) => entry.bytes(),
            Self::Vote(_) => codec::VOTE_BYTES,
            Self::TruncateAfter(_) => codec::LOG_ID_OPTION_BYTES,
            Self::Purge(_) | Self::Committed(_) => codec::LOG_ID_BYTES,
        };
        padded(RECORD_HEADER_BYTES + body)
    }
}

fn padded(length: usize) -> usize {
    length.next_multiple_of(8)
}

/// Builds the bytes of one batch.
pub(super) struct BatchWriter {
    bytes: Vec<u8>,
    segment_id: SegmentId,
    chain: u32,
    records: u32,
}

impl BatchWriter {
    /// Starts a batch in a reusable buffer. `chain` is the CRC of the previous record.
    pub(super) fn new(mut buffer: Vec<u8>, segment_id: SegmentId, chain: u32) -> Self {
        buffer.clear();
        buffer.resize(BATCH_HEADER_BYTES, 0);
        Self {
            bytes: buffer,
            segment_id,
            chain,
            records: 0,
        }
    }

    /// Adds a record. Returns its offset in the batch and the CRC that it is chained to.
    pub(super) fn push(&mut self, record: &Record) -> (usize, u32) {
        let mut small = Vec::new();
        let (kind, body): (u8, [&[u8]; 2]) = match record {
            Record::Entry(entry) => (KIND_ENTRY, [&entry.header, &entry.payload]),
            Record::Vote(vote) => {
                encode_vote(vote, &mut small);
                (KIND_VOTE, [&small, &[]])
            }
            Record::TruncateAfter(log_id) => {
                encode_log_id_option(log_id.as_ref(), &mut small);
                (KIND_TRUNCATE_AFTER, [&small, &[]])
            }
            Record::Purge(log_id) => {
                encode_log_id(log_id, &mut small);
                (KIND_PURGE, [&small, &[]])
            }
            Record::Committed(log_id) => {
                encode_log_id(log_id, &mut small);
                (KIND_COMMITTED, [&small, &[]])
            }
        };
        let start = self.bytes.len();
        let chain = self.chain;
        let length = u32::try_from(body[0].len() + body[1].len())
            .expect("append rejects entries larger than ENTRY_BYTES_MAX");
        let mut header = [0; RECORD_HEADER_BYTES];
        header[0..4].copy_from_slice(&length.to_le_bytes());
        header[8] = kind;
        self.chain = self.segment_id.record_crc(chain, &header, body);
        header[4..8].copy_from_slice(&self.chain.to_le_bytes());
        self.bytes.extend_from_slice(&header);
        self.bytes.extend_from_slice(body[0]);
        self.bytes.extend_from_slice(body[1]);
        self.bytes.resize(padded(self.bytes.len()), 0);
        self.records += 1;
        (start, chain)
    }

    /// Finishes a batch that will be written at `offset`. All earlier bytes must already be
    /// durable. Returns the encoded batch and the CRC that the next record is chained to.
    pub(super) fn finish(mut self, offset: u64) -> (Vec<u8>, u32) {
        let length = u32::try_from(self.bytes.len() - BATCH_HEADER_BYTES)
            .expect("a batch holds one entry or at most batch_bytes_max");
        let mut header = [0; BATCH_HEADER_BYTES];
        header[0..4].copy_from_slice(&BATCH_MAGIC);
        header[4..8].copy_from_slice(&length.to_le_bytes());
        header[8..12].copy_from_slice(&self.records.to_le_bytes());
        header[16..24].copy_from_slice(&self.segment_id.number.to_le_bytes());
        header[24..32].copy_from_slice(&offset.to_le_bytes());
        let crc = self.segment_id.batch_crc(&header, offset);
        header[12..16].copy_from_slice(&crc.to_le_bytes());
        self.bytes[..BATCH_HEADER_BYTES].copy_from_slice(&header);
        (self.bytes, self.chain)
    }
}

/// A decoded and validated batch header.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct BatchHeader {
    pub(super) bytes: usize,
    pub(super) records: u32,
    /// Segment and offset before which everything was durable.
    pub(super) durable: (u64, u64),
}

impl BatchHeader {
    /// Decodes the batch header at `offset`, or returns `None` if there is no valid one.
    pub(super) fn decode(segment: &[u8], offset: usize, segment_id: SegmentId) -> Option<Self> {
        Self::decode_at(segment.get(offset..)?, offset as u64, segment_id)
    }

    /// Like [`Self::decode`], for `bytes` that were read from `offset`.
    pub(super) fn decode_at(bytes: &[u8], offset: u64, segment_id: SegmentId) -> Option<Self> {
        let header: &[u8; BATCH_HEADER_BYTES] = bytes.first_chunk()?;
        // Recovery probes every 8-byte offset after a corrupt record, so do the cheap check first.
        if header[0..4] != BATCH_MAGIC {
            return None;
        }
        let mut fields = FieldReader::new("batch", &header[4..]);
        let bytes = fields.u32().ok()? as usize;
        let records = fields.u32().ok()?;
        let crc = fields.u32().ok()?;
        let durable = (fields.u64().ok()?, fields.u64().ok()?);
        let valid = crc == segment_id.batch_crc(header, offset);
        valid.then_some(Self {
            bytes,
            records,
            durable,
        })
    }

    /// Verifies the batch's records, with which `bytes` starts. Returns the end of the CRC chain.
    pub(super) fn verify(
        &self,
        bytes: &[u8],
        segment_id: SegmentId,
        mut chain: u32,
    ) -> Option<u32> {
        let mut rest = bytes.get(..self.bytes)?;
        for _ in 0..self.records {
            let record = RawRecord::decode(rest, segment_id, chain)?;
            (chain, rest) = (record.chain, rest.get(record.bytes..)?);
        }
        rest.is_empty().then_some(chain)
    }
}

/// A record with a parsed header and an undecoded body.
#[derive(Clone, Copy, Debug)]
pub(super) struct RawRecord<'a> {
    kind: u8,
    /// The body without padding.
    pub(super) body: &'a [u8],
    /// Size including header and padding.
    pub(super) bytes: usize,
    /// The stored CRC, which the next record is chained to.
    pub(super) chain: u32,
}

/// A decoded record without the entry payload.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum RecordSummary {
    Entry(LogId),
    Vote(Vote),
    TruncateAfter(Option<LogId>),
    Purge(LogId),
    Committed(LogId),
}

impl<'a> RawRecord<'a> {
    /// Parses the record at the start of `bytes`. Returns `None` unless its CRC continues `chain`.
    pub(super) fn decode(bytes: &'a [u8], segment_id: SegmentId, chain: u32) -> Option<Self> {
        let (record, is_valid) = Self::read(bytes, segment_id, chain)?;
        is_valid.then_some(record)
    }

    /// Like [`Self::decode`], but also returns a record with a wrong checksum, along with whether
    /// the checksum is valid. Returns `None` if the length, reserved bytes or padding are invalid.
    pub(super) fn read(bytes: &'a [u8], segment_id: SegmentId, chain: u32) -> Option<(Self, bool)> {
        let header: &[u8; RECORD_HEADER_BYTES] =
            bytes.get(..RECORD_HEADER_BYTES)?.try_into().ok()?;
        let mut fields = FieldReader::new("record", header);
        let length = fields.u32().ok()? as usize;
        let crc = fields.u32().ok()?;
        let kind = fields.u8().ok()?;
        fields.zeros(7).ok()?;
        let end = RECORD_HEADER_BYTES.checked_add(length)?;
        let body = bytes.get(RECORD_HEADER_BYTES..end)?;
        let padding = bytes.get(end..padded(end))?;
        if padding.iter().any(|byte| *byte != 0) {
            return None;
        }
        let is_valid = crc == segment_id.record_crc(chain, header, [body, &[]]);
        let record = Self {
            kind,
            body,
            bytes: padded(end),
            chain: crc,
        };
        Some((record, is_valid))
    }

    /// Decodes the body. If the CRC is valid, an error here cannot be caused by a torn write.
    pub(super) fn summary(&self) -> Result<RecordSummary, CodecError> {
        Ok(match self.kind {
            KIND_ENTRY => RecordSummary::Entry(codec::decode_entry_log_id(self.body)?),
            KIND_VOTE => RecordSummary::Vote(codec::decode_vote(self.body)?),
            KIND_TRUNCATE_AFTER => {
                RecordSummary::TruncateAfter(codec::decode_log_id_option(self.body)?)
            }
            KIND_PURGE => RecordSummary::Purge(codec::decode_log_id(self.body)?),
            KIND_COMMITTED => RecordSummary::Committed(codec::decode_log_id(self.body)?),
            _ => {
                return Err(CodecError::Invalid {
                    what: "record",
                    offset: 8,
                });
            }
        })
    }

    /// The body, if this is an entry.
    pub(super) fn entry(&self) -> Option<&'a [u8]> {
        (self.kind == KIND_ENTRY).then_some(self.body)
    }
}

#[cfg(test)]
mod tests;
