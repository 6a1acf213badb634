//! The executor's part in protecting shadow tables: see [`crate::guard::shadow_protection`].

use std::ffi::CStr;
use std::sync::atomic::Ordering;

use rusqlite::{Connection, ffi};

use crate::failure::Failure;
use crate::guard::authorizer::{Guard, Mode};
use crate::raw::Prepared;
use crate::schema::shadow_dependents;
use crate::schema::shadow_tables::ShadowTables;
use crate::schema::{prepare, shadow_tables, text_of};
use crate::text::tokens::{Keyword, Tokens};

/// Like [`Prepared::new`], but fails if the statement changes a shadow table. The guard must be in
/// the client's mode, and its protection must be current.
pub(crate) fn compile(
    connection: &Connection,
    guard: &Guard,
    sql: &CStr,
    offset: usize,
) -> Result<(Option<Prepared>, usize), Failure> {
    let attempt = || {
        let compiled = Prepared::new(connection, sql, offset);
        (compiled, guard.protection.lock().suspect.take())
    };
    if let (compiled, None) = attempt() {
        return compiled;
    }
    // The modules are connected now, so whatever remains is the client's.
    match attempt() {
        (compiled, None) => compiled,
        (_, Some(denial)) => Err(Failure::new(ffi::SQLITE_ERROR, denial.to_string())),
    }
}

/// Keeps the protection of the write connection current. A transaction without schema changes
/// pays for one read of the schema cookie.
#[derive(Debug, Default)]
pub(super) struct ProtectionUpdater {
    due: Due,
    /// The schema cookie at which the main schema was read, unless that has to be read again.
    version: Option<String>,
    read_version: Option<Prepared>,
    watches_temp: bool,
    /// Whether a statement may just have created, renamed or dropped a virtual table.
    is_outdated: bool,
    /// Whether the open transaction has done so. Any statement may then roll that back.
    has_other_tables: bool,
    /// Names an object that [`shadow_dependents`] rejects, but that a mount has created.
    unsafe_object: Option<Failure>,
}

/// When the schema cookie has to be compared.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
enum Due {
    /// The connection only reads.
    #[default]
    Never,
    NextTransaction,
    NextStatement,
    /// The transaction has changed the schema, and any statement may roll that back.
    EveryStatement,
}

impl ProtectionUpdater {
    /// Notes that the writer is between transactions, where other nodes can change the schema.
    pub(super) fn begin(&mut self) {
        if self.due == Due::EveryStatement {
            // The schema is checked as a whole once the changes of a transaction have ended.
            self.forget();
        }
        self.due = Due::NextStatement;
        self.has_other_tables = false;
    }

    /// Makes the next statement read the schema, whatever its cookie.
    pub(super) fn forget(&mut self) {
        self.version = None;
    }

    /// The shadow tables of the main schema, also after a definition.
    pub(super) fn main_shadows(
        &self,
        connection: &Connection,
        guard: &Guard,
    ) -> Result<ShadowTables, Failure> {
        if self.knows_main(guard) {
            return Ok(guard.protection.lock().main.clone());
        }
        shadow_tables(connection, "main")
    }

    /// Whether the definitions of the open transaction have left the shadow tables as they were.
    /// Reading takes a pass over the schema, which a migration must not repeat for each CREATE.
    fn knows_main(&self, guard: &Guard) -> bool {
        self.due == Due::EveryStatement
            && !self.is_outdated
            && !self.has_other_tables
            && !guard.protection.lock().main.has_extension
    }

    /// Whether the temporary schema may have virtual tables.
    pub(super) const fn watches_temp(&self) -> bool {
        self.watches_temp
    }

    /// Notes that a statement may have changed a schema.
    pub(super) fn note_definition(&mut self, keyword: Keyword, is_create: bool) {
        if self.due != Due::Never {
            self.is_outdated |= !is_create || keyword == Keyword::DefineVirtual;
            self.due = Due::EveryStatement;
            self.version = None;
            self.watches_temp |= keyword == Keyword::DefineVirtual;
        }
    }

    /// Returns whether the schema may have changed. Statements that were compiled before must
    /// then be discarded, because SQLite would recompile them without [`compile`].
    pub(super) fn update(
        &mut self,
        connection: &Connection,
        guard: &Guard,
    ) -> Result<bool, Failure> {
        if matches!(self.due, Due::Never | Due::NextTransaction) {
            return Ok(false);
        }
        guard.set_mode(Mode::Server);
        let version = Some(self.read_version(connection)?);
        let is_new = version != self.version;
        let is_known = self.knows_main(guard) && self.unsafe_object.is_none();
        let main = (is_new && !is_known).then(|| shadow_tables(connection, "main"));
        let main = main.transpose()?;
        // The writer's own definitions are checked one by one.
        if let Some(shadows) = &main
            && (self.due == Due::NextStatement || self.unsafe_object.is_some())
        {
            let check = || shadow_dependents::check(connection, "main");
            self.unsafe_object = match (!shadows.is_empty()).then(check) {
                Some(Err(failure)) if failure.code != ffi::SQLITE_ERROR => return Err(failure),
                checked => checked.and_then(Result::err),
            };
        }
        self.watches_temp &= guard.has_used_temp.load(Ordering::Relaxed);
        let temp = if self.watches_temp {
            shadow_tables(connection, "temp")?
        } else {
            ShadowTables::default()
        };
        self.version = version;
        if self.due == Due::NextStatement {
            self.due = Due::NextTransaction;
        }
        let mut protection = guard.protection.lock();
        let has_changed = is_new || protection.temp != temp;
        protection.temp = temp;
        if let Some(main) = main {
            self.has_other_tables |= self.due == Due::EveryStatement && main != protection.main;
            self.is_outdated = false;
            protection.main = main;
        }
        Ok(has_changed)
    }

    /// While the schema has an object on which a module could overflow the stack, admits only the
    /// statements that can remove it.
    pub(super) fn admit(&self, prepared: &Prepared) -> Result<(), Failure> {
        let Some(failure) = &self.unsafe_object else {
            return Ok(());
        };
        let sql = prepared.sql();
        let verb = Tokens::new(&sql).next();
        if verb.is_some_and(|verb| verb.is_word("DROP") || verb.is_word("PRAGMA")) {
            Ok(())
        } else {
            Err(failure.clone())
        }
    }

    fn read_version(&mut self, connection: &Connection) -> Result<String, Failure> {
        let statement = match &mut self.read_version {
            Some(statement) => statement,
            empty => empty.insert(prepare(connection, "PRAGMA main.schema_version")?),
        };
        let version = statement.step().map(|_| text_of(statement, 0));
        statement.reset();
        version
    }
}
