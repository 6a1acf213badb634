//! Recognizes the dumps that do not turn foreign keys off, such as those of Python's `iterdump`.
//!
//! A dump fills its tables in any order, even before the parent table exists, which SQLite rejects
//! also for deferred keys. So the shell suspends enforcement for as long as a transaction only
//! creates tables and inserts rows into them, and then checks those tables. No foreign key action
//! is lost, because no such statement changes or deletes a row.

use std::collections::BTreeSet;

use wallaby_sql::{Token, Tokens};

use super::statement;

/// How the dumps of sqlite3, Python, rqlite and Wallaby begin their transaction.
pub(super) const BEGIN: &str = "BEGIN TRANSACTION;";

/// The part of a transaction that looks like a dump so far.
#[derive(Default)]
pub(super) struct Load {
    /// The new tables, in lower case. Enforcement is suspended from the first one.
    pub(super) tables: BTreeSet<String>,
    pub(super) is_suspended: bool,
    /// A trigger could change the rows of any table.
    pub(super) has_trigger: bool,
}

/// What a statement means for a [`Load`].
#[derive(Debug, Eq, PartialEq)]
pub(super) enum Role {
    /// It creates this table, unless the table exists.
    CreatesTable(String),
    CreatesTrigger,
    /// It drops this table, if the table exists.
    DropsTable(String),
    /// It needs no enforcement.
    Continues,
    /// It is not part of a dump.
    Ends,
}

impl Load {
    pub(super) fn role(&self, text: &str) -> Role {
        let name_after = |words: &[&str]| {
            let mut tokens = Tokens::new(text);
            let is_next = |word: &&str| tokens.next().is_some_and(|token| token.is_word(word));
            words.iter().all(is_next).then(|| name(tokens))?
        };
        let has_word = |word| Tokens::new(text).any(|token| token.is_word(word));
        let is_internal = |table: &String| table.starts_with("sqlite_");
        if let Some(table) = name_after(&["INSERT", "INTO"])
            .or_else(|| name_after(&["INSERT", "OR", "IGNORE", "INTO"]))
        {
            let is_plain = !self.has_trigger && !has_word("SELECT") && !has_word("CONFLICT");
            if is_internal(&table) || (is_plain && self.tables.contains(&table)) {
                return Role::Continues;
            }
        } else if let Some(table) = name_after(&["CREATE", "TABLE", "IF", "NOT", "EXISTS"])
            .or_else(|| name_after(&["CREATE", "TABLE"]).filter(|name| name != "if"))
        {
            // An insert into a table with ON CONFLICT REPLACE may delete a row.
            if !(has_word("CONFLICT") && has_word("REPLACE")) {
                return Role::CreatesTable(table);
            }
        } else if let Some(table) = name_after(&["DROP", "TABLE", "IF", "EXISTS"]) {
            return Role::DropsTable(table);
        } else if statement::creates_trigger(text) {
            return Role::CreatesTrigger;
        } else if statement::has_verb(text, &["ANALYZE", "CREATE", "SELECT"])
            || name_after(&["DELETE", "FROM"]).is_some_and(|table| is_internal(&table))
        {
            return Role::Continues;
        }
        Role::Ends
    }
}

/// The name with which `tokens` begin, in lower case, unless it has a schema.
fn name(tokens: Tokens<'_>) -> Option<String> {
    let mut tokens = tokens.peekable();
    let (Token::Word(first) | Token::Quoted(first)) = tokens.next()? else {
        return None;
    };
    let mut name = first.to_owned();
    while let Some(Token::Quoted(part)) = tokens.next_if(|it| matches!(it, Token::Quoted(_))) {
        name = format!("{name}\"{part}");
    }
    (tokens.next() != Some(Token::Symbol(b'.'))).then(|| name.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_rows_of_new_tables_continue_a_load() {
        let load = Load {
            tables: ["a\"b".to_owned()].into(),
            ..Load::default()
        };
        for (text, role) in [
            (r#"INSERT INTO "A""b" VALUES('SELECT')"#, Role::Continues),
            (r#"DELETE FROM "sqlite_sequence""#, Role::Continues),
            ("CREATE TABLE T(a)", Role::CreatesTable("t".to_owned())),
            (r#"INSERT OR REPLACE INTO "a""b" VALUES(1)"#, Role::Ends),
            (r#"INSERT INTO "a""b" SELECT 1"#, Role::Ends),
            (r#"DELETE FROM "a""b""#, Role::Ends),
            ("INSERT INTO old VALUES(1)", Role::Ends),
            ("CREATE TABLE r(a UNIQUE ON CONFLICT REPLACE)", Role::Ends),
            ("CREATE TABLE IF NOT EXISTS main.t(a)", Role::Continues),
            ("SELECT 1", Role::Continues),
            ("COMMIT", Role::Ends),
        ] {
            assert_eq!(load.role(text), role, "{text}");
        }
    }
}
