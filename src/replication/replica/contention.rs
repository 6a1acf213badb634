//! Finds the statements with which concurrent transactions do worse than under the write lock.
//!
//! Each setback adds to the *debt* of a SQL text, and each use pays a little of it back. A text
//! with a high debt takes the lock, so in the long run at most one use in a hundred has a setback.

use std::collections::HashMap;

use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use wallaby_sql::Fallback;

/// The debts of one database's statements on this node, each with its last cause.
#[derive(Default)]
pub(crate) struct Contention(Mutex<HashMap<u64, (u32, Fallback)>>);

impl Contention {
    pub(crate) fn record_setback(&self, sql: &str, cause: Fallback) {
        let mut debts = self.0.lock();
        if debts.len() >= TEXTS_MAX {
            let lowest = debts.values().map(|(debt, _)| *debt).min();
            debts.retain(|_, (debt, _)| Some(*debt) > lowest);
        }
        let entry = debts.entry(xxh3_64(sql.as_bytes())).or_insert((0, cause));
        *entry = ((entry.0 + SETBACK_DEBT).min(DEBT_MAX), cause);
    }

    /// Returns why this use should take the lock, if it should.
    pub(crate) fn record_use(&self, sql: &str) -> Option<Fallback> {
        let mut debts = self.0.lock();
        let (debt, cause) = debts.get_mut(&xxh3_64(sql.as_bytes()))?;
        *debt = debt.saturating_sub(1);
        (*debt > 2 * SETBACK_DEBT).then_some(*cause)
    }
}

const SETBACK_DEBT: u32 = 100;
/// One burst must not keep a statement under the lock for long.
const DEBT_MAX: u32 = 32 * SETBACK_DEBT;
const TEXTS_MAX: usize = 256;
