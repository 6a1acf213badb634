//! Recognizes the queries that SQLite can always interrupt soon: each of their instructions takes
//! time in proportion to its values.
//!
//! The compiled program decides, because it includes views and generated columns.

use rusqlite::{Connection, ffi};

use crate::failure::Failure;
use crate::guard::authorizer::{Guard, Mode};
use crate::guard::watchdog::{self, ThreadRole};
use crate::schema::{prepare, text_of};
use crate::statement::control::Control;
use crate::text::splitter::split_statements;
use crate::text::tokens::{self, Keyword};

/// Whether all statements of `sql` are such queries, under the schema that the connection has
/// loaded. The guard must have started a statement.
pub(crate) fn is_linear(
    guard: &Guard,
    connection: &Connection,
    sql: &str,
) -> Result<bool, Failure> {
    guard.set_mode(Mode::Describe);
    for statement in split_statements(sql) {
        match tokens::keyword(statement) {
            keyword if keyword.is_control() => continue,
            Keyword::With | Keyword::Other => {}
            _ => return Ok(false),
        }
        let mut program = prepare(connection, format!("EXPLAIN {statement}"))?;
        let mut instructions = 0;
        while program.step()? {
            instructions += 1;
            if instructions > INSTRUCTIONS_MAX
                || !is_linear_instruction(&text_of(&program, 1), &text_of(&program, 5))
            {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// Rejects a query that could add to the runaways of its database.
pub(crate) fn admit(
    guard: &Guard,
    control: &mut Control,
    connection: &Connection,
    sql: &str,
) -> Result<(), Failure> {
    if !watchdog::has_enough_runaways(ThreadRole::Reader, &guard.tenant)
        || guard.role() != Some(ThreadRole::Reader)
        || !guard.serves_client()
    {
        return Ok(());
    }
    control.refresh_schema()?;
    let mut is_admitted = true;
    for statement in split_statements(sql) {
        is_admitted &= match tokens::keyword(statement) {
            Keyword::With | Keyword::Other => is_linear(guard, connection, statement)?,
            // The checks evaluate the expressions of the schema.
            Keyword::Pragma => !statement.to_ascii_lowercase().contains("_check"),
            _ => true,
        };
    }
    if is_admitted {
        return Ok(());
    }
    let message = "a cancelled query of this database still runs on this node (see /statements); \
                   until it ends, only short queries without virtual tables or LIKE are accepted";
    Err(Failure::new(ffi::SQLITE_BUSY, message))
}

/// `operand` is P4, which names a function as `name(arguments)`.
fn is_linear_instruction(opcode: &str, operand: &str) -> bool {
    match opcode {
        "Function" | "PureFunc" | "AggStep" => {
            let name = operand.split('(').next().unwrap_or_default();
            LINEAR_FUNCTIONS
                .split_whitespace()
                .any(|known| known == name)
        }
        // These can take time in proportion to a window, a table, or anything.
        "AggInverse" | "Count" | "VOpen" => false,
        _ => true,
    }
}

const LINEAR_FUNCTIONS: &str = "\
    abs avg changes coalesce count current_date current_time current_timestamp date datetime \
    group_concat hex ifnull iif json json_array json_group_array json_object julianday \
    last_insert_rowid length lower max min nullif octet_length quote random round sign \
    sqlite_version strftime substr substring sum time total total_changes typeof unicode unixepoch \
    upper";
/// SQLite looks for an interrupt only in loops.
const INSTRUCTIONS_MAX: usize = 1000;
