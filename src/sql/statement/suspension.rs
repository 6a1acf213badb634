//! Continues a query that was suspended after a page of rows.

use std::time::Instant;

use rusqlite::{Connection, ffi};

use super::Executor;
use crate::authorizer::Mode;
use crate::failure::Failure;
use crate::result_rows::{self, RowFormat};
use crate::result_space::ResultSpace;
use crate::values::{Outcome, RequestKind};

impl Executor {
    /// Returns whether a query has more rows.
    pub(crate) fn is_suspended(&self) -> bool {
        self.suspended.is_some()
    }

    /// Discards the remaining rows of the suspended query, if any.
    pub(crate) fn discard_suspended(&mut self) {
        self.suspended = None;
    }

    /// Returns the next page of the suspended query.
    pub(crate) fn resume(
        &mut self,
        connection: &Connection,
        page_bytes: usize,
        space: &mut ResultSpace,
    ) -> Result<Outcome, Failure> {
        let closed = || Failure::new(ffi::SQLITE_ABORT, "the cursor has been closed");
        let mut prepared = self.suspended.take().ok_or_else(closed)?;
        let started = Instant::now();
        self.guard.run_time.lock().continue_previous();
        self.guard.start(None);
        self.guard.set_running(Mode::Read);
        self.counters.publish(connection);
        let result = result_rows::run(&mut prepared, RowFormat::Paged { page_bytes }, space);
        self.guard.stop();
        self.guard.set_mode(Mode::Server);
        let result =
            result.map_err(|it| self.translate_error(connection, it, RequestKind::Query))?;
        self.suspended = prepared.is_suspended().then_some(prepared);
        let elapsed = started.elapsed();
        Ok(Outcome { result, elapsed })
    }
}
