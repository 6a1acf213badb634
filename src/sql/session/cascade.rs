//! Keeps a table rebuild from deleting the rows of other tables.
//!
//! With foreign keys on, DROP TABLE first deletes all rows, which runs their ON DELETE actions.
//! Migration tools rebuild a table by copying and dropping it. Some rely on SQLite's default of
//! off, and others send the pragma on a session that their driver then discards. A session that
//! has not chosen a setting therefore gets an error instead of losing data.

use rusqlite::{Connection, ffi};

use crate::failure::Failure;
use crate::schema::{identifier, strings};
use crate::tokens::{Token, Tokens};

/// The foreign keys of other tables that change rows when a row of table `?1` is deleted.
const ACTIONS: &str = "FROM main.sqlite_schema AS child, \
    pragma_foreign_key_list(child.name, 'main') AS fk \
    WHERE child.type = 'table' AND child.name <> ?1 COLLATE NOCASE \
    AND fk.\"table\" = ?1 COLLATE NOCASE AND fk.on_delete NOT IN ('NO ACTION', 'RESTRICT')";

/// Fails if `sql` is a DROP TABLE that would delete or change rows of another table.
pub(super) fn check_drop(connection: &Connection, sql: &str) -> Result<(), Failure> {
    let parts = dropped_table(sql).unwrap_or_default();
    // The lexer splits a name at each doubled quote, and does not say which quote it was.
    let mut names = ["\"", "'", "`"].map(|quote| parts.join(quote)).to_vec();
    names.dedup();
    names.retain(|name| !name.is_empty());
    names
        .iter()
        .try_for_each(|name| check_children(connection, name))
}

fn check_children(connection: &Connection, table: &str) -> Result<(), Failure> {
    let select = |what| strings(connection, &format!("SELECT {what} {ACTIONS}"), &[table]);
    for (child, column) in select("child.name")?.iter().zip(select("fk.\"from\"")?) {
        let (quoted, column) = (identifier(child), identifier(&column));
        let referring = format!("SELECT 1 FROM main.{quoted} WHERE {column} NOT NULL LIMIT 1");
        if !strings(connection, &referring, &[])?.is_empty() {
            let message = format!(
                "DROP TABLE {table} would delete or change the rows of {child} that refer to it, \
                 because foreign keys are on by default; on this connection and before BEGIN, run \
                 PRAGMA foreign_keys=OFF to keep those rows, or PRAGMA foreign_keys=ON to confirm"
            );
            return Err(Failure::new(ffi::SQLITE_CONSTRAINT_FOREIGNKEY, message));
        }
    }
    Ok(())
}

/// The tokens of the table's name, which end a DROP TABLE statement.
fn dropped_table(sql: &str) -> Option<Vec<&str>> {
    let mut tokens = Tokens::new(sql).filter(|token| *token != Token::Symbol(b';'));
    tokens.next().filter(|token| token.is_word("DROP"))?;
    tokens.next().filter(|token| token.is_word("TABLE"))?;
    let (mut parts, mut is_quoted) = (Vec::new(), false);
    for token in tokens {
        match token {
            Token::Quoted(part) if is_quoted => parts.push(part),
            Token::Quoted(name) | Token::Word(name) => parts = vec![name],
            Token::Symbol(_) => {}
        }
        is_quoted = matches!(token, Token::Quoted(_));
    }
    Some(parts)
}
