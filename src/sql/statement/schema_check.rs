//! The executor's checks that a client leaves a schema that every connection can load.
//!
//! Loading takes time in proportion to the whole schema, so it is tried once per transaction, and
//! only after a DROP or an ALTER. CREATE needs no such check. SQLite parses the new definition
//! against the older ones, which is the last step of loading, unless the limits were raised for it.

use rusqlite::{Connection, ffi};

use super::Executor;
use crate::authorizer::Mode;
use crate::failure::Failure;
use crate::schema::strings;
use crate::schema_size::{self, SchemaTooLarge};
use crate::shadow_dependents;

impl Executor {
    /// Lets the authorizer protect the shadow tables of the current schema.
    pub(crate) fn update_protection(&mut self, connection: &Connection) -> Result<(), Failure> {
        if self.protection.update(connection, &self.guard)? {
            self.cache.clear();
        }
        Ok(())
    }

    /// Checks the schema that the last statement has left, unless that can wait for the commit.
    /// `growth` is that statement, if it is a CREATE or an ALTER.
    pub(super) fn check_schema(
        &mut self,
        connection: &Connection,
        growth: Option<&str>,
        commits_alone: bool,
    ) -> Result<(), Failure> {
        if let Some(limits) = self.default_limits {
            limits.set_all(connection)?;
            let loaded = self.load_schema(connection);
            limits.for_many_arguments(connection).and(loaded)?;
        } else if self.has_used_longer_values || (commits_alone && self.is_schema_unchecked) {
            self.load_schema(connection)?;
        }
        if let Some(sql) = growth {
            schema_size::check(connection)?;
            shadow_dependents::check_after(connection, "main", sql)?;
        }
        Ok(())
    }

    /// Fails if the transaction must not commit. A batch then runs its requests one by one.
    pub(super) fn check_schema_before_commit(
        &mut self,
        connection: &Connection,
    ) -> Result<(), Failure> {
        if !self.is_schema_unchecked {
            return Ok(());
        }
        self.settings.reset_like(connection)?;
        self.load_schema(connection)
    }

    /// Loads the schema as a new connection would. A write transaction must be open.
    fn load_schema(&mut self, connection: &Connection) -> Result<(), Failure> {
        self.guard.set_mode(Mode::Server);
        let version = strings(connection, "PRAGMA main.schema_version", &[])?.concat();
        // Any assignment makes the next statement load the schema. Unlike `writable_schema=RESET`,
        // it does not make SQLite forget that a rollback must discard the schema again.
        connection.execute_batch(&format!("PRAGMA main.schema_version={version}"))?;
        self.control.refresh_schema().map_err(unloadable)
    }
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
