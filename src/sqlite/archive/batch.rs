//! The format of a log object: a batch of deltas from the Raft log, and the database state that
//! precedes them.
//!
//! All integers are little-endian. The layout:
//!
//! | Offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 | 8 | magic | 89 57 41 4c 41 52 0a 1a |
//! | 8 | 4 | version | 2 |
//! | 12 | 4 | s | the length of the settings, in bytes |
//! | 16 | 16 | cluster | the id of the cluster that wrote the log |
//! | 32 | 8 | begin | the index that precedes the first entry |
//! | 40 | 8 | last | the last index covered; equal to `begin` in an anchor |
//! | 48 | 24 | data | term, node and index of the last commit up to `begin`, or zeros |
//! | 72 | 16 | hash | the database hash at `begin` |
//! | 88 | 8 | time | the timestamp of that commit, in microseconds since the Unix epoch |
//! | 96 | 4 | length | the uncompressed size of the entries, in bytes |
//! | 100 | 4 | checksum | CRC-32 of all other bytes of the object |
//! | 104 | s | settings | the [`Settings`] at `begin` that a restore keeps |
//! | 104 + s | | entries | one Zstandard frame (RFC 8878) |
//!
//! Each entry consists of its position (term, node, index; 24 bytes), a length (4 bytes), and the
//! encoded [`delta`](wallaby_wal::delta) from the Raft log. Entries without a delta are omitted.

use bytes::{Buf as _, Bytes};
use wallaby_wal::{
    ClusterId, CommitTime, DatabaseHash, Delta, DeltaHeader, FenceDecision, Position, Settings,
};

use crate::error::Error;
use crate::state::State;

/// The deltas in a contiguous range of the Raft log.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Batch {
    /// The state before the first entry.
    pub begin: State,
    /// The last index covered.
    pub last: u64,
    /// The encoded deltas and their positions, in log order.
    pub entries: Vec<(Position, Bytes)>,
}

impl Batch {
    /// The batch without entries that describes a state.
    #[must_use]
    pub const fn anchor(state: State) -> Self {
        Self {
            begin: state,
            last: state.index,
            entries: Vec::new(),
        }
    }

    /// The state after each commit in the batch.
    pub fn commits(&self) -> impl Iterator<Item = State> {
        let mut state = self.begin.mid_log();
        self.entries.iter().filter_map(move |(position, delta)| {
            let decision = state.follow(*position, &DeltaHeader::peek(delta)?);
            if decision != FenceDecision::Accept {
                return None;
            }
            let metadata = Delta::peek_metadata(delta).unwrap_or_default();
            if let Ok(Some(carried)) = Settings::from_metadata(metadata, position.index) {
                state = state.with_settings(carried);
            }
            Some(state)
        })
    }

    /// The state at an index that the batch covers.
    #[must_use]
    pub fn state_at(&self, index: u64) -> State {
        let commits = self.commits().take_while(|state| state.index <= index);
        let mut state = commits.last().unwrap_or(self.begin).mid_log();
        state.index = index;
        state
    }

    /// Checks that the batch with this key belongs to the history that led to `state`.
    pub(crate) fn check_continues(&self, key: &str, state: &State) -> Result<(), Error> {
        let own = self.state_at(state.index);
        if (own.cluster, own.hash, own.data()) == (state.cluster, state.hash, state.data()) {
            return Ok(());
        }
        Err(Error::corrupt(
            key,
            &"the object belongs to a different history",
        ))
    }

