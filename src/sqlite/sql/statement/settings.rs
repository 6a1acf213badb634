//! Applies per-request settings to a shared connection, and resets them afterwards.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use rusqlite::config::DbConfig;
use rusqlite::{Connection, ffi};

use crate::failure::Failure;
use crate::functions::like;
use crate::guard::authorizer::{FlagPragmas, Guard, Mode};
use crate::guard::pragmas::Flags;
use crate::raw;
use crate::session::progress::SessionState;
use crate::statement::secure_delete::SecureDelete;

/// The settings of one connection.
#[derive(Debug)]
pub(crate) struct Settings {
    guard: Arc<Guard>,
    /// Whether the connection currently enforces foreign keys.
    pub(crate) foreign_keys: bool,
    /// The setting with which a request of rqlite's API starts.
    foreign_keys_set: Arc<AtomicBool>,
    /// The index of the last commit that a new transaction sees.
    pub(crate) last_commit: Arc<AtomicU64>,
    has_strict_quotes: Cell<bool>,
    /// The database's `secure_delete`.
    pub(crate) secure_delete_set: Arc<SecureDelete>,
    /// The connection's, unless a client has assigned it since.
    secure_delete: u8,
}

/// The pragmas that a request of rqlite's API has set for itself.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestPragmas {
    flags: Flags,
    foreign_keys: bool,
}

impl Settings {
    /// Creates the settings for a connection that does not enforce foreign keys yet.
    pub(crate) fn new(guard: &Arc<Guard>, foreign_keys: &Arc<AtomicBool>) -> Self {
        Self {
            guard: Arc::clone(guard),
            foreign_keys: false,
            foreign_keys_set: Arc::clone(foreign_keys),
            last_commit: Arc::default(),
            has_strict_quotes: Cell::new(false),
            secure_delete_set: Arc::default(),
            secure_delete: 0,
        }
    }

