//! The limit on the values of one statement, which is decided before the statement runs.
//!
//! SQLite cannot interrupt a function call, and the time of a call grows with its arguments. The
//! costlier the functions of a statement are, the shorter must its values be.

use rusqlite::limits::Limit;
use rusqlite::{Connection, ffi};

use crate::failure::Failure;
use crate::functions::POLYGON_BYTES_MAX;
use crate::guard::authorizer::{Guard, Mode};
use crate::guard::limits::Limits;
use crate::guard::wide_calls::{self, ARGUMENTS_MAX};
use crate::schema::{each_row, text_of};
use crate::text::tokens::{self, Keyword};
use crate::values::Value;

/// SQLite's built-in limit on the size of a value.
pub(crate) const VALUE_BYTES_MAX: i32 = 1_000_000_000;
/// SQLite's built-in limit on function arguments.
const MANY_ARGUMENTS_MAX: i32 = 1000;

/// The costliest work of a statement, which determines its limit.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum ValueLimit {
    /// The statement only copies and compares values, which may be as long as a result.
    Copying,
    /// The statement calls a function. A connection has this limit between statements.
    Functions,
    /// The statement may make a [wide call](wide_calls).
    WideCall,
    /// The statement compares polygons. For a column of a geopoly table, SQLite calls the table's
    /// own functions, so the cost of a single call cannot be checked.
    Polygons,
}

impl ValueLimit {
    /// The limit for the statement `sql`, which has just been compiled.
    pub(crate) fn decide(
        connection: &Connection,
        guard: &Guard,
        sql: &str,
        keyword: Keyword,
    ) -> Result<Self, Failure> {
        let reported = Self::reported(guard);
        let is_wide = wide_calls::are_possible(connection, guard, sql, keyword)?;
        Ok(match reported {
            Self::Copying | Self::Functions if is_wide => Self::WideCall,
            limit => limit,
        })
    }

    /// The limit for the functions that SQLite has reported since the guard's mode was set.
    pub(crate) fn reported(guard: &Guard) -> Self {
        if guard.compares_polygons() {
            Self::Polygons
        } else if guard.calls_functions() {
            Self::Functions
        } else {
            Self::Copying
        }
    }

    /// Whether the limit is below the one under which statements are compiled.
    pub(crate) fn is_lowered(self) -> bool {
        matches!(self, Self::WideCall | Self::Polygons)
    }

    fn bytes(self, limits: &Limits) -> i32 {
        let usual = limits.value_bytes_max;
        match self {
            Self::Copying => {
                let longest = i32::try_from(limits.result_bytes_max).unwrap_or(i32::MAX);
                longest.min(VALUE_BYTES_MAX).max(usual)
            }
            Self::Functions => usual,
            Self::WideCall => usual / (MANY_ARGUMENTS_MAX / ARGUMENTS_MAX),
            Self::Polygons => usual.min(POLYGON_BYTES_MAX),
        }
    }

    /// Rejects a statement with a BLOB literal above the limit, which SQLite would silently read as
    /// NULL. The compiled program also has the literals of views, triggers and defaults.
    pub(crate) fn check_literals(
        self,
        connection: &Connection,
        guard: &Guard,
        limits: &Limits,
        sql: &str,
    ) -> Result<(), Failure> {
        guard.set_mode(Mode::Describe);
        let sql = tokens::skip_semicolons(sql);
        let bytes_max = i64::from(self.bytes(limits));
        each_row(connection, format!("EXPLAIN {sql}"), |row| {
            match row.value(2) {
                Value::Integer(bytes) if bytes > bytes_max && text_of(row, 1) == "Blob" => {
                    Err(self.explain(limits, Failure::new(ffi::SQLITE_TOOBIG, TOO_BIG)))
                }
                _ => Ok(()),
            }
        })
    }

    /// Calls `run` under this limit, and then restores the usual one.
    pub(crate) fn apply<T>(
        self,
        connection: &Connection,
        limits: &Limits,
        run: impl FnOnce() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, self.bytes(limits))?;
        let result = run();
        connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, limits.value_bytes_max)?;
        result.map_err(|failure| self.explain(limits, failure))
    }

    /// Adds the limit and its remedy to SQLite's message.
    fn explain(self, limits: &Limits, failure: Failure) -> Failure {
        let (work, remedy) = match self {
            _ if failure.code != ffi::SQLITE_TOOBIG || failure.message != TOO_BIG => {
                return failure;
            }
            Self::Copying | Self::Functions => return failure,
            Self::WideCall => (
                format!("calls a function with over {ARGUMENTS_MAX} arguments"),
                "nest several calls",
            ),
            Self::Polygons => (
                "compares polygons".to_owned(),
                "use polygons with fewer vertices",
            ),
        };
        let message = format!(
            "{TOO_BIG}: a statement that {work} may not use values of more than {} bytes; \
             {remedy}, or handle large values in a separate statement",
            self.bytes(limits)
        );
        Failure::new(failure.code, message)
    }
}

/// SQLite's message for a value above the limit.
const TOO_BIG: &str = "string or blob too big";
