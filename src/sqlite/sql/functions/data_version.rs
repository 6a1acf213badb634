//! The table `pragma_data_version`, from which `PRAGMA data_version` reads too.
//!
//! SQLite's own value is a counter of each connection, and a client's requests run on many. This
//! one is the log index of the last commit, which is the same on every connection of every node.

use std::ffi::{CStr, c_int};
use std::sync::atomic::Ordering;

use rusqlite::Connection;
use rusqlite::types::ValueRef;

use crate::failure::Failure;
use crate::raw::{self, Scan, TableFunction};
use crate::values::Value;

/// Runs in place of the pragma.
pub(crate) const QUERY: &CStr = c"SELECT data_version FROM pragma_data_version()";

pub(crate) const FUNCTION: TableFunction = TableFunction {
    name: "pragma_data_version",
    declaration: c"CREATE TABLE x(data_version)",
    plan: |_| Ok(Some(0)),
    call,
};

fn call(connection: &Connection, _: c_int, _: &[ValueRef<'_>]) -> Result<Scan, Failure> {
    let index = raw::guard_of(connection).map(|guard| guard.data_version.load(Ordering::Relaxed));
    let mut row = index.map(|index| Value::Integer(index.cast_signed()));
    Ok(Scan {
        rows: Box::new(move || Ok(row.take())),
        ..Scan::empty()
    })
}
