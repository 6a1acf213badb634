//! Resource limits for statements and requests (SQLite: "Implementation Limits For SQLite").

use rusqlite::Connection;
use rusqlite::limits::Limit;

use crate::failure::Failure;
use crate::guard::patterns::Lengths;

/// Resource limits for client SQL. The defaults suit a server with a few GiB of memory.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Limits {
    /// The maximum length of a SQL statement in bytes.
    pub sql_bytes_max: i32,
    /// The maximum size of a string, BLOB or row in bytes. A single VDBE instruction can process a
    /// whole value and cannot be interrupted.
    pub value_bytes_max: i32,
    /// The maximum length of a LIKE or GLOB pattern in bytes. The effective limit is lower with
    /// long values, because matching takes time up to the product of both lengths.
    pub pattern_bytes_max: i32,
    /// The maximum depth of an expression, which SQLite compiles recursively.
    pub expression_depth_max: i32,
    /// The maximum size of the result rows of one request, as [`crate::PackedRows`] stores them.
    pub result_bytes_max: usize,
    /// The maximum size of one result row, which is held in memory while it is sent. Below 2 GiB.
    pub row_bytes_max: usize,
    /// The memory for each of a reader's caches, for pages and for compiled statements. Neither
    /// grows beyond its usual size.
    pub cache_bytes_max: usize,
    /// Whether many databases share SQLite's heap. `cache_bytes_max` then also limits the writer's
    /// page cache, and the idle readers while the heap is scarce.
    pub is_heap_shared: bool,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            sql_bytes_max: 64 << 20,
            value_bytes_max: 64 << 20,
            pattern_bytes_max: 50_000,
            expression_depth_max: 1000,
            result_bytes_max: 1 << 30,
            row_bytes_max: 1 << 30,
            cache_bytes_max: usize::MAX,
            is_heap_shared: false,
        }
    }
}

impl Limits {
    /// Lowers the value limit for [wide calls](crate::guard::wide_calls). Returns the new limits.
    pub(crate) fn for_wide_calls(self, connection: &Connection) -> Result<Self, Failure> {
        let value_bytes_max = self.value_bytes_max / (MANY_ARGUMENTS_MAX / ARGUMENTS_MAX);
        let limits = Self {
            value_bytes_max,
            // SQLite silently reads a BLOB literal above the value limit as NULL.
            sql_bytes_max: self.sql_bytes_max.min(2 * value_bytes_max),
            ..self
        };
        limits.set_all(connection)?;
        Ok(limits)
    }

    /// Applies all limits to a connection that serves clients.
    pub(crate) fn set_all(&self, connection: &Connection) -> Result<(), Failure> {
        self.set(connection)?;
        Lengths::standard(self).set(connection)
    }

    /// Applies the limits that SQLite enforces itself. `SQLITE_LIMIT_ATTACHED` is unchanged,
    /// because VACUUM needs it and the authorizer denies ATTACH.
    pub(crate) fn set(&self, connection: &Connection) -> Result<(), Failure> {
        for (limit, value) in [
            (Limit::SQLITE_LIMIT_SQL_LENGTH, self.sql_bytes_max),
            (Limit::SQLITE_LIMIT_LENGTH, self.value_bytes_max),
            (
                Limit::SQLITE_LIMIT_LIKE_PATTERN_LENGTH,
                self.pattern_bytes_max,
            ),
            (Limit::SQLITE_LIMIT_EXPR_DEPTH, self.expression_depth_max),
        ] {
            connection.set_limit(limit, value)?;
        }
        Ok(())
    }
}

/// A call with more arguments can be wide.
pub(crate) const ARGUMENTS_MAX: i32 = 127;
/// SQLite's built-in limit on function arguments.
const MANY_ARGUMENTS_MAX: i32 = 1000;
