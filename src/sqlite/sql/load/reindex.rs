//! Rebuilds the indexes of an uploaded file that contradict their tables. SQLite trusts an index,
//! so queries would otherwise return wrong rows without an error.

use rusqlite::{Connection, ffi};

use crate::failure::Failure;
use crate::functions::vector::index::{self, VectorIndex};
use crate::load::integrity::Report;
use crate::schema::{each_row, identifier, prepare, text_of};

/// What was changed in a file.
#[derive(Default)]
pub(crate) struct Repairs {
    /// One line for each index, for the client.
    pub(crate) notices: Vec<String>,
    /// Whether libSQL's tables were dropped, which can leave most of the file empty.
    pub(crate) has_dropped_tables: bool,
}

/// Rebuilds the indexes that `report` names, and libSQL's vector indexes.
pub(crate) fn repair(connection: &Connection, report: &Report) -> Result<Repairs, Failure> {
    // The pages of a large index do not fit into a journal in memory.
    connection.execute_batch("PRAGMA journal_mode = DELETE; PRAGMA foreign_keys = OFF")?;
    let mut indexes = Vec::new();
    each_row(
        connection,
        "SELECT name, sql FROM sqlite_schema WHERE type = 'index'",
        |row| {
            indexes.push((text_of(row, 0), text_of(row, 1)));
            Ok::<_, Failure>(())
        },
    )?;
    let run = |sql: String| prepare(connection, sql)?.step();
    let mut repairs = Repairs::default();
    for (name, sql) in indexes {
        let quoted = identifier(&name);
        let vector = VectorIndex::parse(&sql).transpose();
        let rewritten = vector.and_then(|index| {
            index
                .and_then(|index| index.rewrite(connection))
                .transpose()
        });
        let (result, otherwise) = if let Some(rewritten) = rewritten {
            run(format!("DROP INDEX main.{quoted}"))?;
            (rewritten.and_then(run), "was dropped")
        } else if report.suspects_index(&name) {
            (
                run(format!("REINDEX main.{quoted}")),
                "could not be rebuilt",
            )
        } else {
            continue;
        };
        repairs.notices.push(match result {
            Ok(_) => format!("the index {name} was rebuilt"),
            Err(cause) if cause.is_sql_error() || cause.code & 0xff == ffi::SQLITE_CONSTRAINT => {
                format!("the index {name} {otherwise}: {cause}")
            }
            Err(failure) => return Err(failure),
        });
    }
    for sql in index::drop_libsql_tables(connection)? {
        run(sql)?;
        repairs.has_dropped_tables = true;
    }
    Ok(repairs)
}
