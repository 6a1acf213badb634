//! A copy-on-write array of page hashes.
//!
//! Clones share fixed-size blocks, and a block is copied on its first modification. Cloning is
//! therefore cheap even for a large database.

use std::sync::Arc;

use wallaby_wal::PageHash;

use crate::resources::heap::PageHashCharge;

/// Page hashes by index. Page 1 is at index 0.
#[derive(Clone, Debug, Default)]
pub(crate) struct HashTable {
    /// Every block except the last is full.
    blocks: Vec<Arc<Block>>,
    len: usize,
}

#[derive(Clone, Debug)]
struct Block {
    hashes: Vec<PageHash>,
    /// The first block has none, because that of a small database stays almost empty.
    _charge: Option<PageHashCharge>,
}

impl HashTable {
    pub(crate) const fn new() -> Self {
        Self {
            blocks: Vec::new(),
            len: 0,
        }
    }

    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn get(&self, index: usize) -> Option<PageHash> {
        let block = self.blocks.get(index / BLOCK_ENTRIES)?;
        block.hashes.get(index % BLOCK_ENTRIES).copied()
    }

    /// Replaces an entry. Does nothing if `index` is out of range.
    pub(crate) fn set(&mut self, index: usize, hash: PageHash) {
        let block = self.blocks.get_mut(index / BLOCK_ENTRIES);
        if let Some(entry) =
            block.and_then(|block| Arc::make_mut(block).hashes.get_mut(index % BLOCK_ENTRIES))
        {
            *entry = hash;
        }
    }

    pub(crate) fn push(&mut self, hash: PageHash) {
        if self.len.is_multiple_of(BLOCK_ENTRIES) {
            let bytes = size_of::<[PageHash; BLOCK_ENTRIES]>() as u64;
            self.blocks.push(Arc::new(Block {
                hashes: Vec::new(),
                _charge: (self.len > 0).then(|| PageHashCharge::new(bytes)),
            }));
        }
        if let Some(block) = self.blocks.last_mut() {
            Arc::make_mut(block).hashes.push(hash);
            self.len += 1;
        }
    }

    /// Truncates the table, or extends it with zero hashes.
    pub(crate) fn resize(&mut self, len: usize) {
        if len < self.len {
            self.blocks.truncate(len.div_ceil(BLOCK_ENTRIES));
            let left = len % BLOCK_ENTRIES;
            if let Some(block) = self.blocks.last_mut().filter(|_| left > 0) {
                Arc::make_mut(block).hashes.truncate(left);
            }
            self.len = len;
        }
        while self.len < len {
            self.push(PageHash::default());
        }
    }

    pub(crate) fn iter_from(&self, index: usize) -> impl Iterator<Item = PageHash> + '_ {
        let block = index / BLOCK_ENTRIES;
        let skip = index % BLOCK_ENTRIES;
        let blocks = self.blocks.get(block..).unwrap_or_default();
        blocks
            .iter()
            .flat_map(|block| block.hashes.iter().copied())
            .skip(skip)
    }
}

/// A block is 64 KiB, which takes a few microseconds to copy.
const BLOCK_ENTRIES: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(number: usize) -> PageHash {
        PageHash(number as u128 + 1)
    }

    #[test]
    fn behaves_like_a_vector() {
        let mut table = HashTable::new();
        let mut model = Vec::new();
        for len in [1, 4095, 4096, 4097, 9000, 8192, 8191, 4096, 0, 5000] {
            table.resize(len);
            model.resize(len, PageHash::default());
            for index in (0..len).step_by(7) {
                table.set(index, hash(index + len));
                model[index] = hash(index + len);
            }
            assert_eq!(table.len(), model.len());
            assert_eq!(table.get(len), None);
            for from in [0, 1, 4095, 4096, len] {
                let expected: Vec<_> = model.iter().skip(from).copied().collect();
                assert_eq!(table.iter_from(from).collect::<Vec<_>>(), expected);
            }
        }
    }

    #[test]
    fn memory_is_counted_until_the_last_clone_is_dropped() {
        // The tables of the other tests stay far below this unit.
        let counted = || crate::page_hash_bytes().0 >> 23;
        let mut table = HashTable::new();
        table.resize(130 * BLOCK_ENTRIES);
        let frozen = table.clone();
        assert_eq!(counted(), 1);
        (0..130).for_each(|block| table.set(block * BLOCK_ENTRIES, hash(1)));
        assert_eq!(counted(), 2);
        drop((table, frozen));
        assert_eq!(counted(), 0);
    }

    #[test]
    fn clone_is_unaffected_by_changes() {
        let mut table = HashTable::new();
        table.resize(10_000);
        table.set(5000, hash(1));
        let frozen = table.clone();
        table.set(5000, hash(2));
        table.resize(4097);
        table.resize(10_000);
        assert_eq!(frozen.get(5000), Some(hash(1)));
        assert_eq!(frozen.len(), 10_000);
        assert_eq!(table.get(5000), Some(PageHash::default()));
    }
}
