//! Resource limits for statements and requests (SQLite: "Implementation Limits For SQLite").

use rusqlite::Connection;
use rusqlite::limits::Limit;

use crate::failure::Failure;

/// Resource limits for client SQL. The defaults suit a server with a few GiB of memory.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Limits {
    /// The maximum length of a SQL statement in bytes.
    pub sql_bytes_max: i32,
    /// The maximum size of a string, BLOB or row in bytes, in a statement that calls a function. A
    /// call can process a whole value and cannot be interrupted.
    pub value_bytes_max: i32,
    /// The maximum depth of an expression, which SQLite compiles recursively.
    pub expression_depth_max: i32,
    /// The maximum size of the result rows of one request, as [`crate::PackedRows`] stores them.
    pub result_bytes_max: usize,
    /// The maximum size of one result row, which is held in memory while it is sent. Below 2 GiB.
    pub row_bytes_max: usize,
    /// The memory for each of a reader's caches, for pages and for compiled statements. Neither
    /// grows beyond its usual size.
    pub cache_bytes_max: usize,
    /// Whether many databases share SQLite's heap. `cache_bytes_max` then also limits an idle
    /// writer's page cache, and the idle readers while the heap is scarce.
    pub is_heap_shared: bool,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            sql_bytes_max: 64 << 20,
            value_bytes_max: 64 << 20,
            expression_depth_max: 1000,
            result_bytes_max: 1 << 30,
            row_bytes_max: 1 << 30,
            cache_bytes_max: usize::MAX,
            is_heap_shared: false,
        }
    }
}

/// SQLite's default page cache.
pub(crate) const USUAL_CACHE_KIB: u64 = 2000;

impl Limits {
    /// Applies the limits that SQLite enforces itself. `SQLITE_LIMIT_ATTACHED` is unchanged,
    /// because VACUUM needs it and the authorizer denies ATTACH.
    pub(crate) fn set_all(&self, connection: &Connection) -> Result<(), Failure> {
        for (limit, value) in [
            (Limit::SQLITE_LIMIT_SQL_LENGTH, self.sql_bytes_max),
            (Limit::SQLITE_LIMIT_LENGTH, self.value_bytes_max),
            (Limit::SQLITE_LIMIT_EXPR_DEPTH, self.expression_depth_max),
        ] {
            connection.set_limit(limit, value)?;
        }
        Ok(())
    }
}
