//! The verified pages that the readers of all databases share.
//!
//! SQLite's own cache belongs to one connection, and every commit empties it. This one finds a page
//! by its expected hash, so an entry is never out of date. It uses a part of SQLite's heap while
//! no statement needs that.

use std::io::Write as _;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, LazyLock};

use quick_cache::Weighter;
use quick_cache::sync::Cache;
use wallaby_wal::PageHash;

/// The cache of this process.
pub(crate) static PAGE_CACHE: LazyLock<PageCache> = LazyLock::new(PageCache::new);

/// Names the content of a page.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(crate) struct PageKey {
    /// The hash is not cryptographic, so one database must not supply the pages of another.
    database: u64,
    hash: u128,
}

impl PageKey {
    pub(crate) const fn new(database: u64, hash: PageHash) -> Self {
        Self {
            database,
            hash: hash.0,
        }
    }
}

pub(crate) struct PageCache {
    pages: Cache<PageKey, Arc<[u8]>, EntryBytes>,
    /// Spares a scarce heap the locks of an empty cache.
    is_used: AtomicBool,
}

impl PageCache {
    fn new() -> Self {
        Self {
            pages: Cache::with_weighter(USUAL_PAGES_MAX, 0, EntryBytes),
            is_used: AtomicBool::new(false),
        }
    }

    pub(super) fn limit(&self, bytes_max: u64) {
        self.pages.set_capacity(bytes_max.min(BYTES_MAX));
    }

    /// Fills `bytes` from this offset in a page. Returns whether the page is cached.
    pub(crate) fn read(&self, key: PageKey, offset: usize, mut bytes: &mut [u8]) -> bool {
        let image = self.pages.get(&key);
        image.is_some_and(|image| bytes.write(&image[offset..]).is_ok())
    }

    pub(super) fn insert(&self, key: PageKey, image: &[u8]) {
        self.pages.insert(key, image.into());
        self.is_used.store(true, Relaxed);
    }

    pub(super) fn clear(&self) {
        if self.is_used.load(Relaxed) && self.is_used.swap(false, Relaxed) {
            self.pages.clear();
        }
    }

    /// Frees the pages of a database that has closed.
    pub(crate) fn remove_database(&self, database: u64) {
        self.pages.retain(|key, _| key.database != database);
    }
}

#[derive(Clone)]
struct EntryBytes;

impl Weighter<PageKey, Arc<[u8]>> for EntryBytes {
    /// With its reference counts, a page needs the allocator's next size, which is a quarter more.
    fn weight(&self, _: &PageKey, image: &Arc<[u8]>) -> u64 {
        (image.len() + image.len() / 4 + INDEX_BYTES) as u64
    }
}

/// A miss costs only a read from the file cache of the operating system, which needs memory too.
const BYTES_MAX: u64 = 256 << 20;
const USUAL_PAGES_MAX: usize = 16 << 10;
const INDEX_BYTES: usize = 128;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_belong_to_one_database_and_stay_within_the_limit() {
        let cache = PageCache::new();
        cache.limit(16 << 20);
        let key = |database, hash| PageKey::new(database, PageHash(hash));
        cache.insert(key(1, 7), &[1, 2, 3, 4]);
        let mut bytes = [0; 2];
        assert!(cache.read(key(1, 7), 1, &mut bytes) && bytes == [2, 3]);
        assert!(!cache.read(key(2, 7), 0, &mut bytes));
        cache.remove_database(1);
        assert!(!cache.read(key(1, 7), 0, &mut bytes));

        (0..10_000).for_each(|hash| cache.insert(key(2, hash), &[0; 4096]));
        assert!((2048..4096).contains(&cache.pages.len()));
        cache.clear();
        assert!(cache.pages.is_empty());
    }
}