    /// Encodes the batch as a log object.
    ///
    /// # Panics
    ///
    /// If the entries exceed 512 MiB.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let sizes = self
            .entries
            .iter()
            .map(|entry| ENTRY_HEADER_BYTES + entry.1.len());
        let mut entries = Vec::with_capacity(sizes.sum());
        for (position, delta) in &self.entries {
            put_position(&mut entries, *position);
            let length = u32::try_from(delta.len()).expect("a log entry is smaller than 4 GiB");
            entries.extend_from_slice(&length.to_le_bytes());
            entries.extend_from_slice(delta);
        }
        assert!(
            entries.len() <= BATCH_BYTES_MAX,
            "the batch is too large to decode"
        );
        let mut bytes = Vec::with_capacity(HEADER_BYTES);
        bytes.extend_from_slice(&MAGIC);
        let mut body = self.begin.settings.encode();
        bytes.extend_from_slice(&VERSION.to_le_bytes());
        let length = u32::try_from(body.len()).expect("a few short fields");
        bytes.extend_from_slice(&length.to_le_bytes());
        bytes.extend_from_slice(&self.begin.cluster.0.to_le_bytes());
        bytes.extend_from_slice(&self.begin.index.to_le_bytes());
        bytes.extend_from_slice(&self.last.to_le_bytes());
        put_position(&mut bytes, self.begin.data().unwrap_or(NO_POSITION));
        bytes.extend_from_slice(&self.begin.hash.0.to_le_bytes());
        bytes.extend_from_slice(&self.begin.time.0.to_le_bytes());
        let length = u32::try_from(entries.len()).expect("at most BATCH_BYTES_MAX");
        bytes.extend_from_slice(&length.to_le_bytes());
        let frame = zstd::bulk::compress(&entries, ZSTD_LEVEL);
        drop(entries);
        body.extend(frame.expect("in-memory compression at a valid level does not fail"));
        let checksum = checksum(&bytes, &body);
        bytes.extend_from_slice(&checksum.to_le_bytes());
        bytes.extend_from_slice(&body);
        bytes
    }

    /// The uncompressed size of the entries, according to the unverified start of an object.
    pub(crate) fn peek_entries_bytes(start: &[u8]) -> Option<u32> {
        Some(start.get(96..100)?.get_u32_le())
    }

    /// Decodes the object with this key.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Corrupt`] if the object is truncated, fails its checksum or has an
    /// unknown version.
    pub fn decode(key: &str, bytes: &[u8]) -> Result<Self, Error> {
        let corrupt = |what: &str| Error::corrupt(key, &what);
        let (head, body) = bytes
            .split_at_checked(HEADER_BYTES)
            .filter(|(head, _)| head[..8] == MAGIC)
            .ok_or_else(|| corrupt("invalid or truncated header"))?;
        let mut fields = &head[8..];
        let version = fields.get_u32_le();
        if version != VERSION {
            let what = format!("unsupported format version {version}");
            return Err(corrupt(&what));
        }
        let sum = u32::from_le_bytes(head[100..].try_into().expect("four bytes"));
        if checksum(&head[..100], body) != sum {
            return Err(corrupt("checksum mismatch"));
        }
        let (settings, frame) = body
            .split_at_checked(fields.get_u32_le() as usize)
            .ok_or_else(|| corrupt("invalid header"))?;
        let settings = Settings::decode(settings).map_err(|error| Error::corrupt(key, &error))?;
        let cluster = ClusterId(fields.get_u128_le());
        let begin = fields.get_u64_le();
        let last = fields.get_u64_le();
        let data = take_position(&mut fields);
        let hash = DatabaseHash(fields.get_u128_le());
        let time = CommitTime(fields.get_u64_le());
        let length = fields.get_u32_le() as usize;
        if last < begin || length > BATCH_BYTES_MAX {
            return Err(corrupt("invalid header"));
        }
        let entries = zstd::bulk::decompress(frame, length);
        let entries = entries.ok().filter(|entries| entries.len() == length);
        let entries = entries.ok_or_else(|| corrupt("the entries cannot be decompressed"))?;
        let entries = split(entries.into()).ok_or_else(|| corrupt("an entry is truncated"))?;
        let data = (data != NO_POSITION).then_some(data);
        Ok(Self {
            begin: State::at(cluster, begin, data, hash, time).with_settings(settings),
            last,
            entries,
        })
    }
}

fn split(mut rest: Bytes) -> Option<Vec<(Position, Bytes)>> {
    let mut entries = Vec::new();
    while rest.has_remaining() {
        if rest.remaining() < ENTRY_HEADER_BYTES {
            return None;
        }
        let position = take_position(&mut rest);
        let length = rest.get_u32_le() as usize;
        if rest.remaining() < length {
            return None;
        }
        entries.push((position, rest.split_to(length)));
    }
    Some(entries)
}

fn put_position(bytes: &mut Vec<u8>, position: Position) {
    for field in [position.term, position.node, position.index] {
        bytes.extend_from_slice(&field.to_le_bytes());
    }
}

fn take_position(bytes: &mut impl bytes::Buf) -> Position {
    Position {
        term: bytes.get_u64_le(),
        node: bytes.get_u64_le(),
        index: bytes.get_u64_le(),
    }
}

fn checksum(head: &[u8], body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(head);
    hasher.update(body);
    hasher.finalize()
}

const MAGIC: [u8; 8] = [0x89, b'W', b'A', b'L', b'A', b'R', 0x0a, 0x1a];
const VERSION: u32 = 2;
const HEADER_BYTES: usize = 104;
const ENTRY_HEADER_BYTES: usize = 28;
/// Encodes `None`. It cannot be a real position, because Raft ids are never zero.
const NO_POSITION: Position = Position {
    term: 0,
    node: 0,
    index: 0,
};
/// The maximum uncompressed size of a batch's entries. Must fit the largest single log entry.
const BATCH_BYTES_MAX: usize = 512 << 20;
/// The maximum number of indexes that a batch covers. A search for the batch that contains an index
/// lists this far back.
pub const BATCH_ENTRIES_MAX: u64 = 10_000;
/// The fastest level, because patches compress poorly and page images are already compressed.
const ZSTD_LEVEL: i32 = 1;

#[cfg(test)]
mod tests {
    use super::*;

    fn batch() -> Batch {
        let at = |index| Position {
            term: 3,
            node: 4,
            index,
        };
        let data = Some(at(7));
        let hash = DatabaseHash(5);
        let time = CommitTime(6);
        let settings = Settings {
            capture_index: Some(2),
            ..Settings::default()
        };
        Batch {
            begin: State::at(ClusterId(1), 8, data, hash, time).with_settings(settings),
            last: 20,
            entries: vec![(at(9), Bytes::from_static(b"nine")), (at(12), Bytes::new())],
        }
    }

    #[test]
    fn batch_round_trips() {
        let mut batch = batch();
        assert_eq!(Batch::decode("key", &batch.encode()).unwrap(), batch);
        batch.entries.clear();
        batch.begin = State::at(ClusterId(1), 20, None, DatabaseHash(0), CommitTime(0));
        assert_eq!(Batch::decode("key", &batch.encode()).unwrap(), batch);
    }

    #[test]
    fn truncation_and_bit_flips_are_detected() {
        let name = "key";
        let bytes = batch().encode();
        for length in 0..bytes.len() {
            assert!(Batch::decode(name, &bytes[..length]).is_err());
        }
        for bit in 0..bytes.len() * 8 {
            let mut corrupted = bytes.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert!(Batch::decode(name, &corrupted).is_err(), "bit {bit}");
        }
    }
}
