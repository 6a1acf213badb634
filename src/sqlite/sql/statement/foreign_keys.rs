//! Runs statements under the rules of [`crate::schema::dropped_tables`].

use std::sync::atomic::Ordering;

use rusqlite::Connection;

use super::{Executor, Scope};
use crate::failure::Failure;
use crate::guard::authorizer::Mode;
use crate::schema::dropped_tables::Unenforced;
use crate::text::tokens::Keyword;
use crate::values::RequestKind;

impl Executor {
    /// Calls `work`, which compiles and runs the first statement of `sql`.
    pub(super) fn with_foreign_keys<T>(
        &mut self,
        connection: &Connection,
        (keyword, sql): (Keyword, &str),
        scope: Scope,
        work: impl FnOnce(&mut Self) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        if !self.settings.foreign_keys || scope.kind == RequestKind::Query {
            return work(self);
        }
        let is_protected = |executor: &Self| scope.is_transaction || executor.transaction.is_open();
        let unenforced = (keyword == Keyword::Define).then(|| Unenforced::of(sql));
        let unenforced = unenforced.flatten();
        if let Some(unenforced) = &unenforced {
            if is_protected(self) {
                // Only statements that run on behalf of a client can be cancelled.
                self.guard.set_running(Mode::Write);
                let noted = self.note_unenforced(connection, unenforced);
                self.guard.set_mode(Mode::Server);
                noted?;
            }
            self.settings.enforce_foreign_keys(connection, false)?;
        }
        let is_sampled = is_protected(self) && self.transaction.deferred_keys.is_some();
        if is_sampled && keyword.may_change_rows() {
            // Each sample expires the cached statements, so the authorizer sees this one.
            self.guard.record_written_tables();
        }
        let result = work(self);
        if unenforced.is_some() {
            self.settings.enforce_foreign_keys(connection, true)?;
        }
        if !is_sampled {
            return result;
        }
        let written = self.guard.take_written_tables();
        // A query changes nothing, and resetting the count would abort it if it is suspended.
        if (keyword.is_control() || !self.was_read)
            && is_protected(self)
            && !connection.is_autocommit()
            && let Some(keys) = &mut self.transaction.deferred_keys
        {
            // The next statement sets the mode that it needs.
            self.guard.set_mode(Mode::Server);
            keys.sample(connection, written)?;
        }
        result
    }

    /// Replaces SQLite's count of deferred violations, before a statement that would make it wrong.
    fn note_unenforced(
        &mut self,
        connection: &Connection,
        statement: &Unenforced,
    ) -> Result<(), Failure> {
        let keys = &mut self.transaction.deferred_keys;
        let has_temp = self.guard.has_used_temp.load(Ordering::Relaxed);
        if keys.is_none() && !statement.affects_keys(connection, has_temp)? {
            return Ok(());
        }
        let keys = keys.get_or_insert_default();
        match statement {
            Unenforced::Drop(table) => {
                keys.before_drop(connection, self.page_check.as_ref(), table)
            }
            Unenforced::Rename(..) => Ok(()),
        }
    }
}
