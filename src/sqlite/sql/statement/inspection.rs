//! Compiles statements without running them.

use std::ffi::CString;

use rusqlite::Connection;

use super::{Executor, alter_column, many_statements, no_statement, prepare_mode, terminate};
use crate::failure::Failure;
use crate::guard::authorizer::Mode;
use crate::raw::Prepared;
use crate::session::step::{Column, Description};
use crate::text::tokens;
use crate::values::{RequestKind, Statement};

/// Returns whether SQLite reports every statement of a text as read-only. A statement that does
/// not compile counts as a write, because the local database may be older than the one on which
/// the text will run.
pub(crate) fn is_read_only(
    executor: &Executor,
    connection: &Connection,
    statement: &Statement,
) -> bool {
    let sql = statement.sql.as_str();
    let Ok(terminated) = CString::new(sql) else {
        return true;
    };
    executor.guard.start(sql, None);
    let mut offset = 0;
    let mut is_read_only = true;
    while offset < sql.len() && is_read_only {
        let keyword = tokens::keyword(sql.get(offset..).unwrap_or_default());
        executor
            .guard
            .set_mode(prepare_mode(keyword, RequestKind::Unified));
        let Ok((prepared, end)) = Prepared::new(connection, &terminated, offset) else {
            is_read_only = false;
            break;
        };
        offset = end.max(offset + 1);
        is_read_only =
            prepared.is_none_or(|prepared| prepared.is_read_only() || prepared.is_explain());
        is_read_only &= !executor.guard.is_change();
    }
    executor.guard.stop();
    executor.settings.reset_pragmas(connection).is_ok() && is_read_only
}

/// Describes the only statement of `sql`, under the schema that the connection currently sees.
pub(crate) fn describe(
    executor: &mut Executor,
    connection: &Connection,
    sql: &str,
) -> Result<Description, Failure> {
    executor.guard.start(sql, None);
    let described = compile_description(executor, connection, sql);
    executor.guard.stop();
    executor.guard.set_mode(Mode::Server);
    described.map_err(|failure| executor.translate_error(connection, failure, RequestKind::Unified))
}

fn compile_description(
    executor: &mut Executor,
    connection: &Connection,
    sql: &str,
) -> Result<Description, Failure> {
    executor.control.refresh_schema()?;
    let keyword = tokens::keyword(sql);
    let mode = if keyword.is_control() {
        Mode::Server
    } else {
        Mode::Describe
    };
    if alter_column(keyword, sql, 0).is_some() {
        return Ok(Description {
            parameters: Vec::new(),
            columns: Vec::new(),
            is_explain: false,
            is_read_only: false,
        });
    }
    let (prepared, end) = executor.compile(connection, &terminate(sql)?, 0, (keyword, mode))?;
    let prepared = prepared.ok_or_else(no_statement)?;
    if !tokens::is_blank(sql.get(end..).unwrap_or_default()) {
        return Err(many_statements());
    }
    let column = |column| Column {
        name: prepared.column_name(column),
        declared_type: prepared.column_declared_type(column),
    };
    let parameters = 1..=prepared.parameter_count();
    Ok(Description {
        parameters: parameters
            .map(|index| prepared.parameter_name(index))
            .collect(),
        columns: (0..prepared.column_count()).map(column).collect(),
        is_explain: prepared.is_explain(),
        is_read_only: prepared.is_read_only() && !executor.guard.is_change(),
    })
}