    /// Turns foreign key enforcement on or off. The pragma would have no effect inside the batch
    /// transaction.
    pub(crate) fn enforce_foreign_keys(
        &mut self,
        connection: &Connection,
        is_on: bool,
    ) -> Result<(), Failure> {
        if self.foreign_keys != is_on {
            connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, is_on)?;
            self.foreign_keys = is_on;
        }
        Ok(())
    }

    /// Rejects or accepts strings in double quotes. A change expires all prepared statements, so
    /// the setting stays until a request needs the other one.
    pub(crate) fn set_strict_quotes(
        &self,
        connection: &Connection,
        is_strict: bool,
    ) -> Result<(), Failure> {
        if self.has_strict_quotes.get() != is_strict {
            connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DML, !is_strict)?;
            connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DDL, !is_strict)?;
            self.has_strict_quotes.set(is_strict);
        }
        Ok(())
    }

    /// Applies a client's `PRAGMA foreign_keys` to the current request.
    pub(crate) fn apply(&mut self, connection: &Connection, is_on: bool) -> Result<(), Failure> {
        if self.foreign_keys && !is_on {
            // Without enforcement, SQLite would not notice that an open violation is resolved.
            check_deferred_keys(connection)?;
        }
        self.enforce_foreign_keys(connection, is_on)
    }

    /// Sets `data_version` before the client takes its snapshot. A value that is ahead of the data
    /// would let the client cache old rows until the next commit.
    fn note_data_version(&self) {
        let index = self.last_commit.load(Ordering::Acquire);
        self.guard.data_version.store(index, Ordering::Relaxed);
    }

    /// Makes the `PRAGMA secure_delete` that a client has just compiled, if any, the database's.
    pub(crate) fn persist_secure_delete(&mut self, connection: &Connection) -> Result<(), Failure> {
        if self
            .guard
            .has_set_secure_delete
            .swap(false, Ordering::Relaxed)
        {
            self.secure_delete =
                connection.query_row("PRAGMA main.secure_delete", (), |row| row.get(0))?;
            self.secure_delete_set.request(self.secure_delete);
            self.guard
                .flags()
                .changed
                .set(Flags::SECURE_DELETE, self.secure_delete == 1);
        }
        Ok(())
    }

    /// Applies the database's `secure_delete`, but leaves it on if the session `is_secure`. It is
    /// at least `FAST`, which writes no additional page.
    fn use_secure_delete(
        &mut self,
        connection: &Connection,
        is_secure: bool,
    ) -> Result<(), Failure> {
        let is_on = is_secure || self.secure_delete_set.get() == 1;
        let (value, name) = if is_on { (1, "ON") } else { (2, "FAST") };
        if self
            .guard
            .has_set_secure_delete
            .swap(false, Ordering::Relaxed)
            || value != self.secure_delete
        {
            connection.query_row(&format!("PRAGMA secure_delete={name}"), (), |_| Ok(()))?;
            self.secure_delete = value;
        }
        Ok(())
    }

    /// The pragmas of the current request.
    pub(crate) fn request_pragmas(&self) -> RequestPragmas {
        RequestPragmas {
            flags: self.guard.flags().changed,
            foreign_keys: self.foreign_keys,
        }
    }

    /// Gives the connection the pragmas of a request that continues after a VACUUM.
    pub(crate) fn resume(
        &mut self,
        connection: &Connection,
        pragmas: RequestPragmas,
    ) -> Result<(), Failure> {
        self.enforce_foreign_keys(connection, pragmas.foreign_keys)?;
        self.set_flags(connection, pragmas.flags, false)
    }

    /// Resets all settings that the current request changed.
    pub(crate) fn restore(&mut self, connection: &Connection) -> Result<(), Failure> {
        self.reset_pragmas(connection)?;
        self.use_secure_delete(connection, false)?;
        self.set_strict_quotes(connection, false)?;
        let is_on = self.foreign_keys_set.load(Ordering::Relaxed);
        self.note_data_version();
        self.enforce_foreign_keys(connection, is_on)
    }

    /// Resets request-scoped pragmas. Some of them take effect when compiled, even if they never
    /// run.
    pub(crate) fn reset_pragmas(&self, connection: &Connection) -> Result<(), Failure> {
        self.guard.set_mode(Mode::Server);
        self.set_like(connection, false)?;
        let assigned = self.guard.flags().assigned;
        for reset in assigned.statements(true) {
            connection.execute_batch(&reset)?;
        }
        *self.guard.flags() = FlagPragmas::default();
        Ok(())
    }

    /// Sets `case_sensitive_like`. The schema is loaded first, because SQLite cannot load an index
    /// or a generated column that uses LIKE while the pragma is on.
    pub(crate) fn set_like(
        &self,
        connection: &Connection,
        is_sensitive: bool,
    ) -> Result<(), Failure> {
        let flag = Flags::CASE_SENSITIVE_LIKE;
        if self.guard.flags().changed.contains(flag) == is_sensitive {
            return Ok(());
        }
        self.guard.set_mode(Mode::Server);
        if !connection.is_autocommit() {
            // An R-tree that has been written keeps a statement active until the next savepoint.
            connection.execute_batch("SAVEPOINT s; RELEASE s")?;
        }
        let mut loaded = Ok(());
        if is_sensitive {
            let load = || Ok(connection.execute_batch("SELECT 0 FROM sqlite_schema LIMIT 0")?);
            loaded = self.guard.reading_schema(load);
        }
        // If the installation fails halfway, the next reset repeats it.
        self.guard.flags().changed.set(flag, true);
        let guard = Arc::clone(&self.guard);
        like::install_like(connection, is_sensitive, move || guard.interrupts())?;
        self.guard.flags().changed.set(flag, is_sensitive);
        loaded
    }

    /// Gives the connection the pragmas of a session.
    pub(crate) fn use_session(
        &mut self,
        connection: &Connection,
        state: &SessionState,
    ) -> Result<(), Failure> {
        self.reset_pragmas(connection)?;
        self.use_secure_delete(connection, state.flags.contains(Flags::SECURE_DELETE))?;
        self.note_data_version();
        self.enforce_foreign_keys(connection, state.foreign_keys)?;
        self.set_strict_quotes(connection, state.flags.contains(Flags::STRICT_QUOTES))?;
        self.set_flags(connection, state.flags, false)
    }

    /// Gives `flags` their default values, or the opposite ones.
    pub(crate) fn set_flags(
        &self,
        connection: &Connection,
        mut flags: Flags,
        is_default: bool,
    ) -> Result<(), Failure> {
        if flags.contains(Flags::CASE_SENSITIVE_LIKE) {
            self.set_like(connection, !is_default)?;
            flags.set(Flags::CASE_SENSITIVE_LIKE, false);
        }
        self.guard.set_mode(Mode::Server);
        self.guard.flags().assigned.set(flags, true);
        for statement in flags.statements(is_default) {
            connection.execute_batch(&statement)?;
        }
        self.guard.flags().changed.set(flags, !is_default);
        Ok(())
    }
}

/// Checks deferred foreign keys, as COMMIT would. It does so without enforcement too, because
/// `ROLLBACK TO` can bring back a violation from before enforcement was turned off.
///
/// # Errors
///
/// A deferred foreign key is violated. The error has SQLite's code and message.
pub(super) fn check_deferred_keys(connection: &Connection) -> Result<(), Failure> {
    if raw::deferred_foreign_keys_open(connection) {
        return Err(Failure::new(
            ffi::SQLITE_CONSTRAINT_FOREIGNKEY,
            "FOREIGN KEY constraint failed",
        ));
    }
    Ok(())
}
