//! A time limit for the server's own reads of the schema, which no client can cancel.
//!
//! A mount can submit a schema that never ends (`pages/vfs/unreadable_schema.rs`). Reading it must
//! not occupy the writer for good, because the load that replaces the database needs the writer.

use std::time::{Duration, Instant};

use rusqlite::ffi;

use crate::failure::Failure;

/// Many times what the largest permitted schema takes.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Times one read of the schema.
#[derive(Debug, Default)]
pub(crate) struct SchemaTimer {
    started: Option<Instant>,
}

impl SchemaTimer {
    /// The progress handler. Its first call starts the timer, so a short statement is never
    /// interrupted, however long it has waited for the disk.
    pub(crate) fn has_expired(&mut self) -> bool {
        self.started.get_or_insert_with(Instant::now).elapsed() >= TIMEOUT
    }

    /// Reports a read that the timer has interrupted like any other unreadable schema.
    pub(crate) fn explain(mut self, failure: Failure) -> Failure {
        if failure.code != ffi::SQLITE_INTERRUPT || !self.has_expired() {
            return failure;
        }
        let message = format!("reading the schema took more than {TIMEOUT:?}; it may be malformed");
        Failure::new(ffi::SQLITE_CORRUPT, message)
    }
}
