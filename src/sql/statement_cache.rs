//! A cache of prepared statements, keyed by SQL text.

use std::collections::HashMap;

use super::raw::Prepared;
use super::tokens::Keyword;

/// The capacity of one generation. A connection caches at most twice this many statements.
const GENERATION_STATEMENTS_MAX: usize = 256;

/// The total length of the texts in one generation. A compiled statement takes up to about twenty
/// times the length of its text.
const GENERATION_BYTES_MAX: usize = 128 * 1024;

/// Longer texts, such as bulk inserts with inline values, are unlikely to repeat.
const TEXT_BYTES_MAX: usize = 16 * 1024;

/// A two-generation approximation of an LRU cache. When the younger generation is full, it replaces
/// the older one, which evicts the statements that went unused for a whole generation.
#[derive(Debug, Default)]
pub(crate) struct StatementCache {
    younger: HashMap<String, Entry>,
    younger_bytes: usize,
    older: HashMap<String, Entry>,
}

/// A prepared statement and its kind.
pub(crate) type Entry = (Keyword, Prepared);

impl StatementCache {
    /// Returns whether `sql` is cached.
    pub(crate) fn contains(&self, sql: &str) -> bool {
        self.younger.contains_key(sql) || self.older.contains_key(sql)
    }

    /// Removes a statement from the cache for execution.
    pub(crate) fn take(&mut self, sql: &str) -> Option<(String, Entry)> {
        let found = self.younger.remove_entry(sql);
        self.younger_bytes -= found.as_ref().map_or(0, |_| sql.len());
        found.or_else(|| self.older.remove_entry(sql))
    }

    /// Caches a statement, which must have been reset.
    pub(crate) fn put(&mut self, sql: String, entry: Entry) {
        if sql.len() > TEXT_BYTES_MAX {
            return;
        }
        if self.younger.len() >= GENERATION_STATEMENTS_MAX
            || self.younger_bytes >= GENERATION_BYTES_MAX
        {
            self.older = std::mem::take(&mut self.younger);
            self.younger_bytes = 0;
        }
        self.younger_bytes += sql.len();
        self.younger.insert(sql, entry);
    }
}
