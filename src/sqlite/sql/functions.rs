//! Replacements for SQLite functions whose running time is quadratic in their arguments.
//!
//! A function call is a single VDBE instruction and cannot be interrupted: `instr` on two 32 MiB
//! strings takes hours. The replacements reject calls that would take more than a few seconds, and
//! pass the others on to SQLite's implementation. SQLite calls the progress handler only in loops,
//! and a statement can make thousands of calls without looping, so the replacements also check for
//! timeout and cancellation.

pub(crate) mod builtins;
mod cost;
pub(crate) mod data_version;
pub(crate) mod extensions;
pub(crate) mod like;
mod regexp;
mod series;
pub(crate) mod snippet;
pub(crate) mod vector;

use std::ffi::CStr;
use std::sync::Arc;

use rusqlite::types::ValueRef;
use rusqlite::{Connection, ffi};
use wallaby_mutants::Bug;

use crate::failure::Failure;
use crate::guard::authorizer::Guard;
use crate::raw;

/// The cost model of a replaced function.
#[derive(Debug)]
struct SlowFunction {
    name: &'static CStr,
    arguments: u8,
    growth: Growth,
    /// The maximum cost of a call: a few seconds, by measurement.
    work_max: u64,
}

/// The maximum size of a polygon in a comparison.
pub(crate) const POLYGON_BYTES_MAX: i32 = 128 << 10;

/// How the cost of a call depends on its first two arguments.
#[derive(Clone, Copy, Debug)]
enum Growth {
    /// At most the product of their lengths. The function gives a closer estimate.
    Product(fn(&[u8], &[u8]) -> u64),
    SquareOfSum,
    Patch,
}

const fn slow(name: &'static CStr, arguments: u8, growth: Growth, work_max: u64) -> SlowFunction {
    SlowFunction {
        name,
        arguments,
        growth,
        work_max,
    }
}

/// A polygon comparison examines all edges of both polygons together. The maximum cost is the
/// square of twice [`POLYGON_BYTES_MAX`].
const fn geometric(name: &'static CStr) -> SlowFunction {
    slow(name, 2, Growth::SquareOfSum, 1 << 36)
}

/// [`like`] and [`regexp`] need no such limit, because they can be interrupted during a call.
static SLOW_FUNCTIONS: [SlowFunction; 10] = [
    geometric(c"geopoly_overlap"),
    geometric(c"geopoly_within"),
    slow(c"instr", 2, Growth::Product(cost::of_search), 1 << 36),
    slow(c"replace", 3, Growth::Product(cost::of_search), 1 << 36),
    slow(c"trim", 2, Growth::Product(cost::of_trim), 1 << 28),
    slow(c"ltrim", 2, Growth::Product(cost::of_trim), 1 << 28),
    slow(c"rtrim", 2, Growth::Product(cost::of_trim), 1 << 28),
    slow(c"unhex", 2, Growth::Product(cost::of_unhex), 1 << 28),
    slow(c"jsonb_patch", 2, Growth::Patch, 1 << 34),
    slow(c"json_patch", 2, Growth::Patch, 1 << 34),
];

impl SlowFunction {
    /// Fails if a call that begins with these arguments is too expensive, or if the statement must
    /// be interrupted.
    fn check_cost(&self, arguments: [ValueRef<'_>; 2], guard: &Guard) -> Result<(), Failure> {
        let bytes = arguments.map(|value| value.as_bytes().unwrap_or_default());
        let [first, second] = bytes.map(|bytes| bytes.len() as u64);
        let work = match self.growth {
            Growth::Product(_) => first * second,
            Growth::SquareOfSum => (first + second).saturating_pow(2),
            Growth::Patch => (first + second) * second,
        };
        let estimate = || match self.growth {
            Growth::Product(estimate) => Some(estimate(bytes[0], bytes[1])),
            Growth::SquareOfSum => None,
            Growth::Patch => patch_cost(arguments),
        };
        if work > self.work_max && estimate().is_none_or(|work| work > self.work_max) {
            let name = self.name.to_string_lossy();
            let message = format!(
                "{name}() would take too long on values of this size: \
                use shorter values, or compute the result in the application"
            );
            return Err(over_limit(message));
        }
        // Skip the interrupt check for cheap calls.
        if work > self.work_max >> 10 && guard.interrupts() {
            return Err(interrupted());
        }
        Ok(())
    }
}

/// SQLite converts the documents, so that no dialect of JSON can hide a member.
fn patch_cost(arguments: [ValueRef<'_>; 2]) -> Option<u64> {
    let connection = Connection::open_in_memory().ok()?;
    let sql = "SELECT jsonb(ifnull(?, 0)), jsonb(ifnull(?, 0))";
    let cost = connection.query_row(sql, arguments, |row| {
        Ok(cost::of_patch(
            row.get_ref(0)?.as_blob()?,
            row.get_ref(1)?.as_blob()?,
        ))
    });
    match cost.map_err(Failure::from) {
        // The call itself reports malformed JSON at once.
        Err(failure) if failure.is_sql_error() => Some(0),
        cost => cost.ok()?,
    }
}

/// Whether the cost of a function is the product of its argument count and a value's length.
pub(crate) fn can_be_wide(name: &[u8]) -> bool {
    let is_any = |name: &[u8], names: &[&str]| {
        names
            .iter()
            .any(|known| name.eq_ignore_ascii_case(known.as_bytes()))
    };
    match name.iter().position(|byte| *byte == b'_') {
        Some(at) => {
            is_any(&name[..at], &["json", "jsonb"])
                && is_any(
                    &name[at + 1..],
                    &[
                        "array_insert",
                        "extract",
                        "insert",
                        "remove",
                        "replace",
                        "set",
                    ],
                )
        }
        None => is_any(name, &["char", "format", "max", "min", "printf"]),
    }
}

/// Returns whether the named function compares two polygons.
pub(crate) fn compares_polygons(name: Option<&[u8]>) -> bool {
    let is_square = |slow: &&SlowFunction| matches!(slow.growth, Growth::SquareOfSum);
    let mut names = SLOW_FUNCTIONS
        .iter()
        .filter(is_square)
        .map(|slow| slow.name);
    names.any(|slow| Some(slow.to_bytes()) == name)
}

/// The error of a call that exceeds a limit. Its code makes SQLite roll back a write. With
/// `SQLITE_ERROR`, a write that fails in the expression of an index could stop between two indexes.
fn over_limit(message: String) -> Failure {
    if wallaby_mutants::is(Bug::LimitKeepsHalfWrite) {
        return Failure::new(ffi::SQLITE_ERROR, message);
    }
    Failure::new(ffi::SQLITE_TOOBIG, message)
}

fn interrupted() -> Failure {
    Failure::new(ffi::SQLITE_INTERRUPT, "interrupted")
}

/// Installs the replacement functions on a connection.
///
/// # Errors
///
/// SQLite is out of memory.
pub(crate) fn install(connection: &Connection, guard: &Arc<Guard>) -> Result<(), Failure> {
    for slow in &SLOW_FUNCTIONS {
        let guard = Arc::clone(guard);
        let check = move |arguments: [ValueRef<'_>; 2]| slow.check_cost(arguments, &guard);
        raw::wrap_function(connection, slow.name, slow.arguments, Box::new(check))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
