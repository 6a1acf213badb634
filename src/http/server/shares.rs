//! A limit on concurrent requests that no database can exhaust: each may take another slot only
//! while it holds fewer than are free. Unlike a budget, this needs no request to be evictable.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use host::DatabaseId;

/// The slots of all databases.
pub(crate) struct Shares(Arc<Mutex<Usage>>);

struct Usage {
    free: usize,
    held: BTreeMap<DatabaseId, usize>,
}

/// One slot, released on drop.
pub(crate) struct Share(Arc<Mutex<Usage>>, DatabaseId);

impl Shares {
    pub(crate) fn new(free: usize) -> Self {
        let held = BTreeMap::new();
        Self(Arc::new(Mutex::new(Usage { free, held })))
    }

    /// Takes a slot, unless the database has used up its share.
    pub(crate) fn take(&self, database: DatabaseId) -> Option<Share> {
        let mut usage = self.0.lock();
        let held = usage.held.get(&database).copied().unwrap_or(0);
        (held < usage.free).then(|| {
            usage.free -= 1;
            usage.held.insert(database, held + 1);
            Share(Arc::clone(&self.0), database)
        })
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut usage = self.0.lock();
        usage.free += 1;
        if let Some(held @ 2..) = usage.held.remove(&self.1) {
            usage.held.insert(self.1, held - 1);
        }
    }
}
