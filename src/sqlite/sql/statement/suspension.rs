//! Continues a query that was suspended after a page of rows.

use std::time::Instant;

use rusqlite::{Connection, ffi};

use super::Executor;
use crate::failure::Failure;
use crate::guard::authorizer::Mode;
use crate::results::reply::Outcome;
use crate::results::result_rows::{self, RowFormat};
use crate::results::result_space::ResultSpace;
use crate::values::RequestKind;

/// Returns the next page of the suspended query.
pub(crate) fn resume(
    executor: &mut Executor,
    connection: &Connection,
    page_bytes: usize,
    space: &mut ResultSpace,
) -> Result<Outcome, Failure> {
    let closed = || Failure::new(ffi::SQLITE_ABORT, "the cursor has been closed");
    let (mut prepared, value_limit) = executor.suspended.take().ok_or_else(closed)?;
    let started = Instant::now();
    executor.guard.run_time.lock().continue_previous();
    executor.guard.start(&prepared.sql(), None);
    executor.guard.set_running(Mode::Read);
    executor.counters.publish(connection);
    let result = value_limit.apply(connection, &executor.limits, || {
        result_rows::run(&mut prepared, RowFormat::Paged { page_bytes }, space)
    });
    executor.guard.stop();
    executor.guard.set_mode(Mode::Server);
    let elapsed = started.elapsed();
    executor
        .meter
        .count(prepared.take_scan_steps(), result.as_ref().ok(), None);
    executor.meter.finish_page(elapsed, result.is_err());
    let result =
        result.map_err(|error| executor.translate_error(connection, error, RequestKind::Query))?;
    executor.suspended = prepared.is_suspended().then_some((prepared, value_limit));
    Ok(Outcome { result, elapsed })
}
