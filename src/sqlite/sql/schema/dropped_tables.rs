//! Keeps a table rebuild from deleting the rows of other tables.
//!
//! With foreign keys on, DROP TABLE first deletes all rows, which runs their ON DELETE actions.
//! Migration tools rebuild a table by copying and dropping it, and their drivers often lose the
//! pragma that turns foreign keys off. DROP TABLE and RENAME TO therefore run without foreign keys,
//! whatever the client's setting.
//!
//! SQLite counts a transaction's deferred violations as rows come and go, and does not see those
//! two statements. Its count can then be too high, or fall when a row finds the parent that it lost
//! to the DROP. From then on the count only says whether a statement has left a violation. If one
//! has, COMMIT searches the tables. A statement can also make one violation and repair another, so
//! COMMIT always searches the keys of the tables that were written later. All this applies only if
//! a foreign key leads from or to the table.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use rusqlite::{Connection, ffi};
use wallaby_pages::PageCheck;

use crate::failure::Failure;
use crate::raw;
use crate::readers::read_only;
use crate::schema::orphans::{KeyHash, Orphans};
use crate::schema::{strings, table_names};
use crate::text::tokens::{Token, Tokens};

/// A statement that runs without foreign keys.
#[derive(Debug)]
pub(crate) enum Unenforced {
    /// DROP TABLE, with the name in lower case.
    Drop(String),
    /// With `legacy_alter_table`, references keep the old name only while foreign keys are off.
    /// Holds the old and the new name, in lower case.
    Rename(String, String),
}

impl Unenforced {
    /// Classifies the first statement of `sql`.
    pub(crate) fn of(sql: &str) -> Option<Self> {
        let mut tokens = Tokens::new(sql);
        let verb = tokens.find(|token| *token != Token::Symbol(b';'))?;
        tokens.skip_word("TABLE").then_some(())?;
        let mut rest = tokens.clone();
        if rest.skip_word("IF") && rest.skip_word("EXISTS") {
            tokens = rest;
        }
        let (_, table) = tokens.qualified_name()?;
        if verb.is_word("DROP") {
            return Some(Self::Drop(table.to_ascii_lowercase()));
        }
        let is_rename = tokens.skip_word("RENAME") && tokens.skip_word("TO");
        let to = tokens
            .name()
            .filter(|_| verb.is_word("ALTER") && is_rename)?;
        Some(Self::Rename(
            table.to_ascii_lowercase(),
            to.to_ascii_lowercase(),
        ))
    }

    /// Whether a foreign key leads from or to the table. If none does, SQLite's count stays exact.
    pub(crate) fn affects_keys(
        &self,
        connection: &Connection,
        has_temp: bool,
    ) -> Result<bool, Failure> {
        let (Self::Drop(old @ new) | Self::Rename(old, new)) = self;
        for schema in ["main"].into_iter().chain(has_temp.then_some("temp")) {
            let sql = format!(
                "SELECT 1 FROM {schema}.sqlite_schema, pragma_foreign_key_list(name, '{schema}') \
                 WHERE type = 'table' AND instr(upper(sql), 'REFERENCES') \
                 AND (lower(name) = ?1 OR lower(\"table\") IN (?1, ?2)) LIMIT 1"
            );
            if !strings(connection, &sql, &[old, new])?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// What replaces SQLite's count in a transaction that has run an [`Unenforced`] statement.
#[derive(Debug, Default)]
pub(crate) struct DeferredKeys {
    /// Whether a statement has left a violation.
    is_suspect: bool,
    /// The tables whose rows later statements may have changed, in lower case.
    written: BTreeSet<String>,
    /// Each dropped table, with the keys that new orphans sought in it at that time.
    violated: BTreeSet<(String, KeyHash)>,
}

impl DeferredKeys {
    /// Notes whether the last statement has left a violation, and resets SQLite's count, which
    /// would otherwise affect later statements and the other members of the batch.
    pub(crate) fn sample(
        &mut self,
        connection: &Connection,
        written: BTreeSet<String>,
    ) -> Result<(), Failure> {
        self.written.extend(written);
        self.is_suspect |= raw::deferred_foreign_keys_open(connection);
        let is_deferred = strings(connection, "PRAGMA defer_foreign_keys", &[])? == ["1"];
        // Turning this pragma off is the only way to reset the count.
        connection.execute_batch("PRAGMA defer_foreign_keys=OFF")?;
        if is_deferred {
            connection.execute_batch("PRAGMA defer_foreign_keys=ON")?;
        }
        Ok(())
    }

    /// Notes the violations that dropping `table` would hide.
    pub(crate) fn before_drop(
        &mut self,
        connection: &Connection,
        page_check: Option<&Arc<PageCheck>>,
        table: &str,
    ) -> Result<(), Failure> {
        if self.is_suspect || raw::deferred_foreign_keys_open(connection) {
            let found = Orphans::find(connection, |key| key.parent == table)?;
            for group in uncommitted(found, connection, page_check)?.0 {
                let hashes = group.rows.into_keys();
                self.violated
                    .extend(hashes.map(|hash| (table.to_owned(), hash)));
            }
        }
        Ok(())
    }

    /// Fails if a row lacks its parent row, and did not in the committed database. A reference to a
    /// table that no longer exists counts only if it was violated before, because it must not block
    /// the DROP.
    pub(crate) fn check(
        &self,
        connection: &Connection,
        page_check: Option<&Arc<PageCheck>>,
    ) -> Result<(), Failure> {
        if !self.is_suspect && self.written.is_empty() {
            return Ok(());
        }
        let tables = table_names(connection)?;
        let mut found = Orphans::find(connection, |key| {
            self.is_suspect
                || self.written.contains(&key.child)
                || self.written.contains(&key.parent)
        })?;
        for group in &mut found.0 {
            let parent = &group.key.parent;
            if !tables.contains(parent) {
                let was_violated = |hash| self.violated.contains(&(parent.clone(), hash));
                group.rows.retain(|hash, _| was_violated(*hash));
            }
        }
        if uncommitted(found, connection, page_check)?.0.is_empty() {
            Ok(())
        } else {
            Err(Failure::new(
                ffi::SQLITE_CONSTRAINT_FOREIGNKEY,
                "FOREIGN KEY constraint failed",
            ))
        }
    }
}

/// Removes the orphans that existed before the transaction.
fn uncommitted(
    mut found: Orphans,
    connection: &Connection,
    page_check: Option<&Arc<PageCheck>>,
) -> Result<Orphans, Failure> {
    let Some(path) = connection.path().filter(|_| !found.0.is_empty()) else {
        return Ok(found);
    };
    wallaby_pages::wait_for_pending_commits(connection);
    let committed = read_only::connect(Path::new(path), page_check)?;
    let old_tables = table_names(&committed)?;
    // A table with a new name may have been renamed from any other.
    let is_same = |new: &str, old: &str| new == old || !old_tables.contains(new);
    let old = Orphans::find(&committed, |key| {
        found
            .0
            .iter()
            .any(|reference| is_same(&reference.key.child, &key.child))
    })?;
    found.subtract(old, is_same);
    Ok(found)
}
