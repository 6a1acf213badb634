//! The executor's checks that a client leaves a schema that every connection can load.
//!
//! Loading takes time in proportion to the whole schema, so it is tried once per transaction, and
//! only after a DROP or an ALTER. CREATE needs no such check. SQLite parses the new definition
//! against the older ones, which is the last step of loading.

use rusqlite::{Connection, ffi};

use crate::failure::Failure;
use crate::guard::limits::Limits;
use crate::schema::schema_size::SchemaTooLarge;
use crate::schema::strings;
use crate::statement::control::Control;

/// Whether the schema has to be loaded.
#[derive(Debug, Default)]
pub(super) struct SchemaCheck {
    /// Whether it must be loaded before the open transaction commits.
    pub(super) is_due: bool,
}

/// Loads the schema as a new connection would. A write transaction must be open.
pub(super) fn load(connection: &Connection, control: &mut Control) -> Result<(), Failure> {
    control.expire_schema(connection)?;
    control.refresh_schema().map_err(unloadable)
}

/// Rejects a definition that only a statement with a higher limit on values can write or read.
pub(super) fn check_lengths(connection: &Connection, limits: &Limits) -> Result<(), Failure> {
    let bytes_max = limits.value_bytes_max;
    let query = format!("SELECT 1 FROM main.sqlite_schema WHERE octet_length(sql) > {bytes_max}");
    if strings(connection, &query, &[])?.is_empty() {
        return Ok(());
    }
    let message = format!("a definition has more than {bytes_max} bytes");
    Err(unloadable(Failure::new(ffi::SQLITE_TOOBIG, message)))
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
