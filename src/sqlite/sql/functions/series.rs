//! The table-valued function `generate_series(start, stop, step)`, which behaves like the one in
//! SQLite's shell (SQLite: "The generate_series Table-Valued Function").

use std::ffi::c_int;

use rusqlite::types::ValueRef;
use rusqlite::vtab::{IndexConstraintOp, IndexInfo};
use rusqlite::{Connection, ffi};

use crate::failure::Failure;
use crate::raw::{Scan, TableFunction, plan_arguments, take_arguments};
use crate::values::Value;

pub(super) const FUNCTION: TableFunction = TableFunction {
    name: "generate_series",
    declaration: c"CREATE TABLE x(value, start HIDDEN, stop HIDDEN, step HIDDEN)",
    plan,
    call,
};

// The bits of a plan. The first three stand for the arguments. The values of the bounds follow
// those of the arguments, in this order.
const START: c_int = 1;
const STOP: c_int = 1 << 1;
const STEP: c_int = 1 << 2;
const EQUAL: c_int = 1 << 3;
const AT_LEAST: c_int = 1 << 4;
const ABOVE: c_int = 1 << 5;
const AT_MOST: c_int = 1 << 6;
const BELOW: c_int = 1 << 7;
const ASCENDING: c_int = 1 << 8;
const DESCENDING: c_int = 1 << 9;

const LOWER_BOUNDS: c_int = EQUAL | AT_LEAST | ABOVE;
const UPPER_BOUNDS: c_int = EQUAL | AT_MOST | BELOW;

/// Narrows the series by the conditions on `value`, without which it might not end for hours.
fn plan(index: &mut IndexInfo) -> Result<Option<c_int>, Failure> {
    let Some(mut plan) = plan_arguments(index) else {
        return Ok(None);
    };
    // The columns up to 0 are the rowid and `value`, which are equal.
    let constraints = index.constraints().enumerate();
    let bounds: Vec<_> = constraints
        .filter(|(_, constraint)| constraint.column() <= 0)
        .map(|(position, it)| (position, bound_of(&it.operator()), it.is_usable()))
        .collect();
    for kinds in [EQUAL, AT_LEAST | ABOVE, AT_MOST | BELOW] {
        let mut usable = bounds.iter().filter(|(_, _, is_usable)| *is_usable);
        if let Some(&(position, bound, _)) = usable.rfind(|(_, bound, _)| bound & kinds != 0)
            && plan & EQUAL == 0
        {
            plan |= bound;
            let mut usage = index.constraint_usage(position);
            usage.set_argv_index(plan.count_ones().cast_signed());
            usage.set_omit(true);
        }
    }
    if plan & (START | LOWER_BOUNDS) == 0 {
        // Another order of the joins may provide a lower bound.
        if bounds.iter().any(|(_, bound, _)| bound & LOWER_BOUNDS != 0) {
            return Ok(None);
        }
        let message = "first argument to \"generate_series()\" missing or unusable";
        return Err(Failure::new(ffi::SQLITE_ERROR, message));
    }
    // With SQLite's estimates, joins have the same order.
    if plan & (START | STOP) != START | STOP {
        index.set_estimated_rows(i32::MAX.into());
        return Ok(Some(plan));
    }
    index.set_estimated_cost(if plan & STEP == 0 { 2.0 } else { 1.0 });
    index.set_estimated_rows(1000);
    let order = index.order_bys().next().filter(|term| term.column() == 0);
    if let Some(is_descending) = order.map(|term| term.is_order_by_desc()) {
        plan |= if is_descending { DESCENDING } else { ASCENDING };
        index.set_order_by_consumed(true);
    }
    Ok(Some(plan))
}

/// The bit for a condition, or 0 if it is no bound.
fn bound_of(operator: &IndexConstraintOp) -> c_int {
    match operator {
        IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_EQ
        | IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_IS => EQUAL,
        IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_GE => AT_LEAST,
        IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_GT => ABOVE,
        IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_LE => AT_MOST,
        IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_LT => BELOW,
        _ => 0,
    }
}

