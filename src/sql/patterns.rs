//! LIKE and GLOB take up to the product of the lengths of their pattern and their text, within one
//! instruction of SQLite's virtual machine, which nothing can interrupt. They cannot be replaced as
//! other slow functions are (see [`super::functions`]): SQLite would no longer use an index for
//! them. So SQLite's own limits bound them: a connection allows values of any length and short
//! patterns. A statement that meets a longer pattern runs again with more room for patterns, and
//! less for values.

use rusqlite::limits::Limit;
use rusqlite::{Connection, ffi};

use super::failure::Failure;
use super::limits::Limits;

/// Allows values of any length, and short patterns.
pub(crate) fn prefer_long_values(connection: &Connection, limits: &Limits) -> Result<(), Failure> {
    set(connection, limits.value_bytes_max, short(limits))
}

/// Whether a statement failed at a pattern that [`with_longer_patterns`] may allow.
pub(crate) fn is_too_long(failure: &Failure) -> bool {
    failure.message == "LIKE or GLOB pattern too complex"
}

/// Runs a statement until there is room for its patterns. What has failed has changed nothing.
/// `blob_bytes` is the size of its longest BLOB literal.
pub(crate) fn with_longer_patterns<T>(
    connection: &Connection,
    limits: &Limits,
    blob_bytes: i32,
    mut run: impl FnMut() -> Result<T, Failure>,
) -> Result<T, Failure> {
    let mut pattern = short(limits);
    loop {
        pattern = pattern.saturating_mul(2).min(limits.pattern_bytes_max);
        let value = limits.value_bytes_max.min(beside(pattern));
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
                let why = format!(
                    "LIKE or GLOB would take too long: use a pattern of at most {} bytes, \
                     or no value of more than {value} bytes in the same statement",
                    pattern / 2
                );
                Failure::new(failure.code, why)
            }
            _ => failure,
        });
    }
}

/// Whether a statement failed at a value that [`with_longer_values`] may allow.
pub(crate) fn is_for_values(failure: &Failure) -> bool {
    failure.message == "string or blob too big"
}

/// Runs a statement that calls no function with values as long as a whole answer may be: it only
/// moves them, which takes no longer than reading them does.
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

/// The longest pattern beside the longest value.
fn short(limits: &Limits) -> i32 {
    limits.pattern_bytes_max.min(beside(limits.value_bytes_max))
}

fn set(connection: &Connection, value: i32, pattern: i32) -> Result<(), Failure> {
    connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, value)?;
    connection.set_limit(Limit::SQLITE_LIMIT_LIKE_PATTERN_LENGTH, pattern)?;
    Ok(())
}

/// How long the one may be if the other has so many bytes.
fn beside(bytes: i32) -> i32 {
    i32::try_from(PRODUCT_MAX / i64::from(bytes.max(1))).unwrap_or(i32::MAX)
}

/// SQLite's own limit.
pub(crate) const VALUE_BYTES_MAX: i32 = 1_000_000_000;
/// The most that the product of both lengths may be: at 5 ns for each comparison, as measured,
/// twelve seconds' work, and only for texts that are made for it. With less, the longest pattern
/// that SQLite allows could not be a value itself.
const PRODUCT_MAX: i64 = 50_000 * 50_000;
