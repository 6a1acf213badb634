//! The executor's calls to change capture, and its checks and records of schema changes.

use std::sync::atomic::Ordering;

use rusqlite::{Connection, ffi};

use super::schema_check::{self, SchemaCheck};
use super::{Executor, Scope, SubStatement};
use crate::failure::{Failure, NO_SPACE};
use crate::guard::authorizer::Mode;
use crate::raw::Prepared;
use crate::results::reply::StatementResult;
use crate::results::result_space::ResultSpace;
use crate::schema::strings;
use crate::schema::{schema_size, shadow_dependents};
use crate::statement::control::ParsedSchema;
use crate::statement::vacuum;
use crate::text::tokens::{Keyword, Token, Tokens};
use crate::values::{RequestKind, Statement};

impl Executor {
    /// Discards a parsed schema that may be wrong, and applies the current capture setting. No
    /// transaction may be open.
    pub(crate) fn prepare_write(&mut self, connection: &Connection) -> Result<(), Failure> {
        if wallaby_pages::take_dropped(connection) {
            self.control.parsed_schema = ParsedSchema::Changed;
        }
        if self.control.parsed_schema != ParsedSchema::Committed
            || self.guard.has_tainted_schema.load(Ordering::Relaxed)
        {
            self.forget_schema(connection)?;
        }
        self.may_abort = super::MayAbort::Never;
        self.guard.set_mode(Mode::Server);
        self.protection.begin();
        self.schema_check = SchemaCheck::default();
        let configure = || self.tracker.configure(connection, &mut self.cache);
        self.guard.reading_schema(configure)
    }

    /// Begins a transaction of the writer, and the recording of its changes.
    pub(crate) fn begin_write(&mut self, connection: &Connection) -> Result<(), Failure> {
        self.begin_captured(connection).or_else(|failure| {
            let schema = self.control.refresh_schema();
            if !schema.is_err_and(|error| error.code & 0xff == ffi::SQLITE_CORRUPT) {
                return Err(failure);
            }
            // Settings must commit although the schema is unreadable. Such a commit is a reset.
            self.tracker.discard();
            self.control.begin_immediate()
        })
    }

    fn begin_captured(&mut self, connection: &Connection) -> Result<(), Failure> {
        self.prepare_write(connection)?;
        self.control.begin_immediate()?;
        let begun = self.guard.reading_schema(|| self.tracker.begin(connection));
        begun.inspect_err(|_| {
            // If the rollback fails, the next BEGIN also fails and reports the error.
            let _ = self.control.rollback();
        })
    }

    /// Commits a transaction of the writer. The commit gate takes its changes.
    pub(crate) fn commit_write(&mut self, connection: &Connection) -> Result<(), Failure> {
        let mut commit = || {
            self.tracker.check()?;
            // If this fails, a batch runs its requests one by one.
            if self.schema_check.is_due {
                self.settings.set_like(connection, false)?;
                schema_check::load(connection, &mut self.control)?;
            }
            // The setting is replicated only with a page.
            if self.settings.secure_delete_set.is_changing() {
                self.control.touch(connection)?;
            }
            let has_changed_statistics = &self.guard.has_changed_statistics;
            if has_changed_statistics.load(Ordering::Relaxed) {
                self.control.publish_statistics(connection)?;
            }
            self.control.commit()?;
            has_changed_statistics.store(false, Ordering::Relaxed);
            if self.tracker.has_changes() {
                self.control.begin_immediate()?;
                self.control.touch(connection)?;
                self.control.commit()?;
            }
            Ok(())
        };
        let committed = commit();
        self.tracker.discard();
        committed
    }

