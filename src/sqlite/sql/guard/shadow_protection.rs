//! Keeps shadow tables read-only for clients, who could otherwise corrupt an index permanently.
//!
//! `SQLITE_DBCONFIG_DEFENSIVE` would do this, but it also applies to tables that are only named
//! like shadow tables, and rejects a whole schema if one of those has a trigger.
//!
//! The authorizer also sees the statements with which modules write their tables. Those never
//! belong to a trigger, and are compiled either while the client's statement runs, or once when the
//! module connects.

use rusqlite::ffi;

use crate::failure::Failure;
use crate::guard::action::Action;
use crate::guard::denial::Denial;
use crate::schema::shadow_tables::ShadowTables;
use crate::text::tokens::{Token, Tokens};

/// The shadow tables that the authorizer of a connection protects.
#[derive(Debug, Default)]
pub(crate) struct Protection {
    pub(crate) main: ShadowTables,
    pub(crate) temp: ShadowTables,
    /// A change that was compiled outside a trigger, by either the client or a connecting module.
    pub(crate) suspect: Option<Denial>,
}

impl Protection {
    /// Denies a trigger's change to a shadow table, and notes any other one as suspect.
    pub(crate) fn check(&mut self, action: &Action<'_>, is_running: bool) -> Result<(), Denial> {
        match self.violation(action) {
            Some(denial) if action.is_in_trigger => return Err(denial),
            Some(denial) if !is_running => self.suspect = Some(denial),
            _ => {}
        }
        Ok(())
    }

    fn violation(&self, action: &Action<'_>) -> Option<Denial> {
        let (table, schema) = match action.code {
            // DROP TABLE is also authorized as a DELETE.
            ffi::SQLITE_INSERT
            | ffi::SQLITE_UPDATE
            | ffi::SQLITE_DELETE
            | ffi::SQLITE_CREATE_TABLE
            | ffi::SQLITE_CREATE_VIEW
            | ffi::SQLITE_CREATE_VTABLE => (action.first?, action.database?),
            ffi::SQLITE_ALTER_TABLE => (action.second?, action.first?),
            // The schema of the trigger's table is not reported.
            ffi::SQLITE_CREATE_TRIGGER | ffi::SQLITE_CREATE_TEMP_TRIGGER => {
                let table = action.second?;
                return denial(&self.main, table).or_else(|| denial(&self.temp, table));
            }
            _ => return None,
        };
        match schema {
            b"temp" => denial(&self.temp, table),
            _ => denial(&self.main, table),
        }
    }

    /// Rejects a CREATE TRIGGER whose body writes a shadow table. SQLite authorizes the body only
    /// as part of the statements that fire the trigger, and all of those would fail.
    pub(crate) fn check_definition(&self, sql: &str) -> Result<(), Failure> {
        let tokens = Tokens::new(sql).skip_while(|token| *token == Token::Symbol(b';'));
        if !tokens.clone().take(3).any(|token| token.is_word("TRIGGER")) {
            return Ok(());
        }
        let mut previous = [Token::Symbol(b';'); 3];
        for token in tokens {
            let [third, second, first] = previous;
            let is_target = first.is_word("INTO")
                || first.is_word("UPDATE")
                || (second.is_word("DELETE") && first.is_word("FROM"))
                || (third.is_word("UPDATE") && second.is_word("OR"));
            if is_target
                && let Token::Word(table) | Token::Quoted(table) = token
                && let Some(denial) = denial(&self.main, table.as_bytes())
            {
                return Err(Failure::new(ffi::SQLITE_ERROR, denial.to_string()));
            }
            previous = [second, first, token];
        }
        Ok(())
    }
}

fn denial(shadows: &ShadowTables, table: &[u8]) -> Option<Denial> {
    Some(Denial::ShadowTable {
        owner: shadows.owner(table)?.to_owned(),
        table: String::from_utf8_lossy(table).into_owned(),
    })
}
