//! `PRAGMA secure_delete`, which applies to all clients of a database. Many clients lose their
//! session between two statements, and would otherwise keep deleted data without noticing.

use std::sync::atomic::{AtomicU8, Ordering};

/// A database's value of the pragma, as SQLite reports it: 0 is off, 1 is on, and 2 is `FAST`.
/// Connections use `FAST` in place of off.
#[derive(Debug, Default)]
pub struct SecureDelete {
    committed: AtomicU8,
    /// One more than the value that awaits a commit, or zero.
    requested: AtomicU8,
}

impl SecureDelete {
    /// The value that a client has assigned on the writer, and that the next commit must carry.
    pub fn requested(&self) -> Option<u8> {
        self.requested.load(Ordering::Acquire).checked_sub(1)
    }

    /// Forgets that value, once its commit has been decided.
    pub fn withdraw(&self) {
        self.requested.store(0, Ordering::Release);
    }

    /// Sets the replicated value.
    pub fn publish(&self, value: u8) {
        if self.committed.swap(value, Ordering::AcqRel) != value {
            self.withdraw();
        }
    }

    pub(crate) fn is_changing(&self) -> bool {
        self.get() != self.committed.load(Ordering::Acquire)
    }

    pub(crate) fn request(&self, value: u8) {
        self.requested.store(value + 1, Ordering::Release);
    }

    pub(crate) fn get(&self) -> u8 {
        self.requested()
            .unwrap_or_else(|| self.committed.load(Ordering::Acquire))
    }
}
