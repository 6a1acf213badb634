//! Bounds on what one statement or request may take (SQLite: "Implementation Limits For SQLite").

use rusqlite::Connection;
use rusqlite::limits::Limit;

use super::failure::Failure;
use super::patterns;

/// Bounds on what a client may ask for; the defaults fit a server with a few GiB of memory.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Limits {
    /// The longest SQL statement in bytes.
    pub sql_bytes_max: i32,
    /// The longest text, BLOB or row in bytes. One instruction of SQLite's virtual machine can work
    /// on such a value for its whole length, and cannot be interrupted.
    pub value_bytes_max: i32,
    /// The longest pattern of LIKE and GLOB in bytes. Beside long values it is shorter, because
    /// matching takes up to the product of both.
    pub pattern_bytes_max: i32,
    /// The deepest nesting of an expression, which SQLite compiles recursively.
    pub expression_depth_max: i32,
    /// The most bytes of result rows for one request, as they are held in memory.
    pub result_bytes_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            sql_bytes_max: 64 << 20,
            value_bytes_max: 64 << 20,
            pattern_bytes_max: 50_000,
            expression_depth_max: 1000,
            result_bytes_max: 256 << 20,
        }
    }
}

impl Limits {
    /// Whether a statement does not compile for a reason that [`Self::for_many_arguments`] removes.
    pub(crate) fn is_for_arguments(failure: &Failure) -> bool {
        failure
            .message
            .starts_with("too many arguments on function")
    }

    /// Allows functions as many arguments as SQLite does, beside shorter values. Returns the limits
    /// that hold then.
    pub(crate) fn for_many_arguments(self, connection: &Connection) -> Result<Self, Failure> {
        let value_bytes_max = self.value_bytes_max / (MANY_ARGUMENTS_MAX / ARGUMENTS_MAX);
        let limits = Self {
            value_bytes_max,
            // SQLite silently reads a BLOB literal above the value limit as NULL.
            sql_bytes_max: self.sql_bytes_max.min(2 * value_bytes_max),
            ..self
        };
        limits.set_all(connection)?;
        connection.set_limit(Limit::SQLITE_LIMIT_FUNCTION_ARG, MANY_ARGUMENTS_MAX)?;
        Ok(limits)
    }

    /// Sets them for a connection that serves clients.
    pub(crate) fn set_all(&self, connection: &Connection) -> Result<(), Failure> {
        self.set(connection)?;
        patterns::prefer_long_values(connection, self)
    }

    /// Sets those that SQLite enforces itself. `SQLITE_LIMIT_ATTACHED` stays as it is: VACUUM needs
    /// it, and the authorizer refuses ATTACH.
    pub(crate) fn set(&self, connection: &Connection) -> Result<(), Failure> {
        for (limit, value) in [
            (Limit::SQLITE_LIMIT_SQL_LENGTH, self.sql_bytes_max),
            (Limit::SQLITE_LIMIT_LENGTH, self.value_bytes_max),
            (
                Limit::SQLITE_LIMIT_LIKE_PATTERN_LENGTH,
                self.pattern_bytes_max,
            ),
            (Limit::SQLITE_LIMIT_EXPR_DEPTH, self.expression_depth_max),
            (Limit::SQLITE_LIMIT_FUNCTION_ARG, ARGUMENTS_MAX),
            (Limit::SQLITE_LIMIT_TRIGGER_DEPTH, TRIGGER_DEPTH_MAX),
            (Limit::SQLITE_LIMIT_WORKER_THREADS, 0),
        ] {
            connection.set_limit(limit, value)?;
        }
        Ok(())
    }
}

/// Each argument of a function may be worth a pass over a long value, so with more than these the
/// values are shorter.
const ARGUMENTS_MAX: i32 = 127;
/// SQLite's own limit.
const MANY_ARGUMENTS_MAX: i32 = 1000;
/// Triggers that fire triggers are run recursively.
const TRIGGER_DEPTH_MAX: i32 = 200;
