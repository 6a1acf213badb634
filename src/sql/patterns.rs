//! Bounds the cost of LIKE and GLOB by trading pattern length against value length.
//!
//! A match takes time up to the product of the pattern and value lengths, in a single VDBE
//! instruction that cannot be interrupted. Unlike other slow functions (see [`super::functions`]),
//! LIKE and GLOB cannot be replaced, because SQLite would stop using indexes for them. SQLite's own
//! limits bound them instead: by default, a connection allows long values and short patterns. A
//! statement that fails on a longer pattern is retried with a higher pattern limit and a lower
//! value limit.

use rusqlite::limits::Limit;
use rusqlite::{Connection, ffi};

use super::failure::Failure;
use super::limits::Limits;

/// Sets the default limits: full-length values and short patterns.
pub(crate) fn prefer_long_values(connection: &Connection, limits: &Limits) -> Result<(), Failure> {
    set(connection, limits.value_bytes_max, short(limits))
}

/// Returns whether a statement failed on a pattern that [`with_longer_patterns`] may allow. SQLite
/// has no result code for this error.
pub(crate) fn is_too_long(failure: &Failure) -> bool {
    failure.message == "LIKE or GLOB pattern too complex"
}

/// Retries a statement, doubling the pattern limit until its patterns fit. A failed attempt changes
/// nothing. `blob_bytes` is the size of the statement's longest BLOB literal.
pub(crate) fn with_longer_patterns<T>(
    connection: &Connection,
    limits: &Limits,
    blob_bytes: i32,
    mut run: impl FnMut() -> Result<T, Failure>,
) -> Result<T, Failure> {
    let mut pattern = short(limits);
    loop {
        pattern = pattern.saturating_mul(2).min(limits.pattern_bytes_max);
        let value = limits.value_bytes_max.min(complementary_limit(pattern));
        set(connection, value, pattern)?;
        // SQLite silently reads a BLOB literal above the value limit as NULL.
        let done = if blob_bytes > value {
            Err(Failure::new(ffi::SQLITE_TOOBIG, "string or blob too big"))
        } else {
            run()
        };
        if pattern < limits.pattern_bytes_max && done.as_ref().is_err_and(is_too_long) {
            continue;
        }
        prefer_long_values(connection, limits)?;
        return done.map_err(|failure| match failure.code & 0xff {
            ffi::SQLITE_TOOBIG if value < limits.value_bytes_max => {
                let message = format!(
                    "LIKE or GLOB would take too long: use a pattern of at most {} bytes, \
                     or no value of more than {value} bytes in the same statement",
                    pattern / 2
                );
                Failure::new(failure.code, message)
            }
            _ => failure,
        });
    }
}

/// Returns whether a statement failed on a value that [`with_longer_values`] may allow.
pub(crate) fn is_value_too_big(failure: &Failure) -> bool {
    failure.message == "string or blob too big"
}

/// Runs a statement that calls no function, with the value limit raised to the result limit. Such a
/// statement only copies values, which takes linear time.
pub(crate) fn with_longer_values<T>(
    connection: &Connection,
    limits: &Limits,
    run: impl FnOnce() -> Result<T, Failure>,
) -> Result<T, Failure> {
    let longest = i32::try_from(limits.result_bytes_max).unwrap_or(VALUE_BYTES_MAX);
    set(connection, longest.min(VALUE_BYTES_MAX), 0)?;
    let done = run();
    prefer_long_values(connection, limits)?;
    done
}

/// The pattern limit that goes with the full value limit.
fn short(limits: &Limits) -> i32 {
    limits
        .pattern_bytes_max
        .min(complementary_limit(limits.value_bytes_max))
}

fn set(connection: &Connection, value: i32, pattern: i32) -> Result<(), Failure> {
    connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, value)?;
    connection.set_limit(Limit::SQLITE_LIMIT_LIKE_PATTERN_LENGTH, pattern)?;
    Ok(())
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
