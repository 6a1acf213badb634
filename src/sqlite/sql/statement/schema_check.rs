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
    /// The last request of the open transaction that has passed the limit on the schema's size,
    /// and how often it has.
    refusals: (usize, u32),
}

impl SchemaCheck {
    /// Fails once `request` has passed the limit a few times. Each attempt loads the whole schema.
    pub(super) fn admit_growth(&self, request: usize) -> Result<(), SchemaTooLarge> {
        let (last, count) = self.refusals;
        if last == request && count >= REFUSALS_MAX {
            return Err(SchemaTooLarge);
        }
        Ok(())
    }

    pub(super) fn note_refusal(&mut self, request: usize) {
        let (last, count) = self.refusals;
        self.refusals = (request, if last == request { count + 1 } else { 1 });
    }

    /// Notes a statement that may have made the schema smaller.
    pub(super) fn forget_refusals(&mut self) {
        self.refusals = (0, 0);
    }
}

const REFUSALS_MAX: u32 = 3;

/// Loads the schema as a new connection would. A write transaction must be open.
pub(super) fn load(connection: &Connection, control: &mut Control) -> Result<(), Failure> {
    control.expire_schema(connection)?;
    control.refresh_schema().map_err(unloadable)
}

/// The rowid of the newest definition, unless SQLite may give the next one a lower rowid.
pub(super) fn last_definition(connection: &Connection) -> Option<i64> {
    let last = strings(connection, "SELECT max(rowid) FROM main.sqlite_schema", &[]);
    let last = last.ok()?.pop()?.parse().ok();
    last.filter(|last| *last < i64::MAX / 2)
}

/// Rejects a definition that only a statement with a higher limit on values can write or read.
/// Those up to the rowid `checked` have not changed.
pub(super) fn check_lengths(
    connection: &Connection,
    limits: &Limits,
    checked: Option<i64>,
) -> Result<(), Failure> {
    let bytes_max = limits.value_bytes_max;
    let first = checked.map_or(i64::MIN, |checked| checked + 1);
    let query = format!(
        "SELECT 1 FROM main.sqlite_schema WHERE rowid >= {first} \
         AND octet_length(sql) > {bytes_max}"
    );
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
