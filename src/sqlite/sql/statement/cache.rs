//! A cache of prepared statements, keyed by SQL text.

use foldhash::HashMap;

use super::restriction::Examined;
use crate::guard::value_limit::ValueLimit;
use crate::raw::Prepared;
use crate::statistics::meter::Shape;
use crate::text::quotes::Quotes;
use crate::text::tokens::Keyword;

/// The capacity of one generation. A connection caches at most twice this many statements.
const GENERATION_STATEMENTS_MAX: usize = 256;

/// The memory of one generation, unless the connection has a lower limit.
const GENERATION_BYTES_MAX: usize = 4 << 20;

/// Longer texts, such as bulk inserts with inline values, are unlikely to repeat.
const TEXT_BYTES_MAX: usize = 16 * 1024;

/// A two-generation approximation of an LRU cache. When the younger generation is full, it replaces
/// the older one, which evicts the statements that went unused for a whole generation.
#[derive(Debug)]
pub(crate) struct StatementCache {
    younger: HashMap<String, Entry>,
    younger_bytes: usize,
    older: HashMap<String, Entry>,
    generation_bytes_max: usize,
}

/// A prepared statement, with what is known about it.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) keyword: Keyword,
    pub(crate) is_insert: bool,
    pub(crate) prepared: Prepared,
    /// The normalized text.
    pub(crate) shape: Option<Shape>,
    pub(crate) value_limit: ValueLimit,
    /// The rule under which it was compiled.
    pub(crate) quotes: Quotes,
    /// Only a restricted client has its statements examined.
    pub(super) examined: Option<Examined>,
}

impl StatementCache {
    /// Creates a cache whose statements take at most `bytes_max` of memory.
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            younger: HashMap::default(),
            younger_bytes: 0,
            older: HashMap::default(),
            generation_bytes_max: GENERATION_BYTES_MAX.min(bytes_max / 2),
        }
    }

    /// Discards all statements.
    pub(crate) fn clear(&mut self) {
        *self = Self::new(2 * self.generation_bytes_max);
    }

    /// Returns whether `sql` is cached.
    pub(crate) fn contains(&self, sql: &str) -> bool {
        self.younger.contains_key(sql) || self.older.contains_key(sql)
    }

    /// Returns whether `sql` is cached, and is a query.
    pub(crate) fn has_query(&self, sql: &str) -> bool {
        let entry = self.younger.get(sql).or_else(|| self.older.get(sql));
        entry.is_some_and(|entry| {
            matches!(entry.keyword, Keyword::With | Keyword::Other) && entry.prepared.is_read_only()
        })
    }

    /// Removes a statement from the cache for execution.
    pub(crate) fn take(&mut self, sql: &str) -> Option<(String, Entry)> {
        let mut found = self.younger.remove_entry(sql);
        self.younger_bytes -= found
            .as_mut()
            .map_or(0, |(_, entry)| entry.prepared.memory_bytes());
        found.or_else(|| self.older.remove_entry(sql))
    }

    /// Caches a statement, which must have been reset.
    pub(crate) fn put(&mut self, sql: String, mut entry: Entry) {
        if sql.len() > TEXT_BYTES_MAX
            || entry.prepared.is_demoted()
            || entry.prepared.memory_bytes() > self.generation_bytes_max
        {
            return;
        }
        if self.younger.len() >= GENERATION_STATEMENTS_MAX
            || self.younger_bytes + entry.prepared.memory_bytes() > self.generation_bytes_max
        {
            self.older = std::mem::take(&mut self.younger);
            self.younger_bytes = 0;
        }
        self.younger_bytes += entry.prepared.memory_bytes();
        self.younger.insert(sql, entry);
    }
}