fn call(
    connection: &Connection,
    plan: c_int,
    mut values: &[ValueRef<'_>],
) -> Result<Scan, Failure> {
    if values.contains(&ValueRef::Null) {
        return Ok(Scan::empty());
    }
    let given = take_arguments(plan, &mut values);
    let [start, stop, step] = given.map(|it| it.map(|it| integer(connection, it)).transpose());
    // A bound takes the place of a missing argument, unless the series has a step.
    let replaces = |bounds| plan & STEP == 0 && plan & bounds != 0;
    let start = start?.unwrap_or(if replaces(LOWER_BOUNDS) { i64::MIN } else { 0 });
    let usual_stop = u32::MAX.into();
    let stop = stop?.unwrap_or(if replaces(UPPER_BOUNDS) {
        i64::MAX
    } else {
        usual_stop
    });
    let step = step?.filter(|step| *step != 0).unwrap_or(1);

    let (mut lowest, mut highest) = (i128::MIN, i128::MAX);
    let bounds = [EQUAL, AT_LEAST, ABOVE, AT_MOST, BELOW].into_iter();
    for (bound, &value) in bounds.filter(|bound| plan & bound != 0).zip(values) {
        let (floor, ceiling) = neighbours(value);
        match bound {
            AT_LEAST => lowest = ceiling,
            ABOVE => lowest = floor + 1,
            AT_MOST => highest = floor,
            BELOW => highest = ceiling - 1,
            _ => (lowest, highest) = (ceiling, floor),
        }
    }
    let is_descending = plan & DESCENDING != 0 || (plan & ASCENDING == 0 && step < 0);
    let mut series = Series::new([start, stop, step], lowest, highest);
    Ok(Scan {
        arguments: [start, stop, step].map(Value::Integer),
        rows: Box::new(move || Ok(series.take(is_descending).map(Value::Integer))),
    })
}

/// The remaining values of a series. They are wider than a value, so nothing overflows.
struct Series {
    lowest: i128,
    highest: i128,
    distance: i128,
}

impl Series {
    /// The part of a series that lies between two bounds, inclusive.
    fn new(arguments: [i64; 3], lowest: i128, highest: i128) -> Self {
        let [start, stop, step] = arguments.map(i128::from);
        let (from, to) = if step > 0 {
            (start, stop)
        } else {
            (stop, start)
        };
        let (lowest, highest) = (lowest.max(from), highest.min(to));
        let distance = step.abs();
        Self {
            lowest: lowest + (start - lowest).rem_euclid(distance),
            highest: highest - (highest - start).rem_euclid(distance),
            distance,
        }
    }

    fn take(&mut self, is_descending: bool) -> Option<i64> {
        if self.lowest > self.highest {
            return None;
        }
        let (end, step) = if is_descending {
            (&mut self.highest, -self.distance)
        } else {
            (&mut self.lowest, self.distance)
        };
        let value = std::mem::replace(end, *end + step);
        Some(i64::try_from(value).expect("the value lies between two arguments"))
    }
}

/// Converts a value as `CAST(value AS INTEGER)` does.
#[expect(clippy::cast_possible_truncation, reason = "SQLite saturates alike")]
fn integer(connection: &Connection, value: ValueRef<'_>) -> Result<i64, Failure> {
    Ok(match value {
        ValueRef::Integer(integer) => integer,
        ValueRef::Real(real) => real as i64,
        _ => {
            let cast = "SELECT CAST(? AS INTEGER)";
            connection.query_row(cast, [value], |row| row.get(0))?
        }
    })
}

/// The nearest integers at or below a bound, and at or above it.
#[expect(clippy::cast_possible_truncation, reason = "the reals are integers")]
fn neighbours(value: ValueRef<'_>) -> (i128, i128) {
    let real = match value {
        ValueRef::Integer(integer) => return (integer.into(), integer.into()),
        ValueRef::Real(real) => real.clamp(-BEYOND_INTEGERS, BEYOND_INTEGERS),
        // The column has no affinity, so a text or a BLOB sorts after all of its values.
        _ => BEYOND_INTEGERS,
    };
    (real.floor() as i128, real.ceil() as i128)
}

/// Larger than any 64-bit integer.
const BEYOND_INTEGERS: f64 = 1e20;