    /// Runs one statement of a text, and records it if it changes the main schema.
    pub(super) fn run_tracked(
        &mut self,
        connection: &Connection,
        prepared: &mut Prepared,
        single: SubStatement,
        text: (&Statement, Scope),
        space: &mut ResultSpace,
    ) -> Result<StatementResult, Failure> {
        if !single.keyword.is_definition() {
            return self.run_captured(connection, prepared, single, text, space);
        }
        let before = self.schema_version(connection);
        let sql = prepared.sql();
        let verb = Tokens::new(&sql).find(|token| *token != Token::Symbol(b';'));
        let is_verb = |word| verb.is_some_and(|verb| verb.is_word(word));
        let is_create = is_verb("CREATE");
        let is_checked = text.1.kind != RequestKind::Query && (is_create || is_verb("ALTER"));
        self.guard.protection.lock().check_definition(&sql)?;
        let is_temporary = |token: Token<'_>| token.is_word("TEMP") || token.is_word("TEMPORARY");
        if is_create && !Tokens::new(&sql).nth(1).is_some_and(is_temporary) {
            let request = self.control.schema_log.request;
            self.schema_check.admit_growth(request)?;
        }
        let counters = self.counters.current();
        let last = (is_checked && is_create).then(|| schema_check::last_definition(connection));
        if is_checked {
            self.control.open_savepoint()?;
        }
        let result = self.run_captured(connection, prepared, single, text, space);
        self.protection.note_definition(single.keyword, is_create);
        let has_changed =
            result.is_ok() && (before.is_none() || self.schema_version(connection) != before);
        self.schema_check.is_due |= has_changed && !is_create;
        if is_checked && !connection.is_autocommit() {
            let mut checked = Ok(());
            if has_changed {
                checked = schema_check::check_lengths(connection, &self.limits, last.flatten())
                    .and_then(|()| self.check_growth(connection, &sql));
            }
            if single.keyword == Keyword::DefineVirtual {
                checked = checked.and_then(|()| self.control.sync_virtual_tables());
            }
            if result.is_ok() && self.protection.watches_temp() {
                checked =
                    checked.and_then(|()| shadow_dependents::check_after(connection, "temp", &sql));
            }
            if let Err(failure) = checked {
                // SQLite rolls back the whole transaction after some errors.
                if !connection.is_autocommit() {
                    self.control.undo_savepoint(connection)?;
                }
                self.counters.restore(counters);
                return Err(failure);
            }
            self.control.release_savepoint()?;
        }
        if has_changed && !is_create {
            self.schema_check.forget_refusals();
        }
        if has_changed {
            self.control.schema_log.record(&sql);
        }
        result
    }

    /// Checks the main schema after `sql`, which is a CREATE or an ALTER.
    fn check_growth(&mut self, connection: &Connection, sql: &str) -> Result<(), Failure> {
        let request = self.control.schema_log.request;
        let checked = schema_size::check_within(connection, &self.guard.heap);
        checked.inspect_err(|_| self.schema_check.note_refusal(request))?;
        let shadows = self.protection.main_shadows(connection, &self.guard)?;
        shadow_dependents::check_after_with(connection, "main", &shadows, sql)
    }

    /// SQLite's schema cookie, or `None` if it cannot be read.
    fn schema_version(&self, connection: &Connection) -> Option<String> {
        self.guard.set_mode(Mode::Server);
        let rows = strings(connection, "PRAGMA main.schema_version", &[]);
        rows.ok()?.pop()
    }

    /// Runs one statement of a text, and records the changes that the preupdate hook misses.
    fn run_captured(
        &mut self,
        connection: &Connection,
        prepared: &mut Prepared,
        single: SubStatement,
        text: (&Statement, Scope),
        space: &mut ResultSpace,
    ) -> Result<StatementResult, Failure> {
        if single.keyword == Keyword::Vacuum
            && !prepared.is_read_only()
            && connection.is_autocommit()
        {
            self.guard.set_mode(Mode::Server);
            vacuum::check_fits(connection)?;
        }
        if !self.tracker.is_active() || prepared.is_read_only() && single.keyword != Keyword::Pragma
        {
            return self.run_single(connection, prepared, single, text, space);
        }
        if !single.is_protected {
            self.tracker.divide();
        }
        self.guard.set_mode(Mode::Server);
        self.tracker.before_write(connection, single.keyword)?;
        let result = self.run_single(connection, prepared, single, text, space);
        self.guard.set_mode(Mode::Server);
        self.tracker.after_write(connection, prepared);
        result.map_err(|mut failure| {
            // Capture makes a DELETE journal every page, so the writer must retry it without.
            if failure.code == ffi::SQLITE_FULL
                && self.tracker.is_large_delete()
                && let Some(error) = wallaby_pages::take_temporary_file_error()
            {
                failure = Failure::new(NO_SPACE, error.to_string());
            }
            failure
        })
    }
}
