//! Syncs of a directory in which several threads create and rename files.
//!
//! A failed sync can lose any entry that was not yet durable, and the next sync still succeeds. Its
//! failure must therefore reach every thread that depends on an entry, not only the caller.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// A handle that makes a directory's entries durable. It must be older than those entries.
#[derive(Clone, Debug)]
pub struct Directory {
    path: PathBuf,
    syncs: Arc<Syncs>,
    failures_before: u64,
}

/// What all handles of one directory share.
#[derive(Debug, Default)]
struct Syncs {
    /// Held during a sync, so that a failure is counted before the next sync begins.
    turn: Mutex<()>,
    failures: AtomicU64,
}

static IN_USE: Mutex<BTreeMap<PathBuf, Weak<Syncs>>> = Mutex::new(BTreeMap::new());

impl Directory {
    /// Returns a handle without touching the disk. All handles must use the same form of the path.
    #[must_use]
    pub fn new(path: &Path) -> Self {
        let mut in_use = IN_USE.lock();
        let syncs = in_use.get(path).and_then(Weak::upgrade).unwrap_or_else(|| {
            let syncs = Arc::default();
            in_use.retain(|_, other| other.strong_count() > 0);
            in_use.insert(path.to_owned(), Arc::downgrade(&syncs));
            syncs
        });
        Self {
            path: path.to_owned(),
            failures_before: syncs.failures.load(Ordering::Acquire),
            syncs,
        }
    }

    /// Returns the path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Makes the entries durable. Blocks.
    ///
    /// # Errors
    ///
    /// If this sync fails, or any other of the directory has failed since the handle was created.
    pub fn sync(&self) -> io::Result<()> {
        let file = File::open(&self.path)?;
        let _turn = self.syncs.turn.lock();
        if self.syncs.failures.load(Ordering::Acquire) != self.failures_before {
            return Err(io::Error::other("a sync of the directory has failed"));
        }
        file.sync_all().inspect_err(|_| {
            self.syncs.failures.fetch_add(1, Ordering::Release);
        })
    }
}
