//! Runs the statements of which ALTER COLUMN consists, as one statement of the client.

use std::sync::Arc;

use rusqlite::Connection;

use super::{Executor, Scope, write_in_query};
use crate::failure::Failure;
use crate::guard::authorizer::Mode;
use crate::results::result_rows::RowFormat;
use crate::schema::alter_column::AlterColumn;
use crate::values::{RequestKind, Statement};

/// Applies all of `alter` or none of it.
pub(super) fn run(
    executor: &mut Executor,
    connection: &Connection,
    alter: &AlterColumn<'_>,
    scope: Scope,
) -> Result<(), Failure> {
    executor.was_read = false;
    if scope.kind == RequestKind::Query {
        return Err(write_in_query());
    }
    if !scope.is_transaction && !executor.has_open_transaction() {
        executor.tracker.divide();
    }
    let counters = executor.counters.current();
    let kept = executor.statements_kept;
    let foreign_keys = executor.settings.foreign_keys;
    executor.settings.enforce_foreign_keys(connection, false)?;
    let opened = executor.control.open_savepoint();
    let applied = opened
        .clone()
        .and_then(|()| apply(executor, connection, alter, scope));
    executor.counters.restore(counters);
    executor.statements_kept = kept;
    executor
        .settings
        .enforce_foreign_keys(connection, foreign_keys)?;
    if opened.is_err() || connection.is_autocommit() {
        return applied;
    }
    if applied.is_err() {
        return executor.control.undo_savepoint(connection).and(applied);
    }
    // The audit log shows what the client sent, instead of a DROP.
    executor.control.schema_log.roll_back_level();
    executor.control.release_savepoint()?;
    executor.control.schema_log.record(alter.sql);
    Ok(())
}

fn apply(
    executor: &mut Executor,
    connection: &Connection,
    alter: &AlterColumn<'_>,
    scope: Scope,
) -> Result<(), Failure> {
    let scope = Scope {
        kind: RequestKind::Execute,
        is_transaction: true,
        statements_max: usize::MAX,
        rows: RowFormat::Rqlite {
            qualify_columns: false,
        },
        ..scope
    };
    let mut space = executor.result_space();
    executor.update_protection(connection)?;
    let guard = Arc::clone(&executor.guard);
    // The change feed needs statements that SQLite understands.
    let may_edit = !executor.tracker.is_active();
    // The queries between the statements read whole tables, so they must be cancellable too.
    executor.guard.set_running(Mode::Write);
    alter.apply(connection, &guard, may_edit, &mut |sql| {
        let parameters = Vec::new();
        let statement = Statement { sql, parameters };
        executor.run_each(connection, &statement, scope, &mut space)?;
        executor.guard.set_running(Mode::Write);
        Ok(())
    })
}
