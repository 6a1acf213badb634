//! The set of pages that changed since the last page file.

use wallaby_wal::{Delta, PageNumber};

use crate::batch::Batch;

/// A set of page numbers, stored as a bitmap to stay small for a large database.
#[derive(Clone, Debug, Default)]
pub struct PageSet(Vec<u64>);

impl PageSet {
    /// Whether the set contains no pages.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }

    pub(crate) fn has(&self, page: PageNumber) -> bool {
        let (word, bit) = bit_position(page);
        self.0.get(word).is_some_and(|word| word & bit != 0)
    }

    /// Adds the pages that the entries of a batch write.
    pub fn add(&mut self, batch: &Batch) {
        for (_, bytes) in &batch.entries {
            // An invalid delta had no effect.
            if let Ok(delta) = Delta::decode(bytes.clone()) {
                self.extend(delta.page_numbers());
            }
        }
    }

    /// Adds the pages of another set.
    pub fn merge(&mut self, other: &Self) {
        self.0.resize(self.0.len().max(other.0.len()), 0);
        for (word, other) in self.0.iter_mut().zip(&other.0) {
            *word |= other;
        }
    }

    fn extend(&mut self, pages: impl IntoIterator<Item = PageNumber>) {
        for page in pages {
            let (word, bit) = bit_position(page);
            if self.0.len() <= word {
                self.0.resize(word + 1, 0);
            }
            self.0[word] |= bit;
        }
    }
}

const fn bit_position(page: PageNumber) -> (usize, u64) {
    let number = page.number();
    ((number / 64) as usize, 1 << (number % 64))
}
