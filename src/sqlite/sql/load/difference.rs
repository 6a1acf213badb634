//! Counts what replacing a live table with that of a file would do to its rows.
//!
//! Each row of the file is looked up by its key, so the memory does not grow with the table.

use rusqlite::{Connection, ffi};

use crate::failure::Failure;
use crate::schema::table_layout::TableLayout;
use crate::schema::{identifier, prepare, strings};

/// How a table of a file differs from the live one.
#[derive(Debug, Default)]
pub struct TableDifference {
    /// The name of the table.
    pub table: String,
    /// The rows that only the file has.
    pub added: u64,
    /// The rows that have other values in the file.
    pub changed: u64,
    /// The rows that only the live table has.
    pub removed: u64,
    /// The columns that only the live table has.
    pub removed_columns: Vec<String>,
}

pub(super) fn count(
    source: &Connection,
    live: &Connection,
    table: &str,
) -> Result<TableDifference, Failure> {
    let (old, new) = (
        TableLayout::read(source, table)?,
        TableLayout::read(live, table)?,
    );
    let from = format!("FROM main.{}", identifier(table));
    let count_rows = |connection| {
        let count = strings(connection, &format!("SELECT count(*) {from}"), &[])?;
        Ok::<u64, Failure>(count.concat().parse().unwrap_or(0))
    };
    let names = new.columns.iter().map(|column| column.name.clone());
    let (shared, removed_columns): (Vec<_>, _) = names.partition(|name| old.has(name));
    let mut difference = TableDifference {
        table: table.to_owned(),
        removed_columns,
        ..TableDifference::default()
    };
    if new.columns.is_empty() {
        difference.added = count_rows(source)?;
        return Ok(difference);
    }
    let key = shared_key(&old, &new)?;
    let columns = key
        .iter()
        .cloned()
        .chain(shared.iter().map(|it| identifier(it)));
    let select = format!("SELECT {} {from}", Vec::from_iter(columns).join(","));
    let mut rows = prepare(source, &select)?;
    let mut lookup = prepare(
        live,
        format!("{select} WHERE {} IS ?", key.join(" IS ? AND ")),
    )?;
    let mut matched = 0;
    while rows.step()? {
        for column in 0..key.len() {
            lookup.bind(column + 1, &rows.value(column))?;
        }
        if lookup.step()? {
            let differs = |column| rows.value_ref(column) != lookup.value_ref(column);
            difference.changed += u64::from((0..rows.column_count()).any(differs));
            matched += 1;
        } else {
            difference.added += 1;
        }
        lookup.reset();
    }
    difference.removed = count_rows(live)?.saturating_sub(matched);
    Ok(difference)
}

/// The expressions that identify a row in both tables, and that the live one has an index for.
fn shared_key(old: &TableLayout, new: &TableLayout) -> Result<Vec<String>, Failure> {
    let key = &new.primary_key;
    if !key.is_empty() && key.iter().all(|name| old.has(name)) {
        return Ok(key.iter().map(|name| identifier(name)).collect());
    }
    let rowid = new.rowid.filter(|_| old.rowid == new.rowid);
    let message = "the two versions of a table have no key in common";
    let rowid = rowid.ok_or_else(|| Failure::new(ffi::SQLITE_ERROR, message))?;
    Ok(vec![rowid.to_owned()])
}
