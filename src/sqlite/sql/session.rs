//! Sessions: client connections whose pragmas, counters and transaction outlast a request.
//!
//! A session owns no SQLite connection while it has no transaction. Its state is a small value that
//! travels with each request, and is applied to whichever connection runs the next steps.

pub(crate) mod control;
mod plain_insert;
mod pragmas;
pub(crate) mod progress;
pub(crate) mod replay;
mod rowid;
pub(crate) mod run;
pub(crate) mod step;
