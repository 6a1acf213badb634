//! Finds the record of a page in the spool, with about 4 bytes of memory per page of the database.

use std::collections::BTreeMap;

use wallaby_wal::PageNumber;

/// Maps pages to the *ordinals* of their records, which count from zero.
#[derive(Debug, Default)]
pub(super) struct Index {
    /// Blocks exist only where there are pages, so a high page number allocates no large array.
    blocks: BTreeMap<u32, Box<[u32; BLOCK_PAGES as usize]>>,
    len: u32,
    last: u32,
}

impl Index {
    pub(super) const fn len(&self) -> u32 {
        self.len
    }

    /// The highest page number, or 0.
    pub(super) const fn last(&self) -> u32 {
        self.last
    }

    pub(super) fn get(&self, page: PageNumber) -> Option<u32> {
        let block = self.blocks.get(&(page.number() / BLOCK_PAGES))?;
        let ordinal = block[(page.number() % BLOCK_PAGES) as usize];
        (ordinal != ABSENT).then_some(ordinal)
    }

    /// Gives `page` the next ordinal, unless it has one.
    pub(super) fn insert(&mut self, page: PageNumber) {
        let block = self.blocks.entry(page.number() / BLOCK_PAGES);
        let block = block.or_insert_with(|| Box::new([ABSENT; BLOCK_PAGES as usize]));
        let ordinal = &mut block[(page.number() % BLOCK_PAGES) as usize];
        if *ordinal == ABSENT {
            *ordinal = self.len;
            self.len += 1;
            self.last = self.last.max(page.number());
        }
    }

    /// Iterates over the pages and their ordinals, in page order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (PageNumber, u32)> + '_ {
        let blocks = self.blocks.iter();
        let entries =
            blocks.flat_map(|(number, block)| (number * BLOCK_PAGES..=u32::MAX).zip(**block));
        entries
            .filter(|(_, ordinal)| *ordinal != ABSENT)
            .filter_map(|(page, ordinal)| Some((PageNumber::new(page)?, ordinal)))
    }
}

const BLOCK_PAGES: u32 = 128;
/// No ordinal is this high, because no page has the number 0.
const ABSENT: u32 = u32::MAX;
