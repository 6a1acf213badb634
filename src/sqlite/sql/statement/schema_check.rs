//! The executor's checks that a client leaves a schema that every connection can load.
//!
//! Loading takes time in proportion to the whole schema, so it is tried once per transaction, and
//! only after a DROP or an ALTER. CREATE needs no such check. SQLite parses the new definition
//! against the older ones, which is the last step of loading, unless the limits were raised for it.

use rusqlite::{Connection, ffi};

use crate::failure::Failure;
use crate::schema::schema_size::SchemaTooLarge;
use crate::statement::control::Control;

/// The reasons why the schema has to be loaded.
#[derive(Debug, Default)]
pub(super) struct SchemaCheck {
    /// Whether it must be loaded before the open transaction commits.
    pub(super) is_due: bool,
    /// Whether a statement was retried with a higher limit on values since the flag was cleared.
    pub(super) has_used_longer_values: bool,
}

/// Loads the schema as a new connection would. A write transaction must be open.
pub(super) fn load(connection: &Connection, control: &mut Control) -> Result<(), Failure> {
    control.expire_schema(connection)?;
    control.refresh_schema().map_err(unloadable)
}

fn unloadable(failure: Failure) -> Failure {
    match failure.code & 0xff {
        ffi::SQLITE_NOMEM => SchemaTooLarge.into(),
        ffi::SQLITE_CORRUPT | ffi::SQLITE_ERROR | ffi::SQLITE_TOOBIG => {
            let message = format!(
                "the change was rolled back, because a new connection could not load the schema \
                 that it leaves ({failure}); change or drop the definition of that object"
            );
            Failure::new(ffi::SQLITE_ERROR, message)
        }
        _ => failure,
    }
}
