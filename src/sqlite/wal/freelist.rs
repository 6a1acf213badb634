//! The free pages of a database, which still hold the rows that were deleted from them.
//!
//! The database header names the first *trunk* page and counts all free pages. A trunk has the
//! number of the next one, a count, and the numbers of that many *leaf* pages, each in four bytes
//! (SQLite: "Database File Format", section 1.5). SQLite reads nothing else of a free page.

use std::collections::BTreeMap;

/// The freelist contradicts itself, so it may name pages that are in use.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("the list of free pages is corrupt")]
pub struct CorruptFreelist;

/// The free pages of one state of a database.
#[derive(Debug, Default)]
pub struct Freelist {
    /// One bit for each page.
    is_free: Vec<u64>,
    /// The number of bytes in use at the start of each trunk.
    trunks: BTreeMap<u32, usize>,
}

impl Freelist {
    /// Follows the list in a database of `page_count` pages. `read` returns a page by its number.
    ///
    /// # Errors
    ///
    /// The outer error is that of `read`.
    pub fn read<P: AsRef<[u8]>, E>(
        page_count: u32,
        mut read: impl FnMut(u32) -> Result<P, E>,
    ) -> Result<Result<Self, CorruptFreelist>, E> {
        let first = read(1)?;
        let mut header = words(first.as_ref()).skip(FIRST_TRUNK_WORD);
        let (mut trunk, count) = (header.next().unwrap_or(0), header.next().unwrap_or(0));
        let mut list = Self::default();
        let mut found = 0;
        while trunk != 0 {
            if !list.insert(trunk, page_count) {
                return Ok(Err(CorruptFreelist));
            }
            let page = read(trunk)?;
            let mut words = words(page.as_ref());
            let (next, leaves) = (words.next().unwrap_or(0), words.next().unwrap_or(0));
            if !(0..leaves).all(|_| words.next().is_some_and(|it| list.insert(it, page_count))) {
                return Ok(Err(CorruptFreelist));
            }
            list.trunks.insert(trunk, 8 + 4 * leaves as usize);
            found += 1 + leaves;
            trunk = next;
        }
        Ok((found == count).then_some(list).ok_or(CorruptFreelist))
    }

    /// The numbers of the free pages, in order.
    pub fn pages(&self) -> impl Iterator<Item = u32> {
        let numbers = (0..).take(self.is_free.len() * 64);
        numbers.filter(|number| self.has(*number))
    }

    /// If the page with this number is free, zeroes all of it that SQLite does not read.
    pub fn blank(&self, number: u32, page: &mut [u8]) {
        let used = self.trunks.get(&number).copied().unwrap_or(0);
        if let Some(unused) = page.get_mut(used..).filter(|_| self.has(number)) {
            unused.fill(0);
        }
    }

    fn has(&self, number: u32) -> bool {
        let word = self.is_free.get(number as usize / 64);
        word.is_some_and(|word| word >> (number % 64) & 1 == 1)
    }

    /// Returns whether the page can be free, and was not listed before.
    fn insert(&mut self, number: u32, page_count: u32) -> bool {
        if !(2..=page_count).contains(&number) || self.has(number) {
            return false;
        }
        let word = number as usize / 64;
        self.is_free.resize(self.is_free.len().max(word + 1), 0);
        self.is_free[word] |= 1 << (number % 64);
        true
    }
}

fn words(page: &[u8]) -> impl Iterator<Item = u32> {
    page.as_chunks().0.iter().copied().map(u32::from_be_bytes)
}

/// At offset 32 of the header. The count of free pages follows it.
const FIRST_TRUNK_WORD: usize = 8;
