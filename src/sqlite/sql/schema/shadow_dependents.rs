//! Rejects the indexes, triggers and foreign keys that would break a virtual table.
//!
//! Modules do not expect them on their shadow tables. A unique index makes a module replace rows
//! that it still needs. Any of them makes its writes open a savepoint, on which FTS5 writes again,
//! until the stack overflows. Only the table with the content of a full-text index tolerates a
//! plain index and foreign keys.

use rusqlite::{Connection, ffi};

use crate::failure::Failure;
use crate::schema::shadow_tables::ShadowTables;
use crate::schema::{each_row, shadow_tables, text_of};
use crate::text::tokens::{Keyword, Tokens, keyword};

/// Checks all of the schema `main` or `temp`.
pub(crate) fn check(connection: &Connection, schema: &str) -> Result<(), Failure> {
    check_objects(connection, schema, &shadow_tables(connection, schema)?, "")
}

/// Checks what the statement `sql` can have changed. An ordinary CREATE adds one object. A virtual
/// table or an ALTER can also affect older ones, because a foreign key may precede its parent.
pub(crate) fn check_after(connection: &Connection, schema: &str, sql: &str) -> Result<(), Failure> {
    check_after_with(connection, schema, &shadow_tables(connection, schema)?, sql)
}

/// Like [`check_after`], for a caller that knows the shadow tables of the schema.
pub(crate) fn check_after_with(
    connection: &Connection,
    schema: &str,
    shadows: &ShadowTables,
    sql: &str,
) -> Result<(), Failure> {
    let is_create = Tokens::new(sql)
        .next()
        .is_some_and(|token| token.is_word("CREATE"));
    if is_create && keyword(sql) == Keyword::Define {
        let newest = format!(
            "AND rowid = (SELECT rowid FROM {schema}.sqlite_schema WHERE sql NOT NULL \
             ORDER BY rowid DESC LIMIT 1)"
        );
        return check_objects(connection, schema, shadows, &newest);
    }
    check_objects(connection, schema, shadows, "")
}

fn check_objects(
    connection: &Connection,
    schema: &str,
    shadows: &ShadowTables,
    condition: &str,
) -> Result<(), Failure> {
    if shadows.is_empty() {
        return Ok(());
    }
    let objects = format!(
        "SELECT lower(type), name, tbl_name, sql FROM {schema}.sqlite_schema WHERE sql NOT NULL \
         AND (lower(type) IN ('index', 'trigger') \
         OR rootpage > 0 AND instr(upper(sql), 'REFERENCES')) {condition}"
    );
    each_row(connection, objects, |row| {
        let [kind, name, table, sql] = [0, 1, 2, 3].map(|column| text_of(row, column));
        let is_unique = Tokens::new(&sql)
            .nth(1)
            .is_some_and(|token| token.is_word("UNIQUE"));
        let suits_content = kind != "trigger" && !is_unique;
        let targets = if kind == "table" {
            parents(&sql)
        } else {
            vec![table]
        };
        for target in targets {
            if let Some(owner) = shadows.owner(target.as_bytes())
                && !(suits_content && target.eq_ignore_ascii_case(&format!("{owner}_content")))
            {
                let message = format!(
                    "{kind} {name} may not depend on {target}, in which the virtual table {owner} \
                     stores its data; change or drop that {kind}"
                );
                return Err(Failure::new(ffi::SQLITE_ERROR, message));
            }
        }
        Ok(())
    })
}

/// The tables that the foreign keys of a table's definition refer to.
fn parents(definition: &str) -> Vec<String> {
    let mut tokens = Tokens::new(definition);
    let mut parents = Vec::new();
    while tokens.any(|token| token.is_word("REFERENCES")) {
        parents.extend(tokens.name());
    }
    parents
}
