//! The cached replies of one period, packed into one buffer.
//!
//! A *record* is a log index (8 bytes, little-endian), followed by a cached reply as in the
//! metadata of a delta. Records are only appended, so the latest one with an ID is the valid one.

use std::hash::{BuildHasher as _, RandomState};

use hashbrown::HashTable;

use super::{CachedReply, MetadataReader, journal};

#[derive(Default)]
pub(super) struct Generation {
    pub(super) number: u64,
    pub(super) records: Vec<u8>,
    /// The length of the records that the journal has.
    pub(super) written_bytes: usize,
    pub(super) last_index: u64,
    /// The offset of the record of each ID.
    offsets: HashTable<usize>,
    /// Keyed, because clients choose IDs.
    hasher: RandomState,
}

impl Generation {
    pub(super) fn new(number: u64) -> Self {
        Self {
            number,
            ..Self::default()
        }
    }

    /// The reply with this ID, and its log index.
    pub(super) fn get(&self, id: u128) -> Option<(u64, CachedReply<'_>)> {
        let has_id = |offset: &usize| id_at(&self.records, *offset) == Some(id);
        let offset = self.offsets.find(self.hasher.hash_one(Some(id)), has_id)?;
        record_at(&self.records, *offset)
    }

    pub(super) fn put(&mut self, index: u64, cached: CachedReply<'_>) {
        let id = cached.key.id;
        // Recovery and snapshots deliver replies again.
        if self.get(id) == Some((index, cached)) {
            return;
        }
        let has_id = |offset: &usize| id_at(&self.records, *offset) == Some(id);
        let rehash = |offset: &usize| self.hasher.hash_one(id_at(&self.records, *offset));
        let entry = (self.offsets).entry(self.hasher.hash_one(Some(id)), has_id, rehash);
        entry.insert(self.records.len());
        self.records.extend_from_slice(&index.to_le_bytes());
        self.records.extend_from_slice(cached.bytes);
        self.last_index = self.last_index.max(index);
    }

    /// The log index of each valid reply.
    pub(super) fn indexes(&self) -> impl Iterator<Item = u64> {
        let offsets = self.offsets.iter();
        offsets.filter_map(|offset| Some(record_at(&self.records, *offset)?.0))
    }

    /// The memory that the replies use.
    pub(super) fn bytes(&self) -> usize {
        self.records.len() + self.offsets.len() * SLOT_BYTES
    }
}

/// Encodes `records` as frames of a journal, in chunks of a bounded size. The metadata of each
/// frame begins with `prefix`.
pub(super) fn frames(mut records: &[u8], prefix: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    std::iter::from_fn(move || {
        let mut chunk = Vec::new();
        while chunk.len() < CHUNK_BYTES
            && let Some((index, _)) = record_at(records, 0)
        {
            let mut metadata = prefix.to_vec();
            while metadata.len() < CHUNK_BYTES
                && let Some((_, cached)) = record_at(records, 0).filter(|next| next.0 == index)
            {
                metadata.extend_from_slice(cached.bytes);
                records = &records[size_of::<u64>() + cached.bytes.len()..];
            }
            chunk.extend(journal::frame(index, &metadata));
        }
        (!chunk.is_empty()).then_some(chunk)
    })
}

fn record_at(records: &[u8], offset: usize) -> Option<(u64, CachedReply<'_>)> {
    let (index, rest) = records.get(offset..)?.split_first_chunk()?;
    Some((u64::from_le_bytes(*index), MetadataReader(rest).next()?))
}

fn id_at(records: &[u8], offset: usize) -> Option<u128> {
    Some(record_at(records, offset)?.1.key.id)
}

/// A chunk has up to twice this size, which is comparable to a frame of snapshot pages.
const CHUNK_BYTES: usize = 256 << 10;
/// A slot of the hash table has 9 bytes, and about half of the slots are in use.
const SLOT_BYTES: usize = 16;
