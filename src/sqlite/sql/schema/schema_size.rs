//! The memory of a parsed schema, of which every connection holds its own copy.
//!
//! The copies share SQLite's heap with the statements. The schema therefore cannot grow beyond a
//! share of the heap, and fewer queries run at a time as it approaches that size.

use rusqlite::{Connection, ffi};
use wallaby_pages::HeapAccount;

use crate::failure::Failure;
use crate::raw;
use crate::schema::prepare;

/// A statement or a load would leave a schema of more than [`schema_bytes_max`].
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error(
    "the schema would need more than {} KiB of memory in each connection; drop tables, indexes, \
     views or triggers, or raise --memory-limit on all nodes",
    schema_bytes_max() >> 10
)]
pub struct SchemaTooLarge;

impl From<SchemaTooLarge> for Failure {
    fn from(error: SchemaTooLarge) -> Self {
        Self::new(ffi::SQLITE_TOOBIG, error.to_string())
    }
}

/// The largest parsed schema that a statement or a load may leave, in bytes.
#[must_use]
pub fn schema_bytes_max() -> u64 {
    wallaby_pages::heap_bytes_max().map_or(u64::MAX, |heap_bytes| heap_bytes / SCHEMAS_PER_HEAP)
}

/// Fails if the schema of `connection` is too large.
pub(crate) fn check(connection: &Connection) -> Result<(), SchemaTooLarge> {
    parse(connection)?;
    measure(connection)
}

/// Like [`check`], for a connection whose memory is charged to `heap`. Measuring takes a pass over
/// the schema, which is needless while all that memory is far below the limit.
pub(crate) fn check_within(
    connection: &Connection,
    heap: &HeapAccount,
) -> Result<(), SchemaTooLarge> {
    parse(connection)?;
    match heap.bytes().checked_sub(raw::page_cache_bytes(connection)) {
        Some(bytes) if bytes < schema_bytes_max() / 2 => Ok(()),
        _ => measure(connection),
    }
}

fn parse(connection: &Connection) -> Result<(), SchemaTooLarge> {
    // SQLite parses the schema when a statement first needs it.
    match prepare(connection, "SELECT 0 FROM sqlite_schema") {
        Err(failure) if failure.code == ffi::SQLITE_NOMEM => Err(SchemaTooLarge),
        _ => Ok(()),
    }
}

fn measure(connection: &Connection) -> Result<(), SchemaTooLarge> {
    if raw::schema_bytes(connection) > schema_bytes_max() {
        return Err(SchemaTooLarge);
    }
    Ok(())
}

/// The copies of the writer, two queries and the idle transactions then take half of the heap.
const SCHEMAS_PER_HEAP: u64 = 16;
