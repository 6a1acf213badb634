//! Bounds the cost of LIKE and GLOB by trading pattern length against value length.
//!
//! A match takes time up to the product of the pattern and value lengths, in a single VDBE
//! instruction that cannot be interrupted. Unlike other slow functions (see [`crate::functions`]),
//! LIKE and GLOB cannot be replaced, because SQLite would stop using indexes for them. SQLite's own
//! limits bound them instead: by default, a connection allows long values and short patterns. A
//! statement that fails on a longer pattern is retried with a higher pattern limit and a lower
//! value limit. One that only copies values takes linear time, and may have longer ones.
//!
//! A failed attempt of a write may have changed rows. The caller must undo it before the next one.

use rusqlite::limits::Limit;
use rusqlite::{Connection, ffi};

use crate::failure::Failure;
use crate::guard::limits::Limits;
use crate::text::tokens;

/// The limits for one attempt to run a statement.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Lengths {
    value_bytes: i32,
    pattern_bytes: i32,
}

impl Lengths {
    /// Full-length values and short patterns, which a connection has between statements.
    pub(crate) fn standard(limits: &Limits) -> Self {
        let pattern_bytes = complementary_limit(limits.value_bytes_max);
        Self {
            value_bytes: limits.value_bytes_max,
            pattern_bytes: pattern_bytes.min(limits.pattern_bytes_max),
        }
    }

    /// Values as long as a result, for a statement that calls no function.
    pub(crate) fn for_copying(limits: &Limits) -> Self {
        let longest = i32::try_from(limits.result_bytes_max).unwrap_or(i32::MAX);
        Self {
            value_bytes: longest.min(VALUE_BYTES_MAX).max(limits.value_bytes_max),
            ..Self::standard(limits)
        }
    }

    /// Like [`Self::for_copying`], where a definition in the schema may have a pattern.
    pub(crate) fn without_patterns(limits: &Limits) -> Self {
        Self {
            pattern_bytes: 0,
            ..Self::for_copying(limits)
        }
    }

    /// Returns the limits for the next attempt of `sql`, after the one with these limits has
    /// failed, or else the error to report.
    pub(crate) fn after(
        self,
        limits: &Limits,
        failure: Failure,
        sql: &str,
        calls_functions: impl FnOnce() -> bool,
    ) -> Result<Self, Failure> {
        let standard = Self::standard(limits);
        if let Some(next) = self.with_longer_patterns(limits)
            && is_pattern_too_long(&failure)
        {
            // SQLite silently reads a BLOB literal above the value limit as NULL.
            let fits = tokens::longest_blob_literal(sql) <= next.value_bytes;
            fits.then_some(next).ok_or_else(|| next.too_slow())
        } else if failure.code != ffi::SQLITE_TOOBIG {
            Err(failure)
        } else if self.value_bytes < standard.value_bytes {
            Err(self.too_slow())
        } else if self == standard && !calls_functions() {
            Ok(Self::without_patterns(limits))
        } else {
            Err(failure)
        }
    }

    /// The next limits in favour of patterns, if there are any.
    pub(crate) fn with_longer_patterns(self, limits: &Limits) -> Option<Self> {
        let standard = Self::standard(limits);
        let may_double = standard.pattern_bytes..limits.pattern_bytes_max;
        let pattern_bytes = self.pattern_bytes.saturating_mul(2).min(may_double.end);
        may_double.contains(&self.pattern_bytes).then(|| Self {
            value_bytes: complementary_limit(pattern_bytes).min(standard.value_bytes),
            pattern_bytes,
        })
    }

    fn too_slow(self) -> Failure {
        let message = format!(
            "LIKE or GLOB would take too long: use a pattern of at most {} bytes, \
             or no value of more than {} bytes in the same statement",
            self.pattern_bytes / 2,
            self.value_bytes
        );
        Failure::new(ffi::SQLITE_TOOBIG, message)
    }

    /// Calls `run` under these limits, and then restores the standard ones.
    pub(crate) fn apply<T>(
        self,
        connection: &Connection,
        limits: &Limits,
        run: impl FnOnce() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let standard = Self::standard(limits);
        if self == standard {
            return run();
        }
        self.set(connection)?;
        let result = run();
        standard.set(connection)?;
        result
    }

    /// Gives the connection these limits.
    pub(crate) fn set(self, connection: &Connection) -> Result<(), Failure> {
        connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, self.value_bytes)?;
        connection.set_limit(Limit::SQLITE_LIMIT_LIKE_PATTERN_LENGTH, self.pattern_bytes)?;
        Ok(())
    }
}

/// SQLite has no result code for this error.
pub(crate) fn is_pattern_too_long(failure: &Failure) -> bool {
    failure.is_sql_error() && failure.message == "LIKE or GLOB pattern too complex"
}

/// The pattern limit for a value limit of `bytes`, or vice versa.
fn complementary_limit(bytes: i32) -> i32 {
    i32::try_from(PRODUCT_MAX / i64::from(bytes.max(1))).unwrap_or(i32::MAX)
}

/// SQLite's built-in limit on the size of a value.
pub(crate) const VALUE_BYTES_MAX: i32 = 1_000_000_000;
/// The maximum product of pattern and value length. At a measured 5 ns per comparison, an
/// adversarial input takes about twelve seconds. With a lower bound, the longest pattern that
/// SQLite allows would itself exceed the value limit.
pub(crate) const PRODUCT_MAX: i64 = 50_000 * 50_000;
